//! Watches a peer's certificate for expiry, revocation and removal of its trust anchor.

use std::sync::Arc;

use nova_daemon::clock::Deadline;
use tokio::sync::watch;

use super::event::ConnectionEvent;
use crate::identity::PeerIdentity;
use crate::reason::Reason;
use crate::tls::{HandshakeError, PeerVerifier};

/// Tracks the validity of one peer's identity for the lifetime of its connection.
pub struct PeerWatcher {
    identity: PeerIdentity,
    verifier: Arc<PeerVerifier>,
    trust: watch::Receiver<u64>,
    /// Certificate expiry, followed by the end of the grace period.
    expiry: Deadline,
    grace_end: Deadline,
    expiry_reported: bool,
}

impl PeerWatcher {
    /// Creates a watcher. The trust bundle may have changed since the handshake, so the first check runs immediately.
    pub fn new(identity: PeerIdentity, verifier: Arc<PeerVerifier>) -> Self {
        let mut trust = verifier.trust().watch();
        trust.mark_changed();
        let (expiry, grace_end) =
            (Deadline::at(identity.not_after), Deadline::at(identity.not_after + verifier.grace()));
        Self { identity, verifier, trust, expiry, grace_end, expiry_reported: false }
    }

    /// Waits for the peer's identity to expire or become untrusted. Cancel-safe.
    pub(super) async fn next(&mut self) -> ConnectionEvent {
        loop {
            if self.grace_end.is_expired() {
                return ConnectionEvent::Abort(Reason::PeerExpired);
            }
            if self.expiry.is_expired() && !self.expiry_reported {
                self.expiry_reported = true;
                return ConnectionEvent::Shutdown(Reason::PeerExpired);
            }
            let deadline = if self.expiry_reported { self.grace_end } else { self.expiry };
            tokio::select! {
                biased;
                changed = self.trust.changed() => {
                    // The sender is dropped only at process exit.
                    if changed.is_err() {
                        return ConnectionEvent::Closed;
                    }
                    if let Some(reason) = self.reverify() {
                        return ConnectionEvent::Abort(reason);
                    }
                }
                () = deadline.reached() => {}
            }
        }
    }

    /// Returns the reason the peer would be rejected now, if any. Ignores expiry, which has its own grace period.
    fn reverify(&self) -> Option<Reason> {
        self.verifier.reverify(&self.identity).err().map(HandshakeError::reason)
    }
}
