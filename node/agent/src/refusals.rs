//! How often the log tells of refused calls.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Time between two lines: a supervisor that somebody has taken over may ask without end, and must not fill the disk.
const PAUSE: Duration = Duration::from_secs(10);

/// Longest part of what was asked for in a line, in characters: it may be megabytes.
const LONGEST: usize = 200;

/// The refused calls of one service.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<Option<Instant>>);

impl Refusals {
    /// Whether the log tells of one that is refused now.
    pub(crate) fn is_told(&self) -> bool {
        let (mut last, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        let is_told = last.is_none_or(|last| now.duration_since(last) >= PAUSE);
        if is_told {
            *last = Some(now);
        }
        is_told
    }
}

/// The beginning of what was asked for.
pub(crate) fn start_of(asked: &str) -> String {
    asked.chars().take(LONGEST).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_refusal_is_told_and_not_each_that_follows() {
        let refusals = Refusals::default();
        assert!(refusals.is_told());
        let again = (0..1000).filter(|_| refusals.is_told()).count();
        assert!(again < 10, "{again} of them were told");
        *refusals.0.lock().expect("no panic") = Instant::now().checked_sub(PAUSE);
        assert!(refusals.is_told(), "after a pause");
    }
}
