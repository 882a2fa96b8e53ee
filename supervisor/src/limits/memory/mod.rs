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

pub use self::callers::Callers;
pub use self::connection::{
    Account, PATIENCE, charged_apart, charged_together, is_short, poll_turn, tick, uncharged, until_given_up,
};
pub use self::machine::{for_connections, give_back};

/// Bytes that all connections of the process, of an endpoint or of a caller hold.
#[derive(Debug)]
pub struct Memory {
    held: AtomicUsize,
    within: Within,
}

#[derive(Debug)]
enum Within {
    Limit(usize),
    Another(Arc<Memory>),
}

impl Memory {
    /// The count of the process, which may hold `limit` bytes.
    #[must_use]
    pub fn limited(limit: usize) -> Arc<Self> {
        Arc::new(Self { held: AtomicUsize::new(0), within: Within::Limit(limit) })
    }

    fn part_of(whole: &Arc<Self>) -> Self {
        Self { held: AtomicUsize::new(0), within: Within::Another(Arc::clone(whole)) }
    }

    /// Bytes held now.
    #[must_use]
    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Most bytes that the process may hold.
    #[must_use]
    pub fn limit(&self) -> usize {
        match &self.within {
            Within::Limit(limit) => *limit,
            Within::Another(whole) => whole.limit(),
        }
    }

    /// Most bytes that one connection counted here may hold now.
    fn left(&self) -> usize {
        let above = match &self.within {
            Within::Limit(limit) => *limit,
            Within::Another(whole) => whole.left(),
        };
        above.saturating_sub(self.held())
    }

    /// Changes what a connection counts for from `before` to `now` bytes, here and in every count above this one.
    fn change(&self, before: usize, now: usize) {
        self.held.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
        if let Within::Another(whole) = &self.within {
            whole.change(before, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets a connection grow for as long as it may, and says how far that was.
    fn greedy(caller: &Memory) -> usize {
        let mut held = 0;
        while held <= caller.left() {
            caller.change(held, held + 1);
            held += 1;
        }
        held
    }

    #[test]
    fn who_takes_all_it_can_leaves_room_for_others_of_its_endpoint_and_more_for_other_endpoints() {
        let process = Memory::limited(120_000);
        let [first, second] = [(); 2].map(|()| Arc::new(Memory::part_of(&process)));
        let [one, other] = [(); 2].map(|()| Memory::part_of(&first));
        assert!((30_000..30_010).contains(&greedy(&one)), "one connection has a quarter");
        while greedy(&one) > 10 {}
        assert!(one.held() <= 40_020, "{}: many of one caller have a third", one.held());
        assert!(greedy(&other) >= 9_000, "a connection of another caller");
        while greedy(&other) > 10 {}
        assert!(first.held() <= 60_000, "{}: an endpoint has half at most", first.held());
        assert!(greedy(&Memory::part_of(&second)) >= 15_000, "a caller of another endpoint");
        assert!(process.held() < process.limit());
    }

    #[test]
    fn what_is_given_back_is_given_back_everywhere() {
        let process = Memory::limited(1000);
        let endpoint = Arc::new(Memory::part_of(&process));
        let caller = Memory::part_of(&endpoint);
        caller.change(0, 500);
        assert_eq!((caller.left(), endpoint.left(), process.left()), (0, 0, 500));
        caller.change(500, 100);
        assert_eq!((caller.held(), endpoint.held(), process.held()), (100, 100, 100));
        assert_eq!(caller.left(), 700);
    }
}
