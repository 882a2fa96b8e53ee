//! The clock ends a policy, and lets it decide again when it was wrong.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::BundleError;

use super::{BundleFeed, Seen, is_due, lock};
use crate::policy::bundles::refusal::Refusal;

impl BundleFeed {
    /// Serves an expired bundle for the time of grace, with one warning; then denies everything.
    pub(super) fn expire(&self, seen: &mut Seen, now: SystemTime) -> bool {
        let mut state = lock(&self.state);
        let Some(live) = &state.live else { return false };
        let (serial, revision, expires) = (live.serial, live.revision.clone(), live.expires);
        if past(expires, self.grace, now) {
            tracing::error!(
                serial,
                revision,
                "policy bundle expired and its grace is over: everything is denied until a fresh one is published"
            );
            state.live = None;
            seen.asleep = Some((serial, now));
            let at = expires.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
            state.fail(&Refusal::Bundle(BundleError::Expired(at.as_secs())), now);
            self.cell.activate(None);
            return true;
        }
        if past(expires, Duration::ZERO, now) && state.warn_stale(serial) {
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
    pub(super) fn wake(&self, seen: &mut Seen, now: SystemTime) -> Option<u64> {
        let (serial, tried) = seen.asleep?;
        if lock(&self.state).live.as_ref().is_some_and(|live| live.serial >= serial) {
            seen.asleep = None;
            return None;
        }
        if !is_due(tried, now) {
            return None;
        }
        seen.asleep = Some((serial, now));
        // Why it may not decide was told when it stopped.
        let policy = self.read_stored(serial, now).ok()?;
        seen.asleep = None;
        self.activate(policy, now);
        Some(serial)
    }
}

fn past(expires: Option<SystemTime>, grace: Duration, now: SystemTime) -> bool {
    expires.and_then(|at| at.checked_add(grace)).is_some_and(|end| now >= end)
}
