//! Memory accounting and backpressure for connections.
//!
//! Allocations made while a connection's task runs are charged to that connection by the accounting allocator. This
//! covers headers, bodies, queues and library buffers. Usage is aggregated up a hierarchy:
//!
//! ```text
//! connection --> source (an address, or the guest's app) --> endpoint --> process
//! ```
//!
//! A connection is over budget when these four counts add up to more than the process limit. The largest consumer is
//! therefore throttled first, small ones are unaffected, and some headroom always remains. One source can use at most a
//! third of the limit, and one endpoint half. Network switches share buffers among ports the same way ("dynamic
//! thresholds").
//!
//! Reads are paused on a connection that is over budget, leaving incoming data in the kernel. New HTTP/2 streams are
//! refused so that the client retries them. After `OVER_BUDGET_TIMEOUT` the connection is closed.
//!
//! A charge lasts until its memory is freed, even if its connection closes first.
//!
//! A connection that holds very little is never over budget, so a source that has exhausted its limit is instead held
//! back at admission ([`EndpointMemory::has_capacity`]).

mod connection;
mod host;
mod remainder;
mod sources;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) use self::connection::{
    MemoryAccount, RESET_STREAM_TIMEOUT, is_over_budget, is_scarce, poll_budget, tick, uncharged,
    until_over_budget_timeout, with_current_account, with_new_account,
};
pub(crate) use self::host::{connection_memory_limit, trim_periodically};
pub(crate) use self::sources::EndpointMemory;

/// Connection memory usage at one level of the hierarchy: the process, an endpoint or a source.
#[derive(Debug)]
pub struct MemoryCounter {
    used: AtomicUsize,
    scope: Scope,
}

#[derive(Debug)]
enum Scope {
    Root(usize),
    Child(Arc<MemoryCounter>),
}

impl MemoryCounter {
    /// Creates the process-level counter, with a limit of `limit` bytes.
    pub(crate) fn with_limit(limit: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), scope: Scope::Root(limit) })
    }

    fn child_of(parent: &Arc<Self>) -> Self {
        Self { used: AtomicUsize::new(0), scope: Scope::Child(Arc::clone(parent)) }
    }

    /// Returns the current usage in bytes.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns the process-wide limit in bytes.
    pub fn limit(&self) -> usize {
        match &self.scope {
            Scope::Root(limit) => *limit,
            Scope::Child(parent) => parent.limit(),
        }
    }

    /// Returns the most bytes that one connection under this counter may currently hold.
    fn available(&self) -> usize {
        let parent_available = match &self.scope {
            Scope::Root(limit) => *limit,
            Scope::Child(parent) => parent.available(),
        };
        parent_available.saturating_sub(self.used())
    }

    fn is_scarce(&self) -> bool {
        self.available() < self.limit() / 4
    }

    /// Changes a connection's charge from `old` to `new` bytes, in this counter and all its ancestors.
    fn update(&self, old: usize, new: usize) {
        self.used.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
        if let Scope::Child(parent) = &self.scope {
            parent.update(old, new);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Grows one connection until it is over budget and returns its size.
    fn grow_to_limit(source: &MemoryCounter) -> usize {
        let mut used = 0;
        while used <= source.available() {
            source.update(used, used + 1);
            used += 1;
        }
        used
    }

    #[test]
    fn leaves_headroom_at_every_level() {
        let process = MemoryCounter::with_limit(120_000);
        let [first, second] = [(); 2].map(|()| Arc::new(MemoryCounter::child_of(&process)));
        let [one, other] = [(); 2].map(|()| MemoryCounter::child_of(&first));
        assert!((30_000..30_010).contains(&grow_to_limit(&one)), "one connection should get a quarter");

        while grow_to_limit(&one) > 10 {}
        assert!(one.used() <= 40_020, "{}: one source should get at most a third", one.used());
        assert!(grow_to_limit(&other) >= 9_000, "another source should still have headroom");

        while grow_to_limit(&other) > 10 {}
        assert!(first.used() <= 60_000, "{}: one endpoint should get at most half", first.used());

        let elsewhere = MemoryCounter::child_of(&second);
        assert!(grow_to_limit(&elsewhere) >= 15_000, "another endpoint should still have headroom");
        assert!(process.used() < process.limit());
    }

    #[test]
    fn propagates_release_to_ancestors() {
        let process = MemoryCounter::with_limit(1000);
        let endpoint = Arc::new(MemoryCounter::child_of(&process));
        let source = MemoryCounter::child_of(&endpoint);
        source.update(0, 500);
        assert_eq!((source.available(), endpoint.available(), process.available()), (0, 0, 500));

        source.update(500, 100);
        assert_eq!((source.used(), endpoint.used(), process.used()), (100, 100, 100));
        assert_eq!(source.available(), 700);
    }
}
