//! Holds an endpoint's payload to its rate. Each piece is charged before it is sent on, and then waits as long as the
//! bucket says. So a connection at the limit is slowed and never cut, and all connections of the endpoint take turns,
//! on whichever thread they are.

use std::sync::Arc;
use std::time::Duration;

use super::Endpoint;
use crate::limits::flow::Flow;

/// A piece is at most what the rate gives in this fraction of a second, so that turns come often.
const CHUNKS_PER_SECOND: u64 = 32;
/// Smallest and largest piece: turns for less cost more than they even out, and a read gives no more.
const CHUNK_SIZE_RANGE: std::ops::RangeInclusive<u64> = 1024..=64 * 1024;

/// An endpoint's rate for one direction. Each direction has the whole rate.
pub struct BandwidthLimiter {
    endpoint: Arc<Endpoint>,
    flow: Flow,
}

impl BandwidthLimiter {
    /// The endpoint's pace for the direction `flow`.
    #[must_use]
    pub fn new(endpoint: &Arc<Endpoint>, flow: Flow) -> Self {
        Self { endpoint: Arc::clone(endpoint), flow }
    }

    /// Most bytes to charge at a time; `None`: there is no rate now.
    #[must_use]
    pub fn chunk_size(&self) -> Option<usize> {
        let rate = self.endpoint.bytes_per_second();
        let chunk_size = (rate / CHUNKS_PER_SECOND).clamp(*CHUNK_SIZE_RANGE.start(), *CHUNK_SIZE_RANGE.end());
        (rate > 0).then(|| usize::try_from(chunk_size).unwrap_or(usize::MAX))
    }

    /// Charges `bytes`, and says how long to wait before they are sent on.
    #[must_use]
    pub fn charge(&self, bytes: usize) -> Duration {
        self.endpoint.charge_bytes(self.flow, bytes as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::table::tests::endpoint;

    #[test]
    fn limits_directions_independently() {
        let mut spec = Arc::unwrap_or_clone(endpoint("a", "10.0.0.1", 3).spec());
        spec.limits.bytes_per_second = 1000;
        let endpoint = Endpoint::new(spec);
        assert!(BandwidthLimiter::new(&endpoint, Flow::ToGuest).charge(1_000_000) > Duration::ZERO);
        assert_eq!(BandwidthLimiter::new(&endpoint, Flow::FromGuest).charge(1000), Duration::ZERO);
    }
}
