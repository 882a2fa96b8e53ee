//! What an endpoint may use, and how long its peers may take.

use std::ops::RangeInclusive;
use std::time::Duration;

use nova_daemon::report::InvalidFieldError;

use super::settings::settings;

/// Up to a day: what takes longer is a mistake of the unit.
const TIMEOUT_RANGE_MS: RangeInclusive<u64> = 1..=86_400_000;

settings! {
    /// Limits of one endpoint. In messages 0 is the default.
    Limits {
        /// Connections open at once, both directions together.
        // Bounds what one endpoint may take of the node. How many its guest can carry at a time is another matter.
        max_connections: usize = 4096, "max_connections" in 1..=100_000;
        /// Of them, those to one destination outside; `None`: all.
        max_destination_connections: Option<usize> = None, "max_destination_connections" in 1..=1_000_000;
        /// TLS handshakes in flight.
        max_handshakes: usize = 64, "max_handshakes" in 1..=10_000;
        /// Payload each way, bytes a second; 0: as fast as it goes.
        bytes_per_second: u64 = 0, "bytes_per_second" in 1..=1_000_000_000_000;
        /// New connections a second; 0: as they come.
        connections_per_second: u32 = 0, "connections_per_second" in 1..=1_000_000;
        /// Names asked of DNS servers a second.
        // What an app that does not remember names asks at its start; a tunnel through names gets some kilobytes a second.
        lookups_per_second: u32 = 50, "lookups_per_second" in 1..=1_000_000;
        /// Longest head of a request in bytes.
        // The parser behind the request gate stops at 64 KiB, and below 1 KiB no browser gets through.
        max_header_bytes: usize = 64 * 1024, "max_header_bytes" in 1024..=64 * 1024;
        /// From the first byte of a head to its last.
        header_timeout: Duration = Duration::from_secs(10), "header_timeout_ms" in TIMEOUT_RANGE_MS;
        /// How long an HTTP connection may be without a request.
        // Longer than the 60 s after which most clients close theirs, so that they do it and no request meets the end.
        idle_timeout: Duration = Duration::from_secs(75), "idle_timeout_ms" in TIMEOUT_RANGE_MS;
        /// How long a stream of bytes may be without a byte either way.
        // As Envoy's: databases keep silent connections for long.
        stream_idle_timeout: Duration = Duration::from_hours(1), "stream_idle_timeout_ms" in TIMEOUT_RANGE_MS;
        /// A request's body must bring at least one byte a second, on an average over this time.
        body_timeout: Duration = Duration::from_mins(1), "body_timeout_ms" in TIMEOUT_RANGE_MS;
        /// Longest wait for response headers after the last byte of the request, and longest pause in a response body.
        // LLM calls and gRPC watches are silent for many minutes, and their clients have deadlines of their own.
        response_timeout: Duration = Duration::from_hours(1), "answer_timeout_ms" in TIMEOUT_RANGE_MS;
        /// Largest request body, in bytes, that is buffered to sign it or to replace placeholders in it.
        // The request limits of Amazon Bedrock and other LLM APIs, which take images inline, are 20 to 32 MB.
        max_buffered_body_bytes: usize = 32 << 20, "max_buffered_body_bytes" in 1024..=1 << 30;
        /// After this long a connection is decided again, and again; `None`: only when the policy changes.
        max_lifetime: Option<Duration> = None, "max_lifetime_ms" in 1..=30 * *TIMEOUT_RANGE_MS.end();
        /// At `max_lifetime` it is closed instead.
        close_at_max_lifetime: bool = false, "close_at_max_lifetime" in 0..=1;
    }
}

impl Limits {
    /// What does not go together.
    #[must_use]
    pub fn validate(&self) -> Option<InvalidFieldError> {
        let lacks_lifetime = self.close_at_max_lifetime && self.max_lifetime.is_none();
        let (message, remedy) = ("close_at_max_lifetime stands alone", "add max_lifetime_ms, or remove it");
        lacks_lifetime.then(|| InvalidFieldError::new("close_at_max_lifetime", message, remedy))
    }

    /// Connections to one destination outside at once.
    #[must_use]
    pub fn destination_connections(&self) -> usize {
        self.max_destination_connections.unwrap_or(self.max_connections)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_out_of_range_limit() {
        let mut limits = Limits::default();
        for (key, value, expected) in [
            ("max_header_bytes", 1023.into(), "\"1023\" is not in range: write a whole number from 1024 to 65536"),
            ("max_connections", "many".into(), "\"many\" is not in range"),
            ("max_connections", true.into(), "\"true\" is not in range"),
            ("idle_timeout_ms", 86_400_001.into(), "from 1 to 86400000"),
            ("close_at_max_lifetime", 1.into(), "write true or false"),
            ("max_colours", 1.into(), "unknown key \"max_colours\""),
        ] {
            let message = limits.set(key, &value).expect_err(key).to_string();
            assert!(message.contains(expected), "{message}");
        }
        assert_eq!(limits, Limits::default(), "what is refused changes nothing");
        assert!(limits.set("close_at_max_lifetime", &true.into()).is_ok());
        assert!(limits.validate().is_some(), "of which age?");
    }
}
