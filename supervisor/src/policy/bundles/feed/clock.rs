//! The clock ends a policy, and lets it decide again when it was wrong.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::BundleError;

use super::{BundleFeed, PollState, is_retry_due, lock};
use crate::policy::bundles::refusal::BundleRejection;

impl BundleFeed {
    /// Serves an expired bundle for the time of grace, with one warning; then denies everything.
    pub(super) fn expire(&self, poll_state: &mut PollState, now: SystemTime) -> bool {
        let mut state = lock(&self.state);
        let Some(live) = &state.active else { return false };
        let (serial, revision, expires) = (live.serial, live.revision.clone(), live.expires);
        if is_past(expires, self.grace, now) {
            tracing::error!(
                serial,
                revision,
                "policy bundle expired and its grace is over: everything is denied until a fresh one is published"
            );
            state.active = None;
            poll_state.suspended = Some((serial, now));
            let expiry = expires.and_then(|expiry| expiry.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
            state.record_failure(&BundleRejection::Bundle(BundleError::Expired(expiry.as_secs())), now);
            self.cell.activate(None);
            return true;
        }
        if is_past(expires, Duration::ZERO, now) && state.should_warn_stale(serial) {
            let grace = self.grace.as_secs();
            tracing::warn!(
                serial,
                revision,
                grace,
                "policy bundle expired: it decides for these seconds only; publish a fresh one"
            );
        }
        false
    }

    /// Activates the stored bundle that the clock kept from deciding, as soon as the clock lets it, and returns its serial. Its source
    /// would never say it again: the file has not changed, and the server has nothing new.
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
        // Why it may not decide was told when it stopped.
        let policy = self.read_stored(serial, now).ok()?;
        poll_state.suspended = None;
        self.activate(policy, now);
        Some(serial)
    }
}

fn is_past(expires: Option<SystemTime>, grace: Duration, now: SystemTime) -> bool {
    expires.and_then(|expiry| expiry.checked_add(grace)).is_some_and(|end| now >= end)
}
