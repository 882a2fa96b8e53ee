//! Docker's time formats. The node uses Unix milliseconds.

use std::time::{Duration, UNIX_EPOCH};

pub(crate) use nova_agent::history::now_ms;

/// Go's zero time, which stands for "never".
const NEVER: &str = "0001-01-01T00:00:00Z";
/// The end of the year 9999, after which RFC 3339 has no form.
const MAX_TIME: u64 = 253_402_300_799_000;

pub(crate) fn rfc3339(time: u64) -> String {
    humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_millis(time.min(MAX_TIME))).to_string()
}

pub(crate) fn rfc3339_or_never(time: Option<u64>) -> String {
    time.map_or(NEVER.to_owned(), rfc3339)
}

pub(crate) fn unix_seconds(time: u64) -> i64 {
    (time / 1000).cast_signed()
}

/// Formats the time since `time`, such as `5 minutes`.
pub(crate) fn age(time: u64) -> String {
    match now_ms().saturating_sub(time) / 1000 {
        seconds @ ..120 => format!("{seconds} seconds"),
        seconds @ ..7200 => format!("{} minutes", seconds / 60),
        seconds => format!("{} hours", seconds / 3600),
    }
}
