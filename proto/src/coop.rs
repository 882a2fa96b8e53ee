//! Charges work to Tokio's cooperative budget, which ends a task's turn after 128 units.
//!
//! A read costs one unit whatever it returns, but a peer chooses how many frames or records it contains.

use std::task::{Context, Poll, Waker};

use tokio::task::coop::{has_budget_remaining, poll_proceed};

/// Spends up to `units` of the current task's budget. If none is left, the task's next read yields.
pub fn spend(units: usize) {
    // The waker is used only if the budget has run out.
    let mut cx = Context::from_waker(Waker::noop());

    for _ in (0..units).take_while(|_| has_budget_remaining()) {
        if let Poll::Ready(unit) = poll_proceed(&mut cx) {
            unit.made_progress();
        }
    }
}
