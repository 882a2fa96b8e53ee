//! How long a caller stays who it was: until its certificate ends, is revoked, or nobody vouches for it any more.

use std::sync::Arc;

use nova_daemon::clock::Deadline;
use tokio::sync::watch;

use super::event::ConnectionEvent;
use crate::identity::PeerIdentity;
use crate::reason::Reason;
use crate::tls::{HandshakeError, PeerVerifier};

/// One caller, while its connection is open.
pub struct PeerWatcher {
    identity: PeerIdentity,
    verifier: Arc<PeerVerifier>,
    trust: watch::Receiver<u64>,
    /// The end of its certificate, and when the connection must be over.
    expiry: Deadline,
    grace_end: Deadline,
    expiry_reported: bool,
}

impl PeerWatcher {
    /// Trust may have changed since the handshake, so the first look is at once.
    #[must_use]
    pub fn new(identity: PeerIdentity, verifier: Arc<PeerVerifier>) -> Self {
        let mut trust = verifier.trust().watch();
        trust.mark_changed();
        let (expiry, grace_end) = (Deadline::at(identity.not_after), Deadline::at(identity.not_after + verifier.grace()));
        Self { identity, verifier, trust, expiry, grace_end, expiry_reported: false }
    }

    /// When something changes about the peer. Cancel-safe.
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
                    // The sender ends with the process only.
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

    /// Why the caller would not be accepted now. Ends of certificates do not count here: they have a grace.
    fn reverify(&self) -> Option<Reason> {
        self.verifier.reverify(&self.identity).err().map(HandshakeError::reason)
    }
}
