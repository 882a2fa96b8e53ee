//! Accounting for the records that wait in memory for a slow or full disk.
//!
//! The log never drops a record to bound that memory. Instead, each producer has a share of the backlog, and must stop
//! causing records while its share is full. A share is full once it is larger than the room that is left, so the largest
//! producer stops first, and the others are unaffected.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size that the backlog approaches as more producers fill their shares, in bytes. One alone may use half of it.
pub(super) const MAX_BACKLOG: usize = 64 * 1024 * 1024;
/// A share up to this size is never full, in bytes.
const MIN_SHARE: usize = 1024 * 1024;

/// The size of one producer's submitted records that are not in the file yet. Clones refer to the same share.
#[derive(Clone, Default)]
pub struct BacklogShare(Arc<AtomicUsize>);

impl BacklogShare {
    /// Returns the size in bytes.
    pub fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns whether this share is full, as a part of `total`.
    pub(super) fn is_full(&self, total: &Self) -> bool {
        let own = self.bytes();
        own > MIN_SHARE && own + total.bytes() > MAX_BACKLOG
    }
}

/// The bytes that each producer has added to a batch of records.
#[derive(Default)]
pub(super) struct Tally(Vec<(BacklogShare, usize)>);

impl Tally {
    pub(super) fn add(&mut self, share: &BacklogShare, bytes: usize) {
        match self.0.iter_mut().find(|(known, _)| Arc::ptr_eq(&known.0, &share.0)) {
            Some((_, known_bytes)) => *known_bytes += bytes,
            None => self.0.push((share.clone(), bytes)),
        }
    }

    /// Adds the bytes to their shares.
    pub(super) fn charge(self) -> Charge {
        for (share, bytes) in &self.0 {
            share.0.fetch_add(*bytes, Ordering::Relaxed);
        }

        Charge(self)
    }
}

/// Counts a batch towards the backlog until dropped.
pub(super) struct Charge(Tally);

impl Drop for Charge {
    fn drop(&mut self) {
        for (share, bytes) in &self.0.0 {
            share.0.fetch_sub(*bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH_LEN: usize = 64 * 1024;

    /// Submits batches for a new share until it is full.
    fn fill(total: &BacklogShare, charges: &mut Vec<Charge>) -> BacklogShare {
        let share = BacklogShare::default();
        while !share.is_full(total) {
            let mut tally = Tally::default();
            tally.add(&share, BATCH_LEN);
            tally.add(total, BATCH_LEN);
            charges.push(tally.charge());
        }

        share
    }

    #[test]
    fn bounds_backlog_and_leaves_room() {
        let total = BacklogShare::default();
        let mut charges = Vec::new();
        let shares: Vec<_> = (0..20).map(|_| fill(&total, &mut charges)).collect();

        assert_eq!(shares[0].bytes(), MAX_BACKLOG / 2 + BATCH_LEN);
        assert_eq!(shares[19].bytes(), MIN_SHARE + BATCH_LEN);
        assert!(total.bytes() <= MAX_BACKLOG + shares.len() * MIN_SHARE);

        drop(charges);
        assert_eq!((total.bytes(), shares[0].bytes()), (0, 0));
    }
}
