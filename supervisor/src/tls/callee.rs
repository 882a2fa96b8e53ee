//! The authenticated workload at the far end of an outbound connection, re-verified when the trust bundle changes.

use std::sync::Arc;

use nova_identity::CertUsage;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::chain_cache::identify_cached;
use super::{HandshakeError, PeerIdentity, TrustCell};
use crate::sync::poll_on_wake;

/// A callee's identity, as established by the TLS handshake.
pub struct Callee {
    identity: PeerIdentity,
    trust: Arc<TrustCell>,
    /// Whether the callee's supervisor has confirmed that its app can neither read nor write `x-nova-*` headers.
    pub(crate) filters_headers: bool,
}

impl Callee {
    /// Identifies the workload that presented `chain` in a successful handshake.
    ///
    /// # Errors
    /// Fails if the roots have changed since the handshake and no longer verify the chain.
    pub fn from_chain(chain: &[CertificateDer<'_>], trust: &Arc<TrustCell>) -> Result<Arc<Self>, HandshakeError> {
        let (leaf, intermediates) = chain.split_first().ok_or(HandshakeError::Protocol)?;
        let identity = identify_cached(leaf, intermediates, &trust.load_full(), CertUsage::Server, UnixTime::now());
        let identity = identity.map_err(|error| HandshakeError::from(&error))?;
        Ok(Arc::new(Self { identity, trust: Arc::clone(trust), filters_headers: false }))
    }

    /// Returns whether the callee's chain is no longer trusted.
    ///
    /// Expiry is ignored here, since the next handshake requires a valid certificate.
    pub fn is_distrusted(&self) -> bool {
        self.trust.reverify(&self.identity, CertUsage::Server).is_err()
    }
}

/// Resolves when the callee is no longer trusted. Never resolves without a callee, as for a host verified by name.
pub async fn until_distrusted(callee: Option<&Callee>) {
    let Some(callee) = callee else { return std::future::pending().await };
    let mut trust = callee.trust.watch();
    // Check immediately, since the trust bundle may have changed since the handshake.
    trust.mark_changed();
    poll_on_wake(async { while trust.changed().await.is_ok() && !callee.is_distrusted() {} }).await;
}
