//! Numbers that follow from a seed.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// One row of numbers. Rows with other names have other numbers.
pub(super) struct Dice {
    seed: u64,
    row: &'static str,
    rolled: u64,
}

impl Dice {
    pub(super) fn new(seed: u64, row: &'static str) -> Self {
        Self { seed, row, rolled: 0 }
    }

    /// A number of milliseconds, from `least` to `most`.
    pub(super) fn millis(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(least + self.below(most - least + 1))
    }

    /// Puts `cards` into another order.
    pub(super) fn shuffle<T>(&mut self, cards: &mut [T]) {
        for left in (2..=cards.len()).rev() {
            let chosen = usize::try_from(self.below(left as u64)).unwrap_or_default();
            cards.swap(left - 1, chosen);
        }
    }

    fn below(&mut self, limit: u64) -> u64 {
        // The same for each run of a build, since this hasher has no key of its own.
        let mut hasher = DefaultHasher::new();
        (self.seed, self.row, self.rolled).hash(&mut hasher);
        self.rolled += 1;
        hasher.finish() % limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_numbers_again_and_another_one_others() {
        let roll = |seed, row| {
            let (mut dice, mut cards) = (Dice::new(seed, row), [1, 2, 3, 4, 5, 6, 7, 8]);
            dice.shuffle(&mut cards);
            let pauses: Vec<Duration> = (0..8).map(|_| dice.millis(5, 5000)).collect();
            assert!(pauses.iter().all(|pause| (5..=5000).contains(&pause.as_millis())));
            (cards, pauses)
        };
        assert_eq!(roll(7, "a"), roll(7, "a"));
        assert_ne!(roll(7, "a"), roll(8, "a"));
        assert_ne!(roll(7, "a"), roll(7, "b"));
        let mut cards = roll(7, "a").0;
        cards.sort_unstable();
        assert_eq!(cards, [1, 2, 3, 4, 5, 6, 7, 8]);
    }
}
