//! The state of the bundle feed, as reported on the admin socket.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use super::rejection::BundleRejection;

/// Metadata of the active bundle.
pub(super) struct ActiveBundle {
    pub(super) serial: u64,
    pub(super) revision: String,
    pub(super) sha256: String,
    pub(super) expires: Option<SystemTime>,
    pub(super) grace: Duration,
    pub(super) activated: SystemTime,
}

/// The feed's mutable state.
#[derive(Default)]
pub(super) struct FeedState {
    pub(super) active: Option<ActiveBundle>,
    /// The highest serial ever stored. Older bundles are rejected.
    pub(super) highest_serial: u64,
    failures: BTreeMap<&'static str, u64>,
    last_error: Option<LastError>,
    stale_warned: Option<u64>,
}

impl FeedState {
    /// Counts a failure. Returns true if it differs from the previous one and should be logged.
    pub(super) fn record_failure(&mut self, rejection: &BundleRejection, now: SystemTime) -> bool {
        let (reason, message) = (rejection.reason(), rejection.to_string());
        *self.failures.entry(reason).or_default() += 1;
        let is_repeat = self.last_error.as_ref().is_some_and(|last| last.reason == reason && last.message == message);
        if !is_repeat {
            self.last_error = Some(LastError { reason, message, time: rfc3339(now) });
        }
        !is_repeat
    }

    /// Clears the last error.
    pub(super) fn clear_error(&mut self) {
        self.last_error = None;
    }

    /// Returns true the first time that it is called for `serial`.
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

/// The active bundle and recent failures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FeedStatus {
    /// Revision of the active bundle. If `None`, everything is denied.
    pub revision: Option<String>,
    pub serial: Option<u64>,
    /// Activation time, in RFC 3339 format.
    pub activated: Option<String>,
    /// Expiry time, or `None` if the bundle never expires.
    pub expires: Option<String>,
    /// End of the grace period, after which everything is denied.
    pub denies_at: Option<String>,
    /// Whether the active bundle is past its expiry.
    pub stale: bool,
    /// The most recent rejection, unless the feed has recovered since.
    pub last_error: Option<LastError>,
    /// Number of rejections since startup, by reason code.
    pub failures: BTreeMap<&'static str, u64>,
}

/// The most recent bundle rejection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LastError {
    /// The reason code.
    pub reason: &'static str,
    /// A human-readable message with a remedy.
    pub message: String,
    /// The time of the first occurrence, in RFC 3339 format.
    pub time: String,
}

fn rfc3339(time: SystemTime) -> String {
    // `humantime` panics outside the years 1970 to 9999, and expiry times are external input.
    let max_time = SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_seconds(time.clamp(SystemTime::UNIX_EPOCH, max_time)).to_string()
}
