//! Who holds memory of an endpoint: each source of callers, and the guest's own app.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::Memory;
use crate::limits::fair_queue::Source;

/// Least number of bytes that a connection counts for, and by which its count changes: what one request needs and gives
/// back then touches no count that threads share. A connection may always hold this much.
pub(super) const PIECE: usize = 16 * 1024;

/// The callers of one endpoint. The lock is the endpoint's own, and taken when a connection begins and when a caller's last one ends.
#[derive(Debug)]
pub struct Callers {
    all: Arc<Memory>,
    now: Mutex<HashMap<Source, Weak<Caller>>>,
}

/// One caller, for as long as it has connections.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) memory: Memory,
    source: Source,
    callers: Arc<Callers>,
}

impl Callers {
    /// The callers of a new endpoint, which has none yet.
    #[must_use]
    pub fn of_part(process: &Arc<Memory>) -> Arc<Self> {
        Arc::new(Self { all: Arc::new(Memory::part_of(process)), now: Mutex::default() })
    }

    /// Bytes that all callers of the endpoint hold together.
    #[must_use]
    pub fn held(&self) -> usize {
        self.all.held()
    }

    /// Whether `source` may have one more connection: it has none yet, or there is room for the least that one may always hold.
    #[must_use]
    pub fn has_room(&self, source: Source) -> bool {
        let caller = self.lock().get(&source).and_then(Weak::upgrade);
        caller.is_none_or(|caller| caller.memory.left() >= PIECE)
    }

    /// The caller at `source`, or the guest's app.
    pub(super) fn at(self: &Arc<Self>, source: Option<IpAddr>) -> Arc<Caller> {
        let source = source.map_or(Source::GUEST, Source::from);
        let mut now = self.lock();
        now.get(&source).and_then(Weak::upgrade).unwrap_or_else(|| {
            let caller = Arc::new(Caller { memory: Memory::part_of(&self.all), source, callers: Arc::clone(self) });
            now.insert(source, Arc::downgrade(&caller));
            caller
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Source, Weak<Caller>>> {
        // Every critical section leaves the map whole.
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        let mut now = self.callers.lock();
        // The caller may have come back meanwhile.
        if now.get(&self.source).is_some_and(|caller| caller.strong_count() == 0) {
            now.remove(&self.source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_of_one_source_count_together_and_nobody_is_remembered_who_has_none() {
        let callers = Callers::of_part(&Memory::limited(1 << 30));
        let at = |text: &str| Some(text.parse().expect("an address"));
        let [one, same, other, app] =
            [at("192.0.2.1"), at("::ffff:192.0.2.1"), at("192.0.2.2"), None].map(|source| callers.at(source));
        assert!(Arc::ptr_eq(&one, &same) && !Arc::ptr_eq(&one, &other) && !Arc::ptr_eq(&one, &app));
        drop((one, other, app));
        assert_eq!(callers.lock().len(), 1);
        drop(same);
        assert!(callers.lock().is_empty());
    }
}
