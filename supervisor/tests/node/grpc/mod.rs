//! gRPC ingress, tested with frame-level HTTP/2 clients and apps.

mod bursts;
mod calls;
mod connections;
mod errors;
mod support;
