//! Compares this node's clock with those of the bundle's signer and of the bundle server.
//!
//! A reading is carried forward with the monotonic clock, so a warning follows a step of the node's clock at once.

use std::time::{Duration, Instant, SystemTime};

use http::HeaderMap;
use http::header::{AGE, DATE};
use nova_proto::admin::{Problem, ProblemCode};

/// The largest difference that is not reported. `Date` has whole seconds, and a response takes time to arrive.
const MAX_SKEW: Duration = Duration::from_secs(30);

/// The time of another machine, and the instant at which it arrived here.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockReading {
    time: SystemTime,
    /// How much later than `time` the other clock may have been.
    uncertainty: Duration,
    received: Instant,
}

/// The latest readings of other clocks.
#[derive(Default)]
pub(super) struct OtherClocks {
    /// The signing time of the active bundle. The bundle may be old, so it shows only that this node is behind.
    pub(super) signer: Option<ClockReading>,
    /// The time in the bundle server's last response.
    pub(super) server: Option<ClockReading>,
}

impl ClockReading {
    pub(super) fn from_unix_seconds(seconds: u64, received: Instant) -> Option<Self> {
        let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?;
        Some(Self { time, uncertainty: Duration::ZERO, received })
    }

    /// Reads the `Date` of a response. Some caches keep the origin's and some replace it, so the `Age` that they report
    /// (RFC 9111, section 5.1) may or may not have to be added.
    pub(super) fn from_headers(headers: &HeaderMap, received: Instant) -> Option<Self> {
        let date = httpdate::parse_http_date(headers.get(DATE)?.to_str().ok()?).ok()?;
        let age = match headers.get(AGE) {
            Some(age) => age.to_str().ok()?.parse().ok()?,
            None => 0,
        };

        Some(Self { time: date, uncertainty: Duration::from_secs(age), received })
    }

    fn time_at(self, instant: Instant) -> Option<SystemTime> {
        self.time.checked_add(instant.saturating_duration_since(self.received))
    }
}

impl OtherClocks {
    /// Returns a warning if this node's clock, which shows `now` at `instant`, differs from another.
    pub(super) fn warning(&self, now: SystemTime, instant: Instant) -> Option<Problem> {
        let server = self.server.and_then(|reading| reading.time_at(instant));
        let server_latest = self.server.and_then(|reading| reading.time_at(instant)?.checked_add(reading.uncertainty));
        let signer = self.signer.and_then(|reading| reading.time_at(instant));

        let difference = if let Some(skew) = server.and_then(|server| lead(server, now)) {
            format!("{skew} behind that of the bundle server")
        } else if let Some(skew) = server_latest.and_then(|server| lead(now, server)) {
            format!("{skew} ahead of that of the bundle server")
        } else {
            let skew = lead(signer?, now)?;
            format!("at least {skew} behind that of the bundle's signer")
        };

        let message = format!(
            "this node's clock is {difference}, so valid certificates may be rejected: synchronize both clocks, for \
             example with NTP"
        );
        Some(Problem::new(ProblemCode::ClockSkew, message))
    }
}

/// Returns how far `later` is ahead of `earlier`, if that exceeds [`MAX_SKEW`].
fn lead(later: SystemTime, earlier: SystemTime) -> Option<humantime::FormattedDuration> {
    let lead = later.duration_since(earlier).ok().filter(|lead| *lead > MAX_SKEW)?;
    Some(humantime::format_duration(Duration::from_secs(lead.as_secs())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn message(clocks: &OtherClocks, now: u64, instant: Instant) -> String {
        clocks.warning(at(now), instant).map(|warning| warning.message).unwrap_or_default()
    }

    #[test]
    fn old_bundle_is_no_skew() {
        let received = Instant::now();
        let clocks = OtherClocks { signer: ClockReading::from_unix_seconds(START, received), server: None };

        assert_eq!(message(&clocks, START + 86_400, received), "");
        assert!(message(&clocks, START - 300, received).contains("at least 5m behind"));
    }

    #[test]
    fn warning_lasts_until_clock_is_set() {
        let received = Instant::now();
        let clocks = OtherClocks { signer: ClockReading::from_unix_seconds(START, received), server: None };
        let hour_later = received + Duration::from_secs(3600);

        assert!(message(&clocks, START + 3300, hour_later).contains("at least 5m behind"));
        assert_eq!(message(&clocks, START + 3600, hour_later), "");
    }

    #[test]
    fn compares_with_server_in_both_directions() {
        let received = Instant::now();
        let mut headers = HeaderMap::new();
        headers.insert(DATE, httpdate::fmt_http_date(at(START - 600)).parse().unwrap());
        headers.insert(AGE, 600.into());
        let clocks = OtherClocks { signer: None, server: ClockReading::from_headers(&headers, received) };

        assert_eq!(message(&clocks, START + 5, received), "");
        assert_eq!(message(&clocks, START - 600, received), "");
        assert!(message(&clocks, START - 900, received).contains("5m behind"));
        assert!(message(&clocks, START + 300, received).contains("5m ahead"));
    }
}
