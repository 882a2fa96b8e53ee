//! An endpoint's memory usage, broken down by source: each client address and the guest's app.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};

use super::MemoryCounter;
use crate::limits::fair_queue::Source;
use crate::sync::lock;

/// The minimum charge per connection and the granularity of updates, in bytes.
///
/// A typical request allocates and frees less than this, so it never touches the shared counters. A connection may
/// always hold this much.
pub(super) const CHARGE_GRANULARITY: usize = 16 * 1024;

/// One endpoint's memory usage. The lock is taken when a connection opens and when a source's last connection closes.
#[derive(Debug)]
pub struct EndpointMemory {
    total: Arc<MemoryCounter>,
    sources: Mutex<HashMap<Source, Weak<SourceMemory>>>,
}

/// One source's memory usage, kept alive by its connections and by the memory that outlives them.
#[derive(Debug)]
pub(super) struct SourceMemory {
    pub(super) memory: MemoryCounter,
    source: Source,
    endpoint: Arc<EndpointMemory>,
}

impl EndpointMemory {
    /// Creates an empty tracker under the process-level counter.
    pub fn new(process: &Arc<MemoryCounter>) -> Arc<Self> {
        Arc::new(Self { total: Arc::new(MemoryCounter::child_of(process)), sources: Mutex::default() })
    }

    /// Returns the endpoint's total usage in bytes.
    pub fn used(&self) -> usize {
        self.total.used()
    }

    /// Returns whether `source` may open another connection: it has none yet, or the minimum charge still fits.
    pub(crate) fn has_capacity(&self, source: Source) -> bool {
        let entry = lock(&self.sources).get(&source).and_then(Weak::upgrade);
        entry.is_none_or(|entry| {
            entry.memory.used() < CHARGE_GRANULARITY || entry.memory.available() >= CHARGE_GRANULARITY
        })
    }

    /// Returns whether `source` has less than a quarter of its headroom left.
    pub(crate) fn is_scarce(&self, source: Source) -> bool {
        let entry = lock(&self.sources).get(&source).and_then(Weak::upgrade);
        entry.is_some_and(|entry| entry.memory.is_scarce())
    }

    /// Returns the tracker for `source`, or for the guest's app if it is `None`.
    pub(super) fn for_source(self: &Arc<Self>, source: Option<IpAddr>) -> Arc<SourceMemory> {
        let source = Source::new(source);
        let mut sources = lock(&self.sources);
        sources.get(&source).and_then(Weak::upgrade).unwrap_or_else(|| {
            let memory = MemoryCounter::child_of(&self.total);
            let entry = Arc::new(SourceMemory { memory, source, endpoint: Arc::clone(self) });
            sources.insert(source, Arc::downgrade(&entry));
            entry
        })
    }
}

impl Drop for SourceMemory {
    fn drop(&mut self) {
        let mut sources = lock(&self.endpoint.sources);
        // The source may have reconnected in the meantime.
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
        let ip = |text: &str| Some(text.parse().unwrap());
        let [one, same, other, app] =
            [ip("192.0.2.1"), ip("::ffff:192.0.2.1"), ip("192.0.2.2"), None].map(|source| endpoint.for_source(source));
        assert!(Arc::ptr_eq(&one, &same) && !Arc::ptr_eq(&one, &other) && !Arc::ptr_eq(&one, &app));

        drop((one, other, app));
        assert_eq!(lock(&endpoint.sources).len(), 1);

        drop(same);
        assert!(lock(&endpoint.sources).is_empty());
    }
}
