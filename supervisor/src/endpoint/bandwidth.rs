//! Per-endpoint bandwidth limiting with a token bucket.
//!
//! Each chunk is charged before it is forwarded and then delayed as needed. A connection at the limit is slowed but
//! never aborted, and the endpoint's connections share the rate fairly across threads.

use std::sync::Arc;
use std::time::Duration;

use super::Endpoint;
use crate::limits::flow::Flow;

/// Chunks are sized to this fraction of a second at the configured rate, so that connections interleave finely.
const CHUNKS_PER_SECOND: u64 = 32;
/// Bounds on the chunk size. Smaller chunks cost more than they gain in fairness, and a read returns no more than the
/// maximum.
const CHUNK_SIZE_RANGE: std::ops::RangeInclusive<u64> = 1024..=64 * 1024;

/// An endpoint's bandwidth limit in one direction. Each direction gets the full rate.
pub(crate) struct BandwidthLimiter {
    endpoint: Arc<Endpoint>,
    flow: Flow,
}

impl BandwidthLimiter {
    pub(crate) fn new(endpoint: &Arc<Endpoint>, flow: Flow) -> Self {
        Self { endpoint: Arc::clone(endpoint), flow }
    }

    /// Returns the maximum bytes to charge at a time, or `None` if bandwidth is currently unlimited.
    pub(crate) fn chunk_size(&self) -> Option<usize> {
        let rate = self.endpoint.bytes_per_second();
        let chunk_size = (rate / CHUNKS_PER_SECOND).clamp(*CHUNK_SIZE_RANGE.start(), *CHUNK_SIZE_RANGE.end());
        (rate > 0).then(|| usize::try_from(chunk_size).unwrap_or(usize::MAX))
    }

    /// Charges `bytes` and returns how long to wait before forwarding them.
    pub(crate) fn charge(&self, bytes: usize) -> Duration {
        self.endpoint.charge_bytes(self.flow, bytes as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::table::tests::spec;

    #[test]
    fn limits_directions_independently() {
        let mut spec = spec();
        spec.limits.bytes_per_second = 1000;
        let endpoint = Endpoint::new(spec);
        assert!(BandwidthLimiter::new(&endpoint, Flow::ToGuest).charge(1_000_000) > Duration::ZERO);
        assert_eq!(BandwidthLimiter::new(&endpoint, Flow::FromGuest).charge(1000), Duration::ZERO);
    }
}
