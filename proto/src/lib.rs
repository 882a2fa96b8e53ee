//! Wire formats and identifier types shared by the nova-runtime components.
//!
//! - gRPC (feature `grpc`): the novalet control protocol, the node agent's pod assignment protocol, and SPIRE's
//!   Delegated Identity API.
//! - Supervisor to guest: the relay hello, record framing and configuration delivery.
//! - The daemons' admin sockets.
//! - Unix sockets of apps on the node, and the socket broker protocol.
//!
//! Apart from `framed` and `Hello::read` (feature `io`), the codecs are sans-io. Parsers accept exactly the documented
//! format and reject everything else.

#![warn(missing_docs)]

pub mod admin;
pub mod broker;
pub mod container;
#[cfg(feature = "io")]
pub mod coop;
pub mod frame;
#[cfg(feature = "io")]
pub mod framed;
pub mod guest;
#[cfg(feature = "grpc")]
pub mod health;
pub mod hello;
pub mod icmp;
pub mod ids;
pub mod link;
pub mod phase;
pub mod push;
pub mod serial;
mod settings;
pub mod spec;
pub mod syscalls;
pub mod trust;
pub mod uds;

/// The control protocol between novalet (server) and the supervisor (client), generated from `control.proto`.
#[cfg(feature = "grpc")]
pub mod control {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("nova.supervisor.v1");

    /// HTTP/2 stream receive window for both ends of the control stream, in bytes.
    pub const STREAM_WINDOW: u32 = 64 * 1024;
    /// HTTP/2 connection receive window for both ends of the control stream, in bytes.
    ///
    /// The h2 crate charges up to 256 bytes per unread small DATA frame against half of this window, and closes the
    /// connection (`too_many_data_frames`) when that budget is exhausted. With this ratio, stream flow control always
    /// stops the sender first.
    pub const CONNECTION_WINDOW: u32 = STREAM_WINDOW * 512;
}

/// Pod assignments sent to a node agent (client) and its status reports, generated from `node.proto`.
#[cfg(feature = "grpc")]
pub mod node {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("nova.node.v1");

    impl std::fmt::Debug for ContainerSpec {
        /// Omits environment values: a spec that is rejected for containing secrets must not leak them to the log.
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            let names: Vec<&String> = self.env.keys().collect();
            f.debug_struct("ContainerSpec").field("image", &self.image).field("env", &names).finish_non_exhaustive()
        }
    }
}

/// SPIRE's Delegated Identity API, generated from `delegated_identity.proto`.
///
/// The node agent's proxy and the test doubles implement this service. The supervisor uses the client from `spire-api`,
/// which has no server.
#[cfg(feature = "grpc")]
pub mod delegated_identity {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("spire.api.agent.delegatedidentity.v1");

    impl std::fmt::Debug for X509SvidWithKey {
        /// Omits the private key.
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("X509SvidWithKey").field("x509_svid", &self.x509_svid).finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for JwtSvid {
        /// Omits the token.
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("JwtSvid").field("id", &self.id).finish_non_exhaustive()
        }
    }
}
