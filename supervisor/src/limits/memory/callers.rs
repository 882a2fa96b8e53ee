//! Who holds memory of an endpoint: each source of callers, and the guest's own app.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::MemoryCounter;
use crate::limits::fair_queue::Source;

/// Least number of bytes that a connection counts for, and by which its count changes: what one request needs and gives
/// back then touches no count that threads share. A connection may always hold this much.
pub(super) const CHARGE_GRANULARITY: usize = 16 * 1024;

/// The callers of one endpoint. The lock is the endpoint's own, and taken when a connection begins and when a caller's last one ends.
#[derive(Debug)]
pub struct EndpointMemory {
    total: Arc<MemoryCounter>,
    sources: Mutex<HashMap<Source, Weak<SourceMemory>>>,
}

/// One caller, for as long as it has connections.
#[derive(Debug)]
pub(super) struct SourceMemory {
    pub(super) memory: MemoryCounter,
    source: Source,
    endpoint: Arc<EndpointMemory>,
}

impl EndpointMemory {
    /// The callers of a new endpoint, which has none yet.
    #[must_use]
    pub fn new(process: &Arc<MemoryCounter>) -> Arc<Self> {
        Arc::new(Self { total: Arc::new(MemoryCounter::child_of(process)), sources: Mutex::default() })
    }

    /// Bytes that all callers of the endpoint hold together.
    #[must_use]
    pub fn used(&self) -> usize {
        self.total.used()
    }

    /// Whether `source` may have one more connection: it has none yet, or there is room for the least that one may always hold.
    #[must_use]
    pub fn has_capacity(&self, source: Source) -> bool {
        let entry = self.lock().get(&source).and_then(Weak::upgrade);
        entry.is_none_or(|entry| entry.memory.available() >= CHARGE_GRANULARITY)
    }

    /// The caller at `source`, or the guest's app.
    pub(super) fn for_source(self: &Arc<Self>, source: Option<IpAddr>) -> Arc<SourceMemory> {
        let source = source.map_or(Source::GUEST, Source::from);
        let mut sources = self.lock();
        sources.get(&source).and_then(Weak::upgrade).unwrap_or_else(|| {
            let entry = Arc::new(SourceMemory { memory: MemoryCounter::child_of(&self.total), source, endpoint: Arc::clone(self) });
            sources.insert(source, Arc::downgrade(&entry));
            entry
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Source, Weak<SourceMemory>>> {
        // Every critical section leaves the map whole.
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for SourceMemory {
    fn drop(&mut self) {
        let mut sources = self.endpoint.lock();
        // The caller may have come back meanwhile.
        if sources.get(&self.source).is_some_and(|entry| entry.strong_count() == 0) {
            sources.remove(&self.source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_drops_source_entries() {
        let endpoint = EndpointMemory::new(&MemoryCounter::with_limit(1 << 30));
        let ip = |text: &str| Some(text.parse().expect("an address"));
        let [one, same, other, app] =
            [ip("192.0.2.1"), ip("::ffff:192.0.2.1"), ip("192.0.2.2"), None].map(|source| endpoint.for_source(source));
        assert!(Arc::ptr_eq(&one, &same) && !Arc::ptr_eq(&one, &other) && !Arc::ptr_eq(&one, &app));
        drop((one, other, app));
        assert_eq!(endpoint.lock().len(), 1);
        drop(same);
        assert!(endpoint.lock().is_empty());
    }
}
