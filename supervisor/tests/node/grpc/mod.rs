//! gRPC ingress, tested with frame-level HTTP/2 clients and apps.

mod bursts;
mod calls;
mod connections;
mod errors;
pub(crate) mod support;
