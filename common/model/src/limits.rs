//! Per-endpoint resource limits and timeouts.

use std::ops::RangeInclusive;
use std::time::Duration;

use nova_daemon::report::InvalidFieldError;
use nova_proto::guest::DEFAULT_MAX_CONNECTIONS;

use super::settings::settings;

/// Valid timeouts in milliseconds. A value above one day is assumed to be in the wrong unit.
const TIMEOUT_RANGE_MS: RangeInclusive<u64> = 1..=86_400_000;
/// The values of `max_connections` that a workload's owner may choose. The relay holds a few connections of its own,
/// and reaches a port of the app from Linux's 28,232 ephemeral ports.
const OWNER_CONNECTIONS_RANGE: RangeInclusive<u64> = 16..=25_000;
/// The lowest capacity of a relay. The supervisor keeps 180 of its connections from any one client.
const MIN_RELAY_CONNECTIONS: usize = 256;
/// The most connections that a relay accepts as its limit.
const MAX_RELAY_CONNECTIONS: usize = 60_000;

/// Relay connections that are kept free for health checks, presence and trust.
pub const RESERVED_RELAY_CONNECTIONS: usize = 20;

settings! {
    /// The limits of one endpoint. In control messages, 0 selects the default.
    Limits {
        /// Maximum number of open connections, ingress and egress combined.
        // Bounds the endpoint's share of the node, independently of how many connections its guest can carry.
        max_connections: usize = 4096, "max_connections" in 1..=100_000;
        /// Number of connections that the guest's relay and link can carry. The node agent sets it if that is not the
        /// relay's default.
        max_relay_connections: Option<usize> = None,
            "max_relay_connections" in MIN_RELAY_CONNECTIONS as u64..=MAX_RELAY_CONNECTIONS as u64;
        /// Maximum number of connections to one external destination. `None` means `max_connections`.
        max_destination_connections: Option<usize> = None, "max_destination_connections" in 1..=1_000_000;
        /// Maximum number of concurrent TLS handshakes.
        max_handshakes: usize = 64, "max_handshakes" in 1..=10_000;
        /// Payload bandwidth in each direction. 0 means unlimited.
        bytes_per_second: u64 = 0, "bytes_per_second" in 1..=1_000_000_000_000;
        /// Rate of new connections. 0 means unlimited.
        connections_per_second: u32 = 0, "connections_per_second" in 1..=1_000_000;
        /// Rate of DNS lookups.
        // Enough for the startup of an app without a DNS cache, while limiting DNS tunneling to a few kilobytes per
        // second.
        lookups_per_second: u32 = 50, "lookups_per_second" in 1..=1_000_000;
        /// Maximum size of a request head, in bytes.
        // The parser behind the request validator stops at 64 KiB, and browsers need at least 1 KiB.
        max_header_bytes: usize = 64 * 1024, "max_header_bytes" in 1024..=64 * 1024;
        /// Maximum time from the first byte of a request head to its last.
        header_timeout: Duration = Duration::from_secs(10), "header_timeout_ms" in TIMEOUT_RANGE_MS;
        /// Maximum time that an HTTP connection may be idle between requests.
        // Longer than the 60 s that most clients use, so that the client closes first and no request races with our
        // close.
        idle_timeout: Duration = Duration::from_secs(75), "idle_timeout_ms" in TIMEOUT_RANGE_MS;
        /// Maximum time that a byte stream may be idle in both directions. `None` means unlimited.
        stream_idle_timeout: Option<Duration> = None, "stream_idle_timeout_ms" in TIMEOUT_RANGE_MS;
        /// The window over which a request body must average at least one byte per second.
        body_timeout: Duration = Duration::from_mins(1), "body_timeout_ms" in TIMEOUT_RANGE_MS;
        /// Longest wait for response headers after the last byte of the request, and longest pause in a response body.
        // LLM calls and gRPC watches are silent for many minutes, and their clients have deadlines of their own.
        response_timeout: Duration = Duration::from_hours(1), "response_timeout_ms" in TIMEOUT_RANGE_MS;
        /// Largest request body, in bytes, that is buffered to sign it or to replace placeholders in it.
        // The request limits of Amazon Bedrock and other LLM APIs, which take images inline, are 20 to 32 MB.
        max_buffered_body_bytes: usize = 32 << 20, "max_buffered_body_bytes" in 1024..=1 << 30;
        /// Interval at which open connections are reauthorized. `None` means only when the policy changes.
        max_lifetime: Option<Duration> = None, "max_lifetime_ms" in 1..=30 * *TIMEOUT_RANGE_MS.end();
        /// Whether to close a connection at `max_lifetime` instead of reauthorizing it.
        close_at_max_lifetime: bool = false, "close_at_max_lifetime" in 0..=1;
    }
}

impl Limits {
    /// Returns the default limits for a guest that has `memory_mib`, or `None` if it is large enough for the usual ones.
    ///
    /// It gets one connection for each MiB. One that stalls holds about 320 KiB in the relay and in the guest's kernel.
    pub fn for_small_vm(memory_mib: u64) -> Option<Self> {
        let defaults = Self::default();
        let affordable = usize::try_from(memory_mib).ok()?;
        if affordable >= defaults.max_connections {
            return None;
        }

        let max_connections = affordable.max(MIN_RELAY_CONNECTIONS);
        let max_relay_connections = Some(max_connections + RESERVED_RELAY_CONNECTIONS);
        Some(Self { max_connections, max_relay_connections, ..defaults })
    }

    /// Returns a diagnostic if the limits are inconsistent.
    pub fn validate(&self) -> Option<InvalidFieldError> {
        let lacks_lifetime = self.close_at_max_lifetime && self.max_lifetime.is_none();
        let message = "close_at_max_lifetime requires max_lifetime_ms";
        let remedy = "add max_lifetime_ms, or remove it";
        lacks_lifetime.then(|| InvalidFieldError::new("close_at_max_lifetime", message, remedy))
    }

    /// Returns the maximum number of concurrent connections to one external destination.
    pub fn destination_connections(&self) -> usize {
        self.max_destination_connections.unwrap_or(self.max_connections)
    }

    /// Returns `max_relay_connections`, or else the relay capacity that `max_connections` needs.
    pub fn wanted_relay_connections(&self) -> usize {
        let needed = self.max_connections + RESERVED_RELAY_CONNECTIONS;
        self.max_relay_connections.unwrap_or(needed.clamp(DEFAULT_MAX_CONNECTIONS, MAX_RELAY_CONNECTIONS))
    }
}

/// A workload's owner chose an invalid connection limit.
#[derive(Debug, thiserror::Error)]
#[error("write a whole number from {} to {}", OWNER_CONNECTIONS_RANGE.start(), OWNER_CONNECTIONS_RANGE.end())]
pub struct MaxConnectionsError;

/// Parses the connection limit of a flag or an annotation.
pub fn parse_max_connections(text: &str) -> Result<u64, MaxConnectionsError> {
    let limit = text.parse().map_err(|_| MaxConnectionsError)?;
    check_max_connections(limit)?;
    Ok(limit)
}

/// Checks a connection limit that a workload's owner chose.
pub fn check_max_connections(limit: u64) -> Result<(), MaxConnectionsError> {
    if OWNER_CONNECTIONS_RANGE.contains(&limit) { Ok(()) } else { Err(MaxConnectionsError) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_vm_gets_fewer_connections() {
        let connections = |mib| Limits::for_small_vm(mib).map(|limits| limits.max_connections);
        assert_eq!([32, 384, 4095, 4096].map(connections), [Some(256), Some(384), Some(4095), None]);

        // HTTP/2 clients can open more connections to the app than they hold, so the relay must shrink too.
        assert_eq!(Limits::for_small_vm(384).unwrap().wanted_relay_connections(), 404);
    }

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

        assert_eq!(limits, Limits::default(), "a rejected value must not change the limits");
        assert!(limits.set("close_at_max_lifetime", &true.into()).is_ok());
        assert!(limits.validate().is_some(), "close_at_max_lifetime requires a lifetime");
    }
}
