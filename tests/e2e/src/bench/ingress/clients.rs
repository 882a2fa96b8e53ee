//! Client identities for the ingress benchmark: allowed, denied by policy, and issued by an untrusted CA.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsConnector;

use crate::lab::pki::Ca;

/// DNS name of the default callee.
pub(super) const CALLEE: &str = "service-a.t.nova";
/// DNS name of the callee behind the relay.
pub(super) const CALLEE_BEHIND_RELAY: &str = "service-b.t.nova";
/// DNS name of the callee that runs on the node.
pub(super) const CALLEE_ON_NODE: &str = "service-c.t.nova";

/// The CA and client identities for one run.
pub(super) struct ClientIdentities {
    /// The CA that both proxies trust.
    pub(super) ca: Ca,
    /// A client that the policy allows.
    pub(super) allowed: TlsConnector,
    /// A client with a valid certificate but no matching rule.
    pub(super) denied: TlsConnector,
    /// A client that claims the allowed identity with a certificate from another CA.
    pub(super) untrusted: TlsConnector,
}

impl ClientIdentities {
    pub(super) fn new() -> anyhow::Result<Self> {
        let ca = Ca::new("bench CA", Some("spiffe://dev.invalid"))?;
        let untrusted_ca = Ca::new("untrusted CA", Some("spiffe://dev.invalid"))?;
        let (x, y) = ("spiffe://dev.invalid/t/t/w/x", "spiffe://dev.invalid/t/t/w/y");
        Ok(Self {
            allowed: connector(&ca, &ca.leaf_named("client-x", Some(x), None)?)?,
            denied: connector(&ca, &ca.leaf_named("client-y", Some(y), None)?)?,
            untrusted: connector(&ca, &untrusted_ca.leaf_named("client-x", Some(x), None)?)?,
            ca,
        })
    }
}

/// Builds a connector with resumption disabled, so that neither proxy benefits from it.
fn connector(ca: &Ca, identity: &str) -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.certificate().as_bytes())?)?;
    let chain = CertificateDer::pem_slice_iter(identity.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(identity.as_bytes())?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}
