//! Counts the bytes that connections hold, and makes those wait that hold too much.
//!
//! What is allocated while a connection's task runs counts as held by that connection (`sys::Owner`): heads, bodies,
//! queues, what libraries keep of them. It also counts for the caller, the endpoint and the process:
//!
//! ```text
//! connection --> caller (an address, or the guest's app) --> endpoint --> process
//! ```
//! A connection is short when these four counts add up to more than the process may hold. So the one that holds most
//! waits first, and one that holds little does not notice: nobody can take the last part. One caller can have a third
//! of the whole, one endpoint half. Switches share their buffers among ports in this way ("dynamic thresholds").
//!
//! Nothing more is read for a connection that is short: what its peers send waits in the kernel. New HTTP/2 streams are
//! refused, so that a client tries them again. After [`PATIENCE`] the connection is closed.
//!
//! A connection that holds next to nothing is never short. So a caller whose connections have used up what it may hold
//! gets no further one: that waits before it is served ([`Callers::has_room`]).

mod callers;
mod connection;
mod machine;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use self::callers::EndpointMemory;
pub use self::connection::{
    MemoryAccount, OVER_BUDGET_TIMEOUT, with_new_account, with_current_account, is_over_budget, poll_budget, tick, uncharged, until_over_budget_timeout,
};
pub use self::machine::{connection_memory_limit, trim_periodically};

/// Bytes that all connections of the process, of an endpoint or of a caller hold.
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
    /// The count of the process, which may hold `limit` bytes.
    #[must_use]
    pub fn with_limit(limit: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), scope: Scope::Root(limit) })
    }

    fn child_of(parent: &Arc<Self>) -> Self {
        Self { used: AtomicUsize::new(0), scope: Scope::Child(Arc::clone(parent)) }
    }

    /// Bytes held now.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Most bytes that the process may hold.
    #[must_use]
    pub fn limit(&self) -> usize {
        match &self.scope {
            Scope::Root(limit) => *limit,
            Scope::Child(parent) => parent.limit(),
        }
    }

    /// Most bytes that one connection counted here may hold now.
    fn available(&self) -> usize {
        let parent_available = match &self.scope {
            Scope::Root(limit) => *limit,
            Scope::Child(parent) => parent.available(),
        };
        parent_available.saturating_sub(self.used())
    }

    /// Changes what a connection counts for from `before` to `now` bytes, here and in every count above this one.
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

    /// Lets a connection grow for as long as it may, and says how far that was.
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
        assert!((30_000..30_010).contains(&grow_to_limit(&one)), "one connection has a quarter");
        while grow_to_limit(&one) > 10 {}
        assert!(one.used() <= 40_020, "{}: many of one caller have a third", one.used());
        assert!(grow_to_limit(&other) >= 9_000, "a connection of another caller");
        while grow_to_limit(&other) > 10 {}
        assert!(first.used() <= 60_000, "{}: an endpoint has half at most", first.used());
        assert!(grow_to_limit(&MemoryCounter::child_of(&second)) >= 15_000, "a caller of another endpoint");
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
