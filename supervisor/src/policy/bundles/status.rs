//! The state of the bundle feed, as reported on the admin socket.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use nova_daemon::metrics::MetricsSnapshot;
use nova_proto::admin::supervisor::{BundleErrorView, PolicyView};

use super::clock::OtherClocks;
use super::rejection::BundleLoadError;

/// Bounds of the period before a bundle's expiry in which operators are warned.
const MIN_EXPIRY_WARNING: Duration = Duration::from_secs(5 * 60);
const MAX_EXPIRY_WARNING: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) struct ActiveBundle {
    pub(super) serial: u64,
    pub(super) revision: String,
    /// The workload that it is restricted to, as `tenant/name`.
    pub(super) only: Option<String>,
    pub(super) engine: &'static str,
    pub(super) sha256: String,
    pub(super) expires: Option<SystemTime>,
    pub(super) grace: Duration,
    pub(super) activated: SystemTime,
}

impl ActiveBundle {
    /// Returns whether the last quarter of the time from activation to expiry is running. Controllers renew a bundle
    /// within the first half of its lifetime.
    fn expires_soon(&self, now: SystemTime) -> bool {
        let left_at = |time| self.expires?.duration_since(time).ok();
        let period = (left_at(self.activated).unwrap_or_default() / 4).clamp(MIN_EXPIRY_WARNING, MAX_EXPIRY_WARNING);
        left_at(now).is_some_and(|left| !left.is_zero() && left < period)
    }
}

#[derive(Default)]
pub(super) struct FeedState {
    pub(super) active: Option<ActiveBundle>,
    /// The highest serial ever stored. Older bundles are rejected.
    pub(super) highest_serial: u64,
    pub(super) clocks: OtherClocks,
    failures: BTreeMap<String, u64>,
    last_error: Option<BundleErrorView>,
    stale_warned: Option<u64>,
}

impl FeedState {
    /// Counts a failure. Returns true if it differs from the previous one and should be logged.
    pub(super) fn record_failure(&mut self, rejection: &BundleLoadError, now: SystemTime) -> bool {
        let reason = rejection.reason().to_owned();
        let message = rejection.to_string();
        *self.failures.entry(reason.clone()).or_default() += 1;

        let is_repeat = self.last_error.as_ref().is_some_and(|last| last.reason == reason && last.message == message);
        if !is_repeat {
            self.last_error = Some(BundleErrorView { code: rejection.code(), reason, message, time: rfc3339(now) });
        }

        !is_repeat
    }

    pub(super) fn clear_error(&mut self) {
        self.last_error = None;
    }

    /// Returns true the first time that it is called for `serial`.
    pub(super) fn should_warn_stale(&mut self, serial: u64) -> bool {
        self.stale_warned.replace(serial) != Some(serial)
    }

    /// Reports 0 instead of omitting the gauges when no bundle is active, so that an alert on the expiry time keeps
    /// firing once traffic has stopped.
    pub(super) fn collect_metrics(&self, metrics: &mut MetricsSnapshot, node: &str) {
        let (serial, expiry, grace_end) = self.active.as_ref().map_or((0, 0, 0), |active| {
            let since_epoch = active.expires.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
            let expiry = since_epoch.unwrap_or(Duration::MAX).as_secs();
            (active.serial, expiry, expiry.saturating_add(active.grace.as_secs()))
        });

        // The controllers label their published serials in the same way.
        let bundle = match self.active.as_ref().and_then(|active| active.only.as_ref()) {
            Some(workload) => format!("{node}/{workload}"),
            None => node.to_owned(),
        };
        metrics.gauge("nova_bundle_serial", "Serial of the active bundle.", &[("bundle", &bundle)], serial);

        let help = "Unix time at which the active bundle expires.";
        metrics.gauge("nova_bundle_expiry_timestamp_seconds", help, &[], expiry);
        let help = "Unix time at which the active bundle's grace period ends and all new calls are denied.";
        metrics.gauge("nova_bundle_grace_end_timestamp_seconds", help, &[], grace_end);
        let help = "Whether the latest attempt to load a bundle failed.";
        metrics.gauge("nova_bundle_last_load_failed", help, &[], self.last_error.is_some().into());

        for (reason, count) in &self.failures {
            let help = "Bundles that were rejected or could not be read.";
            metrics.counter("nova_bundle_rejections_total", help, &[("reason", reason)], *count);
        }
    }

    pub(super) fn status(&self, now: SystemTime) -> PolicyView {
        let active = self.active.as_ref();
        let expires = active.and_then(|active| active.expires);
        let denies_at = active.and_then(|active| active.expires?.checked_add(active.grace));
        PolicyView {
            revision: active.map(|active| active.revision.clone()),
            serial: active.map(|active| active.serial),
            engine: active.map(|active| active.engine.to_owned()),
            activated: active.map(|active| rfc3339(active.activated)),
            expires: expires.map(rfc3339),
            denies_at: denies_at.map(rfc3339),
            expires_soon: active.is_some_and(|active| active.expires_soon(now)),
            stale: expires.is_some_and(|expiry| now >= expiry),
            last_error: self.last_error.clone(),
            failures: self.failures.clone(),
        }
    }
}

fn rfc3339(time: SystemTime) -> String {
    // `humantime` panics outside the years 1970 to 9999, and expiry times are external input.
    let max_time = SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_seconds(time.clamp(SystemTime::UNIX_EPOCH, max_time)).to_string()
}
