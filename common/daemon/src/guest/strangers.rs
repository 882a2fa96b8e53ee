//! Guests that dial over AF_VSOCK and that no endpoint is for: an operator must see why they get nothing.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::metrics::Sheet;
use crate::part::Part;

/// Between two lines about one guest, which can dial without end.
const QUIET: Duration = Duration::from_secs(60);

/// What is known of them: the CID that the host's kernel says.
#[derive(Debug, Default)]
pub struct Strangers {
    closed: AtomicU64,
    /// When a line was written about each. Only VMs of this machine have a CID, so there are few.
    told: Mutex<HashMap<u32, Instant>>,
}

impl Strangers {
    /// Notes that a connection is closed because no endpoint has its CID.
    pub fn note(&self, cid: u32) {
        self.closed.fetch_add(1, Ordering::Relaxed);
        if self.is_news(cid, Instant::now()) {
            tracing::warn!(
                cid,
                "a guest has a CID that no endpoint has: its connections are closed; give the endpoint of its pod this CID, or stop the VM"
            );
        }
    }

    fn is_news(&self, cid: u32, now: Instant) -> bool {
        // Each change is one call on the map: a panic elsewhere leaves it whole.
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        told.retain(|_, at| now.duration_since(*at) < QUIET);
        match told.entry(cid) {
            Entry::Occupied(_) => false,
            Entry::Vacant(new) => {
                new.insert(now);
                true
            }
        }
    }
}

impl Part for Strangers {
    fn name(&self) -> String {
        "guests without an endpoint".to_owned()
    }

    fn measure(&self, sheet: &mut Sheet) {
        let help = "Connections over AF_VSOCK that were closed because no endpoint has their CID.";
        sheet.counter("nova_unknown_guest_connections_total", help, &[], self.closed.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unknown_guest_is_told_of_once_a_minute_and_every_connection_counts() {
        let (strangers, now) = (Strangers::default(), Instant::now());
        let news = [(7, now), (7, now), (8, now), (7, now + QUIET)].map(|(cid, at)| strangers.is_news(cid, at));
        assert_eq!(news, [true, false, true, true]);
        (0..3).for_each(|_| strangers.note(9));
        assert_eq!(strangers.closed.load(Ordering::Relaxed), 3);
    }
}
