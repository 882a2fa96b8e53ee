//! The lifecycle of endpoints, with their ports, routes and sockets.

mod app_sockets;
mod boot;
mod call_sockets;
mod drain;
mod health;
mod loopback;
mod ports;
mod routes;
