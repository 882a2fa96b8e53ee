//! gRPC ingress, tested with frame-level HTTP/2 clients and apps.

mod bursts;
mod calls;
mod connections;
mod errors;
mod http_port;
pub(crate) mod support;
