//! The workload at the other end of a connection that we have opened. Whoever vouches for it may stop doing so meanwhile.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, UnixTime};

use super::recent::identify_cached;
use super::{HandshakeError, PeerIdentity, TrustCell};
use crate::identity::CertUsage;

/// A callee, as its handshake has shown it.
pub struct Callee {
    identity: PeerIdentity,
    trust: Arc<TrustCell>,
}

impl Callee {
    /// The workload that has presented `chain` in a handshake that has ended well.
    ///
    /// # Errors
    /// When the roots have changed since, and no longer vouch for it.
    pub fn from_chain(chain: &[CertificateDer<'_>], trust: &Arc<TrustCell>) -> Result<Arc<Self>, HandshakeError> {
        let (leaf, intermediates) = chain.split_first().ok_or(HandshakeError::Protocol)?;
        let identity = identify_cached(leaf, intermediates, &trust.load_full(), CertUsage::Server, UnixTime::now());
        let identity = identity.map_err(|error| HandshakeError::from(&error))?;
        Ok(Arc::new(Self { identity, trust: Arc::clone(trust) }))
    }

    /// Whether nobody vouches for it any more. That its certificate has ended is no reason: the next handshake asks for a valid one.
    #[must_use]
    pub fn is_distrusted(&self) -> bool {
        self.trust.reverify(&self.identity, CertUsage::Server).is_err()
    }
}

/// Resolves when nobody vouches for the callee any more. Never where there is none, as towards guests and hosts outside.
pub async fn until_distrusted(callee: Option<&Callee>) {
    let Some(callee) = callee else { return std::future::pending().await };
    let mut trust = callee.trust.watch();
    // Trust may have changed since the handshake, so the first look is at once.
    trust.mark_changed();
    while trust.changed().await.is_ok() && !callee.is_distrusted() {}
}
