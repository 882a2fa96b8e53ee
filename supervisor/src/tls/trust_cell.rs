//! The node's current trust bundles, shared by all TLS configurations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use nova_identity::{CertUsage, IdentifyError, PeerIdentity, TrustBundles, reidentify};
use rustls::pki_types::UnixTime;
use tokio::sync::watch;

use super::chain_cache::identify_cached;
use super::failure::HandshakeError;

/// Holds the current trust bundles and notifies watchers when they change.
#[derive(Debug)]
pub struct TrustCell {
    current: ArcSwap<TrustBundles>,
    version: AtomicU64,
    changed: watch::Sender<u64>,
}

impl TrustCell {
    pub fn from_pointee(bundles: TrustBundles) -> Self {
        Self::from(Arc::new(bundles))
    }

    pub fn load_full(&self) -> Arc<TrustBundles> {
        self.current.load_full()
    }

    /// Replaces the bundles and wakes every open connection to be re-verified. Does nothing if they are unchanged.
    pub fn store(&self, bundles: Arc<TrustBundles>) {
        if !bundles.same_as(&self.current.load()) {
            self.current.store(bundles);
            self.version.fetch_add(1, Ordering::Release);
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Checks that the current bundles still give `peer` the same identity.
    ///
    /// Validity periods are ignored. Otherwise an expiry error would mask the fact that the chain is no longer trusted.
    pub(super) fn reverify(&self, peer: &PeerIdentity, usage: CertUsage) -> Result<(), HandshakeError> {
        let (leaf, intermediates) = peer.chain.split_first().ok_or(HandshakeError::NoClientCert)?;
        let bundles = self.load_full();
        let now = UnixTime::now();
        let current = match identify_cached(leaf, intermediates, &bundles, usage, now) {
            Err(IdentifyError::Expired(_) | IdentifyError::NotYetValid(_)) => reidentify(peer, &bundles, usage, now),
            result => result,
        };

        let current = current.map_err(|error| match HandshakeError::from(&error) {
            // The chain was valid at handshake time, so this concerns a certificate that was never part of it.
            HandshakeError::PeerExpired | HandshakeError::PeerNotYetValid => HandshakeError::UnknownIssuer,
            other => other,
        })?;

        let is_same = current.spiffe_id == peer.spiffe_id && current.ca == peer.ca;
        if is_same { Ok(()) } else { Err(HandshakeError::PeerUntrusted) }
    }

    /// Returns a counter that increases whenever the bundles change.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Subscribes to bundle changes.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

impl From<Arc<TrustBundles>> for TrustCell {
    fn from(bundles: Arc<TrustBundles>) -> Self {
        Self { current: ArcSwap::from(bundles), version: AtomicU64::new(0), changed: watch::Sender::new(0) }
    }
}
