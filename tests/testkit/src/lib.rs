//! Fixtures shared by the workspace's tests.
//!
//! The base covers waiting, processes, ports, paths and namespaces. The `framing` feature adds request smuggling
//! attacks, and `identity` adds certificates and a fake SPIRE agent. `node` adds both, and also bundles, SPIRE, and a
//! real supervisor with fake guests, clients and upstreams, any of which a test can make hostile. Each node has its own
//! loopback subnet, so tests can run in parallel.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

pub mod audit_export;
mod audit_schema;
mod free_port;
pub mod json_schema;
pub mod kata;
pub mod kernel;
pub mod latency;
pub mod memcheck;
pub mod namespaces;
pub mod oci;
mod paths;
pub mod programs;
mod reserve;
mod wait;
pub mod yaml_patch;

#[cfg(feature = "node")]
pub mod bundles;
#[cfg(feature = "node")]
mod client;
#[cfg(feature = "config")]
pub mod config_schema;
#[cfg(feature = "config")]
pub mod config_tables;
#[cfg(feature = "node")]
pub mod differential;
#[cfg(feature = "node")]
pub mod http;
#[cfg(feature = "node")]
pub mod metrics;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "identity")]
pub mod pki;
#[cfg(feature = "framing")]
pub mod smuggling;
#[cfg(feature = "node")]
pub mod spire;
#[cfg(feature = "node")]
pub mod tokens;
#[cfg(feature = "node")]
pub mod upstream;
#[cfg(feature = "node")]
pub mod vault;

pub use audit_schema::assert_matches_audit_schema;
pub use free_port::free_port;
pub use paths::{profile_dir, supervisor_binary, workspace_binary, workspace_root};
pub use reserve::{free_net, free_uids, raise_fd_limit};
pub use wait::{TIMEOUT, wait_for, wait_for_within, wait_until, wait_until_within, with_timeout};

#[cfg(feature = "node")]
pub use client::{TlsClient, client_config, client_config_with_cert, client_config_with_versions, client_hello, dial};
#[cfg(feature = "node")]
pub use http::hpack::encode as hpack_encode;
#[cfg(feature = "node")]
pub use http::{
    HttpResponse, header, read_body, read_head, read_raw_head, read_request, read_response, read_response_with,
    read_until,
};
#[cfg(feature = "node")]
pub use node::config::SupervisorConfig;
#[cfg(feature = "node")]
pub use node::guest::{AppLog, FakeGuest, GuestStream, encode_hello, serve_echo, serve_ok, serve_silent};
#[cfg(feature = "node")]
pub use node::options::{EndpointSource, NodeOptions, RULES};
#[cfg(feature = "node")]
pub use node::{
    HTTPS_PORT, Node, POD_A, POD_B, POD_X, RAW_PORT, assert_all_fields, assert_fields, boot_token, decision_input,
    guest_socket, has_fields, wait_for_cleanup,
};
#[cfg(feature = "identity")]
pub use pki::issue_cert;
#[cfg(feature = "node")]
pub use upstream::{Upstream, server_config};

pub type Shared<T> = std::sync::Arc<std::sync::Mutex<T>>;
