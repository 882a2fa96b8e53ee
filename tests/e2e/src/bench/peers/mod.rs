//! The proxies that the supervisor is compared with.
//!
//! As an mTLS terminator, each one admits only the client `x` and writes an access log to a file. For HTTP and gRPC it
//! also checks the method and the path, and replaces the identity and forwarding headers.

pub(super) mod envoy;
pub(super) mod ghostunnel;
pub(super) mod haproxy;
pub(super) mod nginx;

use std::net::SocketAddr;

use super::testbed::{Proxy, Testbed, path_string, spiffe_id};
use crate::lab::files::write_secret;

/// The DNS name in every peer's certificate. The supervisor's callee on the guest link has the same one.
pub(super) const CALLEE: &str = "service-a.t.nova";

/// The traffic that a listener accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Grpc,
    Tcp,
}

/// One route through a proxy to the app.
pub(super) struct Route {
    pub(super) name: &'static str,
    pub(super) protocol: Protocol,
    pub(super) proxy: Proxy,
    pub(super) addr: SocketAddr,
    pub(super) callee: &'static str,
}

/// The paths of a peer's PEM files.
pub(super) struct TlsFiles {
    /// The certificate and its key.
    identity: String,
    ca: String,
}

impl Route {
    pub(super) fn new(name: &'static str, protocol: Protocol, proxy: &Proxy, addr: SocketAddr) -> Self {
        Self { name, protocol, proxy: proxy.clone(), addr, callee: CALLEE }
    }
}

impl TlsFiles {
    /// Issues a certificate with `name` as its common name, DNS name and workload.
    pub(super) fn issue(testbed: &Testbed, name: &str) -> anyhow::Result<Self> {
        let identity = testbed.ca.issue_pem_named(name, Some(&spiffe_id(name)), Some(name));
        let file = testbed.dir().join(format!("{name}.pem"));
        write_secret(&file, &identity.combined())?;

        Ok(Self { identity: path_string(&file), ca: path_string(&testbed.dir().join("svids/bundle.pem")) })
    }
}

/// Extracts a version number from a program's description of its build.
fn word_after<'a>(text: &'a str, prefix: &str) -> &'a str {
    let rest = text.split_once(prefix).map_or("", |(_, rest)| rest);
    rest.split_whitespace().next().unwrap_or("unknown")
}
