//! Expires the active policy, and reactivates it if the clock turns out to have been wrong.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::BundleError;

use super::{BundleFeed, PollState, is_retry_due};
use crate::policy::bundles::rejection::BundleLoadError;
use crate::sync::lock;

impl BundleFeed {
    /// Warns once when the active bundle expires, and deactivates it after the grace period. Returns true if it was
    /// deactivated.
    pub(super) fn expire(&self, poll_state: &mut PollState, now: SystemTime) -> bool {
        let mut state = lock(&self.state);
        let Some(live) = &state.active else { return false };
        let serial = live.serial;

        let revision = live.revision.clone();
        let expires = live.expires;
        if is_past(expires, self.grace, now) {
            tracing::error!(
                serial,
                revision,
                "policy bundle expired and its grace period has ended: everything is denied until a fresh \
                 one is published"
            );

            state.active = None;
            poll_state.suspended = Some((serial, now));
            let expiry = expires.and_then(|expiry| expiry.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
            state.record_failure(&BundleLoadError::Bundle(BundleError::Expired(expiry.as_secs())), now);
            self.cell.activate(None);
            return true;
        }

        if is_past(expires, Duration::ZERO, now) && state.should_warn_stale(serial) {
            let grace = self.grace.as_secs();
            tracing::warn!(
                serial,
                revision,
                grace,
                "policy bundle expired and remains in effect only for the grace period; publish a fresh one"
            );
        }

        false
    }

    /// Activates the suspended bundle once the clock allows it, and returns its serial.
    ///
    /// The source would not offer it again, since the file is unchanged and the server has nothing new.
    pub(super) fn resume_suspended(&self, poll_state: &mut PollState, now: SystemTime) -> Option<u64> {
        let (serial, last_attempt) = poll_state.suspended?;
        if lock(&self.state).active.as_ref().is_some_and(|live| live.serial >= serial) {
            poll_state.suspended = None;
            return None;
        }

        if !is_retry_due(last_attempt, now) {
            return None;
        }

        poll_state.suspended = Some((serial, now));

        // The failure was already logged when the bundle was suspended.
        let policy = self.read_stored(serial, now).ok()?;
        poll_state.suspended = None;
        self.activate(policy, now);
        Some(serial)
    }
}

fn is_past(expires: Option<SystemTime>, grace: Duration, now: SystemTime) -> bool {
    expires.and_then(|expiry| expiry.checked_add(grace)).is_some_and(|end| now >= end)
}
