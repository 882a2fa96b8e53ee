//! Charges for memory that outlives its connection.
//!
//! Buffers pass between connections. A response may wait for a slow client long after its upstream has closed, and a
//! request may wait in a shared HTTP/2 connection after its client has. Such memory stays charged to its source until
//! it is freed.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use nova_alloc::MemoryOwner;

use super::sources::SourceMemory;

/// The old remainders that one tick measures again. Until its turn, a remainder keeps its last charge.
const MAX_REVISITS_PER_TICK: usize = 1024;

thread_local! {
    static REMAINDERS: RefCell<Remainders> = RefCell::default();
}

#[derive(Default)]
struct Remainders {
    /// Those added since the last tick, most of which have been freed by the next.
    new: Vec<Remainder>,
    /// Least recently measured first.
    old: VecDeque<Remainder>,
}

/// The blocks of a closed account.
struct Remainder {
    owner: MemoryOwner,
    charged: usize,
    source: Arc<SourceMemory>,
}

/// Takes over the blocks of a closed account, for which `source` has been charged `charged` bytes so far.
pub(super) fn adopt(owner: MemoryOwner, charged: usize, source: Arc<SourceMemory>) {
    let Some(remainder) = (Remainder { owner, charged, source }).measure() else { return };

    // Fails only while the thread exits, which frees its memory anyway.
    let _ = REMAINDERS.try_with(|remainders| MemoryOwner::run_unowned(|| remainders.borrow_mut().new.push(remainder)));
}

/// Releases the charges for this thread's blocks that have been freed.
pub(super) fn tick() {
    REMAINDERS.with_borrow_mut(|Remainders { new, old }| {
        for _ in 0..old.len().min(MAX_REVISITS_PER_TICK) {
            let remainder = old.pop_front().and_then(Remainder::measure);
            old.extend(remainder);
        }

        old.extend(std::mem::take(new).into_iter().filter_map(Remainder::measure));
        old.shrink_to(2 * old.len());
    });
}

impl Remainder {
    /// Updates the charge, and returns `None` once all blocks are freed.
    fn measure(mut self) -> Option<Self> {
        let used = self.owner.bytes();
        if used != self.charged {
            self.source.memory.update(self.charged, used);
            self.charged = used;
        }

        (used > 0).then_some(self)
    }
}

impl Drop for Remainder {
    fn drop(&mut self) {
        self.source.memory.update(self.charged, 0);
    }
}
