//! Assigns synthetic addresses to host names. Sans-io.
//!
//! Apps cache addresses far beyond their TTL, so a name keeps its address until the whole range is in use. Only then is
//! the least recently used address reassigned, and only after `MIN_IDLE_TIME`.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_proto::container::HOST_ALIAS;
use nova_proto::guest::SyntheticRange;

use crate::relay::slots::LogThrottle;

/// A fixed address of [`HOST_ALIAS`], for Docker's `host-gateway` in `/etc/hosts`.
pub(crate) const HOST_GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 254);
/// The /24 of the relay's own addresses, whatever the range of the names is.
const RELAY_NETWORK: [u8; 3] = [198, 19, 255];
/// Addresses that no name gets: the first, and the last /24, which in the default range is the relay's own.
const RESERVED_ADDRESSES: usize = 257;
/// Number of initial names that are never reassigned. Servers such as nginx resolve their upstreams once, at startup.
const PERMANENT_NAMES: usize = 1024;
/// Time without a query or any traffic after which an address may be reassigned.
const MIN_IDLE_TIME: Duration = Duration::from_hours(1);

/// Returns whether `address` only has a meaning inside a guest whose names are in `range`.
pub(crate) fn is_synthetic(address: Ipv4Addr, range: SyntheticRange) -> bool {
    range.contains(address) || address.octets().starts_with(&RELAY_NETWORK)
}

/// The two-way mapping between names and synthetic addresses.
#[derive(Debug, Default)]
pub(super) struct NameTable {
    pub(super) range: SyntheticRange,
    /// Each name and the time of its last use, in address order.
    entries: Vec<(Arc<str>, Instant)>,
    indices: HashMap<Arc<str>, usize>,
    /// The entries that may be reassigned, least recently used first.
    by_last_use: BTreeSet<(Instant, usize)>,
    full_log: LogThrottle,
}

impl NameTable {
    pub(super) fn new(range: SyntheticRange) -> Self {
        Self { range, ..Self::default() }
    }

    fn capacity(&self) -> usize {
        self.range.size() - RESERVED_ADDRESSES
    }

    fn first_address(&self) -> u32 {
        self.range.network().to_bits() + 1
    }

    /// Returns the address of the lower-case `name`, or `None` if it has none and all addresses are in use.
    pub(super) fn address_of(&mut self, name: &str, now: Instant) -> Option<Ipv4Addr> {
        let index = match self.indices.get(name) {
            Some(index) => *index,
            None => self.assign(name.into(), now)?,
        };
        self.touch(index, now);
        Some(Ipv4Addr::from_bits(self.first_address() + u32::try_from(index).ok()?))
    }

    /// Returns the name that has `address`. This counts as a use.
    pub(super) fn name_of(&mut self, address: Ipv4Addr, now: Instant) -> Option<Arc<str>> {
        if address == HOST_GATEWAY {
            return Some(HOST_ALIAS.into());
        }

        let index = usize::try_from(address.to_bits().checked_sub(self.first_address())?).ok()?;
        let name = Arc::clone(&self.entries.get(index)?.0);
        self.touch(index, now);
        Some(name)
    }

    fn assign(&mut self, name: Arc<str>, now: Instant) -> Option<usize> {
        let index = if self.entries.len() < self.capacity() {
            self.entries.push((Arc::clone(&name), now));
            self.entries.len() - 1
        } else {
            if self.full_log.is_due(now) {
                tracing::warn!(
                    "all {} synthetic addresses are assigned: new names take over addresses that have been \
                     unused for an hour, or fail to resolve; use the proxy port to reach this many hosts",
                    self.capacity()
                );
            }

            let &(last_use, index) = self.by_last_use.first()?;
            if now.saturating_duration_since(last_use) < MIN_IDLE_TIME {
                return None;
            }

            let previous = std::mem::replace(&mut self.entries[index].0, Arc::clone(&name));
            self.indices.remove(&previous);
            index
        };

        self.indices.insert(name, index);
        Some(index)
    }

    fn touch(&mut self, index: usize, now: Instant) {
        if index >= PERMANENT_NAMES {
            let previous = std::mem::replace(&mut self.entries[index].1, now);
            self.by_last_use.remove(&(previous, index));
            self.by_last_use.insert((now, index));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reassigns_only_idle_addresses_of_full_range() {
        let mut names = NameTable::default();
        let start = Instant::now();
        let addresses: Vec<_> =
            (0..names.capacity()).map(|n| names.address_of(&format!("h{n}"), start).unwrap()).collect();
        assert_eq!(addresses[0], Ipv4Addr::new(198, 18, 0, 1));
        assert_eq!(addresses[names.capacity() - 1], Ipv4Addr::new(198, 19, 254, 255));
        let soon = start + MIN_IDLE_TIME / 2;
        assert_eq!(names.address_of("new", soon), None, "the app may still use every address");

        let [dialed, queried, idle] = [0, 1, 2].map(|offset| PERMANENT_NAMES + offset);
        names.name_of(addresses[dialed], soon).unwrap();
        assert_eq!(names.address_of(&format!("h{queried}"), soon), Some(addresses[queried]));
        let later = start + MIN_IDLE_TIME;
        assert_eq!(names.address_of("new", later), Some(addresses[idle]));
        assert_eq!(names.name_of(addresses[idle], later).as_deref(), Some("new"));
        assert_eq!(names.address_of(&format!("h{idle}"), later), Some(addresses[idle + 1]));
    }

    #[test]
    fn recognizes_range() {
        for (address, expected) in
            [("198.17.255.255", false), ("198.18.0.0", true), ("198.19.255.255", true), ("198.20.0.0", false)]
        {
            assert_eq!(is_synthetic(address.parse().unwrap(), SyntheticRange::default()), expected, "{address}");
        }
    }
}
