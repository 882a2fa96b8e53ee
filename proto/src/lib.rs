//! What crosses a border of nova-runtime, and nothing else: the control protocol with novalet, that of a node agent with whoever places
//! pods, and SPIRE's Delegated Identity API (feature `grpc`); the relay's hello and records between supervisor and guest; how a guest gets
//! its configuration; sockets of apps on the node, and their broker; and the newtypes that both sides name things with.
//!
//! Everything here but `framed` (feature `io`) is sans-io: bytes in, values out. Parsers accept exactly what they document
//! and refuse the rest.

pub mod broker;
pub mod frame;
#[cfg(feature = "io")]
pub mod framed;
#[cfg(feature = "grpc")]
pub mod health;
pub mod hello;
pub mod icmp;
pub mod ids;
pub mod link;
pub mod push;
pub mod syscalls;
pub mod trust;
pub mod uds;

/// Generated from `proto/control.proto`: the contract between novalet (server) and the supervisor (client).
#[cfg(feature = "grpc")]
pub mod control {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("nova.supervisor.v1");

    /// HTTP/2 stream receive window for both ends of the control stream, in bytes.
    pub const STREAM_WINDOW: u32 = 64 * 1024;
    /// HTTP/2 connection receive window for both ends of the control stream, in bytes.
    ///
    /// The h2 crate charges up to 256 bytes per unread small DATA frame against half of this window, and closes the connection
    /// (`too_many_data_frames`) when that budget is exhausted. With this ratio, stream flow control always stops the sender first.
    pub const CONNECTION_WINDOW: u32 = STREAM_WINDOW * 512;
}

/// Generated from `proto/node.proto`: what a node agent (client) is told to run, and what it says became of it.
#[cfg(feature = "grpc")]
pub mod node {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("nova.node.v1");

    impl std::fmt::Debug for ContainerSpec {
        /// Of the environment only the names: a spec is refused for the secrets in it, and they must not be in the log then.
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            let names: Vec<&String> = self.env.keys().collect();
            f.debug_struct("ContainerSpec").field("image", &self.image).field("env", &names).finish_non_exhaustive()
        }
    }
}

/// Generated from `proto/delegated_identity.proto`: how one trusted program gets the SVIDs of others, from SPIRE's agent or from
/// whoever speaks the same protocol.
#[cfg(feature = "grpc")]
pub mod delegated_identity {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("spire.api.agent.delegatedidentity.v1");

    impl std::fmt::Debug for X509SvidWithKey {
        /// Everything but the key.
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("X509SvidWithKey").field("x509_svid", &self.x509_svid).finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for JwtSvid {
        /// Everything but the token.
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("JwtSvid").field("id", &self.id).finish_non_exhaustive()
        }
    }
}
