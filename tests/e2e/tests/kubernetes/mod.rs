//! Tests of the Kubernetes front end, on an API server, on one node and on two.

mod api_server;
mod cni;
mod two_nodes;
mod uds;
