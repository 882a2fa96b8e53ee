//! Latency histograms with fixed buckets.

use std::ops::AddAssign;
use std::time::Duration;

const BUCKET_COUNT: usize = 12;

/// The inclusive upper bounds of a histogram's buckets, in microseconds and in ascending order.
pub struct Buckets(pub [u64; BUCKET_COUNT]);

/// A histogram of durations. It does not store its [`Buckets`], so every call must pass the same ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct Histogram {
    /// The last element counts the durations above the highest bound.
    counts: [u64; BUCKET_COUNT + 1],
    pub(super) sum: Duration,
}

impl Histogram {
    /// Adds one observation.
    pub fn observe(&mut self, buckets: &Buckets, duration: Duration) {
        self.counts[buckets.0.partition_point(|bound| Duration::from_micros(*bound) < duration)] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the bound, in seconds, and the non-cumulative count of each finite bucket.
    pub(super) fn finite_buckets(&self, buckets: &Buckets) -> Vec<(f64, u64)> {
        buckets.0.iter().map(|bound| *bound as f64 / 1e6).zip(self.counts).collect()
    }
}

impl AddAssign<&Self> for Histogram {
    fn add_assign(&mut self, other: &Self) {
        for (count, added) in self.counts.iter_mut().zip(other.counts) {
            *count += added;
        }

        self.sum = self.sum.saturating_add(other.sum);
    }
}
