//! TLS of the data plane: no resumption, identities from [`crate::identity`]. Version 1.3; 1.2 as well towards hosts outside and
//! on ports that ask for it.
//!
//! ```text
//! inbound   port_config(svid or file, clients, versions) -> handshake -> quickack -> peer_identity(conn, verifier)
//! outbound  client_config_for_workload(svid, trust, expected)   exactly that SPIFFE ID, our own bundle
//!           client_config_for_external(roots)                   DNS name, web roots or the rule's own CA
//! the app's Leaves::config(pod CA, host)                       in the place of a host, where a rule intercepts
//! ```
//! A resumed session would keep an identity alive after its certificate, so there are no tickets and no session store. SVIDs
//! and roots sit in cells ([`SvidCell`], [`TrustCell`]): rotation changes the cell and needs no new configuration.

mod callee;
mod certificates;
mod client;
mod failure;
mod leaves;
mod peer_verifier;
mod recent;
mod server;
mod svid_cell;
mod trust_cell;
mod web;

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

pub use self::callee::{Callee, until_distrusted};
pub use self::certificates::{CertificateCell, Certificates};
pub use self::client::{ExternalRoots, client_config_for_external, client_config_for_workload};
pub use self::failure::HandshakeError;
pub use self::leaves::LeafCache;
pub use self::peer_verifier::{DEFAULT_PEER_GRACE, PeerVerifier, peer_identity};
pub use self::server::{ClientAuth, TlsVersions, port_config, quickack, server_config};
pub use self::svid_cell::SvidCell;
pub use self::trust_cell::TrustCell;
pub use self::web::web_roots_warning;
pub use crate::identity::PeerIdentity;

/// TLS versions by default, and always between workloads.
static TLS13_ONLY: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];
/// TLS versions towards hosts outside, and on ports that ask for them.
static TLS12_AND_TLS13: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13, &rustls::version::TLS12];

/// ALPN name of HTTP/2.
pub const ALPN_HTTP2: &[u8] = b"h2";
/// ALPN name of HTTP/1.1.
pub const ALPN_HTTP1: &[u8] = b"http/1.1";
/// ALPN name of HTTP/1.0, for clients that speak nothing newer.
pub const ALPN_HTTP1_0: &[u8] = b"http/1.0";

/// The crypto provider, made once: it is a table of constants.
fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    Arc::clone(&PROVIDER)
}

fn alpn_protocols(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|name| name.to_vec()).collect()
}
