//! Parsing of command-line timestamps and durations.

use std::time::{SystemTime, UNIX_EPOCH};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseTimeError {
    #[error("invalid duration {0:?}: use 90s, 15m, 24h or 7d")]
    Duration(String),
    #[error("invalid time {0:?}: use Unix seconds or 2026-11-30T12:00:00Z")]
    Timestamp(String),
}

/// Returns the current Unix time in milliseconds.
pub(super) fn now_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the current Unix time in seconds.
pub(super) fn now() -> u64 {
    now_ms() / 1000
}

/// Parses a duration such as `90s`, `1h30m` or `7d` into whole seconds.
pub(super) fn parse_duration(text: &str) -> Result<u64, ParseTimeError> {
    // humantime panics on some sums near `u64::MAX`, and reads `M` as months rather than minutes.
    Some(text)
        .filter(|text| text.len() <= 16 && !text.contains('M'))
        .and_then(|text| humantime::parse_duration(text).ok())
        .filter(|duration| !duration.is_zero() && duration.subsec_nanos() == 0)
        .map(|duration| duration.as_secs())
        .ok_or_else(|| ParseTimeError::Duration(text.to_owned()))
}

/// Parses Unix seconds or a UTC timestamp such as `2026-11-30T12:00:00Z`.
pub(super) fn parse_timestamp(text: &str) -> Result<u64, ParseTimeError> {
    let rfc3339 = || Some(humantime::parse_rfc3339(text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs());
    text.parse().ok().or_else(rfc3339).ok_or_else(|| ParseTimeError::Timestamp(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_times_and_durations_strictly() {
        assert_eq!(parse_timestamp("1970-01-01T00:00:00Z"), Ok(0));
        assert_eq!(parse_timestamp("2001-09-09T01:46:40Z"), Ok(1_000_000_000));
        assert_eq!(parse_timestamp("2024-02-29T12:00:00Z"), Ok(1_709_208_000));
        assert_eq!(parse_timestamp("1700000000"), Ok(1_700_000_000));

        for invalid in
            ["", "yesterday", "2026-13-01T00:00:00Z", "2026-02-31T00:00:00Z", "2026-01-01", "2026-01-01T25:00:00Z"]
        {
            assert!(parse_timestamp(invalid).is_err(), "{invalid}");
        }

        assert_eq!(parse_duration("24h"), Ok(86_400));
        assert_eq!(parse_duration("1h30m"), Ok(5400));

        for invalid in ["", "h", "24", "0s", "-1h", "30M", "1500ms", "18446744073709551615s 1000ms", "1é"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }
}
