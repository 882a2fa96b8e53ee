//! What the feed knows of itself, for the operator.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use super::refusal::BundleRejection;

/// The active bundle, apart from its policy.
pub(super) struct ActiveBundle {
    pub(super) serial: u64,
    pub(super) revision: String,
    pub(super) sha256: String,
    pub(super) expires: Option<SystemTime>,
    pub(super) grace: Duration,
    pub(super) activated: SystemTime,
}

/// Everything that changes while the feed runs.
#[derive(Default)]
pub(super) struct FeedState {
    pub(super) active: Option<ActiveBundle>,
    /// Highest serial ever stored: nothing older is accepted.
    pub(super) highest_serial: u64,
    failures: BTreeMap<&'static str, u64>,
    last_error: Option<LastError>,
    stale_warned: Option<u64>,
}

impl FeedState {
    /// Counts a failure; true when it is not the one that was reported last.
    pub(super) fn record_failure(&mut self, rejection: &BundleRejection, now: SystemTime) -> bool {
        let (reason, message) = (rejection.reason(), rejection.to_string());
        *self.failures.entry(reason).or_default() += 1;
        let is_repeat = self.last_error.as_ref().is_some_and(|last| last.reason == reason && last.message == message);
        if !is_repeat {
            self.last_error = Some(LastError { reason, message, time: rfc3339(now) });
        }
        !is_repeat
    }

    /// The file is good (again).
    pub(super) fn clear_error(&mut self) {
        self.last_error = None;
    }

    /// True once per serial.
    pub(super) fn should_warn_stale(&mut self, serial: u64) -> bool {
        self.stale_warned.replace(serial) != Some(serial)
    }

    pub(super) fn status(&self, now: SystemTime) -> FeedStatus {
        let active = self.active.as_ref();
        let expires = active.and_then(|active| active.expires);
        let denies_at = active.and_then(|active| active.expires?.checked_add(active.grace));
        FeedStatus {
            revision: active.map(|active| active.revision.clone()),
            serial: active.map(|active| active.serial),
            activated: active.map(|active| rfc3339(active.activated)),
            expires: expires.map(rfc3339),
            denies_at: denies_at.map(rfc3339),
            stale: expires.is_some_and(|expiry| now >= expiry),
            last_error: self.last_error.clone(),
            failures: self.failures.clone(),
        }
    }
}

/// What is active, and what went wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FeedStatus {
    /// Revision of the active bundle; none: everything is denied.
    pub revision: Option<String>,
    /// Its serial.
    pub serial: Option<u64>,
    /// Since when it decides (RFC 3339).
    pub activated: Option<String>,
    /// When it expires; none: never.
    pub expires: Option<String>,
    /// When its grace ends and everything is denied.
    pub denies_at: Option<String>,
    /// Whether the active bundle is past its expiry.
    pub stale: bool,
    /// Why the last bundle was not taken; none: nothing is wrong.
    pub last_error: Option<LastError>,
    /// Refusals since the start, by reason.
    pub failures: BTreeMap<&'static str, u64>,
}

/// A refusal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LastError {
    /// The label of the refusal.
    pub reason: &'static str,
    /// For people, with what to do.
    pub message: String,
    /// When it was first seen.
    pub time: String,
}

fn rfc3339(time: SystemTime) -> String {
    // The formatter panics outside the years 1970 to 9999, and an expiry comes from outside.
    let max_time = SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_seconds(time.clamp(SystemTime::UNIX_EPOCH, max_time)).to_string()
}
