//! Logs and counts `AF_VSOCK` connections from CIDs that have no endpoint, so that operators can see why they are
//! closed.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::component::Component;
use crate::metrics::MetricsSnapshot;

/// Minimum interval between warnings about one CID, since a guest can reconnect indefinitely.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Tracks connections from guests whose CID matches no endpoint.
#[derive(Debug, Default)]
pub struct UnknownGuests {
    closed: AtomicU64,
    /// When each CID was last logged. Only local VMs have a CID, so the map stays small.
    last_logged: Mutex<HashMap<u32, Instant>>,
}

impl UnknownGuests {
    /// Records a connection that was closed because no endpoint has its CID.
    pub fn record(&self, cid: u32) {
        self.closed.fetch_add(1, Ordering::Relaxed);
        if self.should_log(cid, Instant::now()) {
            tracing::warn!(
                cid,
                "closing connections from a guest whose CID matches no endpoint; assign this CID to its \
                 pod's endpoint, or stop the VM"
            );
        }
    }

    fn should_log(&self, cid: u32, now: Instant) -> bool {
        // Each update is a single map operation, so a poisoned lock still guards a consistent map.
        let mut last_logged = self.last_logged.lock().unwrap_or_else(PoisonError::into_inner);
        last_logged.retain(|_, time| now.duration_since(*time) < LOG_INTERVAL);
        let is_due = !last_logged.contains_key(&cid);
        last_logged.entry(cid).or_insert(now);
        is_due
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
        let guests = UnknownGuests::default();
        let now = Instant::now();
        let logged =
            [(7, now), (7, now), (8, now), (7, now + LOG_INTERVAL)].map(|(cid, time)| guests.should_log(cid, time));
        assert_eq!(logged, [true, false, true, true]);
        (0..3).for_each(|_| guests.record(9));
        assert_eq!(guests.closed.load(Ordering::Relaxed), 3);
    }
}
