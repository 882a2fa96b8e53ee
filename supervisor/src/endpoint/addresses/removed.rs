//! The addresses that have just left a Service, or whose pod has just gone.
//!
//! Apps and resolvers cache addresses, and keep dialing them for a while. Such a call is still decided under the rule
//! for its former destination. It then fails at once, instead of being denied as a call to an unknown address.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Service;

/// How long an address is remembered. The relay and the app may each cache it for 5 seconds.
const RETENTION: Duration = Duration::from_secs(10);
/// Maximum number of entries. Beyond it, the oldest are dropped early.
pub(super) const MAX_ENTRIES: usize = 1024;
/// Maximum ports of a Service whose addresses are remembered. Each entry has a copy of them.
pub(super) const MAX_PORTS: usize = 64;

/// The removed addresses, oldest first.
#[derive(Default, Clone)]
pub(super) struct RemovedAddresses {
    entries: Arc<VecDeque<Entry>>,
}

#[derive(Clone)]
struct Entry {
    address: IpAddr,
    service: Arc<Service>,
    expires_at: Instant,
}

impl RemovedAddresses {
    /// Returns the Services that had `address`.
    pub(super) fn get(&self, address: IpAddr, now: Instant) -> impl Iterator<Item = &Arc<Service>> {
        let entries = self.entries.iter().filter(move |entry| entry.address == address && now < entry.expires_at);
        entries.map(|entry| &entry.service)
    }

    /// Adds `address`, which is the only one of `service`.
    pub(super) fn insert(&mut self, address: IpAddr, service: Service, now: Instant) {
        let entries = Arc::make_mut(&mut self.entries);
        if entries.len() == MAX_ENTRIES {
            entries.pop_front();
        }

        let service = Arc::new(Service { is_removed: true, ..service });
        entries.push_back(Entry { address, service, expires_at: now + RETENTION });
    }

    pub(super) fn remove_expired(&mut self, now: Instant) {
        while self.entries.front().is_some_and(|entry| entry.expires_at <= now) {
            Arc::make_mut(&mut self.entries).pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn insert(removed: &mut RemovedAddresses, number: u32, now: Instant) -> IpAddr {
        let address = IpAddr::V4(Ipv4Addr::from(number));
        removed.insert(address, Service::new("t/db", address.into()), now);
        address
    }

    #[test]
    fn forgets_address_after_retention() {
        let mut removed = RemovedAddresses::default();
        let start = Instant::now();
        let address = insert(&mut removed, 1, start);

        assert_eq!(removed.get(address, start).count(), 1);
        assert_eq!(removed.get(address, start + RETENTION).count(), 0);

        removed.remove_expired(start + RETENTION);
        assert!(removed.entries.is_empty());
    }

    #[test]
    fn bounds_entries() {
        let mut removed = RemovedAddresses::default();
        let now = Instant::now();
        for number in 0..2000 {
            insert(&mut removed, number, now);
        }

        assert_eq!(removed.entries.len(), MAX_ENTRIES);
    }
}
