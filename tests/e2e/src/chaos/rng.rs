//! A deterministic random number generator for reproducible fault schedules.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// A seeded generator. Each `stream` name yields an independent sequence.
pub(super) struct SeededRng {
    seed: u64,
    stream: &'static str,
    counter: u64,
}

impl SeededRng {
    pub(super) fn new(seed: u64, stream: &'static str) -> Self {
        Self { seed, stream, counter: 0 }
    }

    /// Returns a duration between `min` and `max` milliseconds, inclusive.
    pub(super) fn millis(&mut self, min: u64, max: u64) -> Duration {
        Duration::from_millis(min + self.below(max - min + 1))
    }

    /// Shuffles `items` in place (Fisher-Yates).
    pub(super) fn shuffle<T>(&mut self, items: &mut [T]) {
        for remaining in (2..=items.len()).rev() {
            let index = usize::try_from(self.below(remaining as u64)).unwrap_or_default();
            items.swap(remaining - 1, index);
        }
    }

    fn below(&mut self, limit: u64) -> u64 {
        // `DefaultHasher::new` uses fixed keys, so the sequence is stable for a given build.
        let mut hasher = DefaultHasher::new();
        (self.seed, self.stream, self.counter).hash(&mut hasher);
        self.counter += 1;
        hasher.finish() % limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_sequence_from_seed_and_stream() {
        let sample = |seed, stream| {
            let (mut rng, mut items) = (SeededRng::new(seed, stream), [1, 2, 3, 4, 5, 6, 7, 8]);
            rng.shuffle(&mut items);
            let pauses: Vec<Duration> = (0..8).map(|_| rng.millis(5, 5000)).collect();
            assert!(pauses.iter().all(|pause| (5..=5000).contains(&pause.as_millis())));
            (items, pauses)
        };
        assert_eq!(sample(7, "a"), sample(7, "a"));
        assert_ne!(sample(7, "a"), sample(8, "a"));
        assert_ne!(sample(7, "a"), sample(7, "b"));
        let mut items = sample(7, "a").0;
        items.sort_unstable();
        assert_eq!(items, [1, 2, 3, 4, 5, 6, 7, 8]);
    }
}
