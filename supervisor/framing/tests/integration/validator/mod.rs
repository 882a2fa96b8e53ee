//! Request smuggling tests for the HTTP/1 validator, both on raw bytes and wrapped around a stream that hyper reads.

mod agreement;
mod fragmentation;
mod framing;
mod hyper_client;
mod hyper_server;
mod raw;
mod requests;
mod responses;
mod server;
mod targets;
