//! Guests that dial over AF_VSOCK and that no endpoint is for: an operator must see why they get nothing.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::metrics::MetricsSnapshot;
use crate::part::Component;

/// Between two lines about one guest, which can dial without end.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What is known of them: the CID that the host's kernel says.
#[derive(Debug, Default)]
pub struct UnknownGuests {
    closed: AtomicU64,
    /// When a line was written about each. Only VMs of this machine have a CID, so there are few.
    last_logged: Mutex<HashMap<u32, Instant>>,
}

impl UnknownGuests {
    /// Notes that a connection is closed because no endpoint has its CID.
    pub fn record(&self, cid: u32) {
        self.closed.fetch_add(1, Ordering::Relaxed);
        if self.should_log(cid, Instant::now()) {
            tracing::warn!(
                cid,
                "a guest has a CID that no endpoint has: its connections are closed; give the endpoint of its pod this CID, or stop the VM"
            );
        }
    }

    fn should_log(&self, cid: u32, now: Instant) -> bool {
        // Each change is one call on the map: a panic elsewhere leaves it whole.
        let mut last_logged = self.last_logged.lock().unwrap_or_else(PoisonError::into_inner);
        last_logged.retain(|_, time| now.duration_since(*time) < LOG_INTERVAL);
        match last_logged.entry(cid) {
            Entry::Occupied(_) => false,
            Entry::Vacant(entry) => {
                entry.insert(now);
                true
            }
        }
    }
}

impl Component for UnknownGuests {
    fn name(&self) -> String {
        "guests without an endpoint".to_owned()
    }

    fn collect_metrics(&self, metrics: &mut MetricsSnapshot) {
        let help = "Connections over AF_VSOCK that were closed because no endpoint has their CID.";
        metrics.counter("nova_unknown_guest_connections_total", help, &[], self.closed.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_logs_but_counts_all() {
        let (guests, now) = (UnknownGuests::default(), Instant::now());
        let logged = [(7, now), (7, now), (8, now), (7, now + LOG_INTERVAL)].map(|(cid, time)| guests.should_log(cid, time));
        assert_eq!(logged, [true, false, true, true]);
        (0..3).for_each(|_| guests.record(9));
        assert_eq!(guests.closed.load(Ordering::Relaxed), 3);
    }
}
