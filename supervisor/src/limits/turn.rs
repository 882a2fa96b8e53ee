//! Limits how long one stream of peer-sized units, such as body frames or TLS records, holds its thread.

use std::pin::pin;
use std::task::{Context, Poll};

/// The peer chooses the size of a unit, so bytes would not measure the work. The reads and writes of this many take less
/// than Tokio's budget, which leaves some for the opposite direction of the same task.
pub(crate) const MAX_UNITS_PER_TURN: u32 = 32;

/// Counts the units since their source was last pending.
#[derive(Default)]
pub(crate) struct Turn {
    units: u32,
}

impl Turn {
    pub(crate) fn has_room(&self) -> bool {
        self.units < MAX_UNITS_PER_TURN
    }

    /// Counts a unit, or lets other tasks run first if the turn is over.
    pub(crate) fn poll_unit(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_room() {
            self.units += 1;
            return Poll::Ready(());
        }

        // Unlike `wake_by_ref`, this makes Tokio poll for I/O first, so the tasks of other connections can wake.
        self.end();
        pin!(tokio::task::yield_now()).poll(cx)
    }

    /// Notes that the source is pending.
    pub(crate) fn end(&mut self) {
        self.units = 0;
    }
}
