//! Data-plane TLS configuration, built on rustls.
//!
//! TLS 1.3 is the default. TLS 1.2 is also allowed for external hosts and on ports that opt in.
//!
//! ```text
//! inbound      port_config(svid or file, clients, versions) -> handshake -> quickack -> peer_identity
//! outbound     client_config_for_workload(svid, trust, expected)   exact SPIFFE ID, own trust bundle
//!              client_config_for_external(roots)                   DNS name, web roots or the rule's CA
//!              client_config_for_spiffe_id(trust, expected, ca)    exact SPIFFE ID, own bundle or the rule's CA
//! intercepted  a leaf for the destination host, signed by the pod's CA
//! ```
//!
//! Session tickets and caches are disabled, because a resumed session would let an identity outlive its certificate.
//! SVIDs and roots live in cells ([`SvidCell`], [`TrustCell`]), so rotating them needs no new configuration.

mod callee;
mod certificates;
mod chain_cache;
mod client;
mod failure;
mod leaf_cache;
mod peer_verifier;
mod server;
mod svid_cell;
mod trust_cell;
mod validity;
mod web;

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

pub use self::callee::{Callee, until_distrusted};
pub use self::certificates::{CertificateCell, Certificates};
pub use self::client::{ExternalRoots, client_config_for_external, client_config_for_workload};
pub(crate) use self::client::{client_config_for_spiffe_id, with_client_certificate};
pub use self::failure::HandshakeError;
pub(crate) use self::failure::{is_certificate_rejection, mark_certificate_rejection};
pub use self::leaf_cache::LeafCache;
pub use self::peer_verifier::{DEFAULT_PEER_GRACE, PeerVerifier, peer_identity};
pub use self::server::{ClientAuth, TlsVersions, port_config, quickack, server_config};
pub use self::svid_cell::SvidCell;
pub use self::trust_cell::TrustCell;
pub(crate) use self::validity::{CertificateFailure, with_certificate_failure};
pub use self::web::web_roots_warning;
pub use nova_identity::PeerIdentity;

pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";
/// ALPN protocol ID for HTTP/1.0, for clients that offer nothing newer.
pub(crate) const ALPN_HTTP1_0: &[u8] = b"http/1.0";
/// ALPN protocol ID by which two supervisors agree to exchange a preamble before the payload.
pub(crate) const ALPN_NOVA: &[u8] = b"nova/1";

fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    Arc::clone(&PROVIDER)
}

fn alpn_protocols(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|name| name.to_vec()).collect()
}

/// Implements the handshake signature methods that rustls requires of every certificate verifier.
macro_rules! signature_methods {
    (tls12: $verify_tls12:expr) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let verify = $verify_tls12;
            verify(message, leaf, signature, &$crate::tls::provider().signature_verification_algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::tls::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, leaf, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::tls::provider().signature_verification_algorithms.supported_schemes()
        }
    };
}
use signature_methods;
