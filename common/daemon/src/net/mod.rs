//! Sockets to other processes on the node, and the host's name servers.

pub mod authority_rewrite;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(feature = "runtime")]
pub mod peer;
#[cfg(feature = "runtime")]
pub mod pod_socket;
pub mod resolv_conf;
#[cfg(feature = "runtime")]
pub mod unix;
