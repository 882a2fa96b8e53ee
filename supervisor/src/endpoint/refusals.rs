//! Endpoints that a source asked for and did not get. Operators can see them, since a file cannot be told.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Most rows that are kept: a source with more of them invents pods.
const MAX_ROWS: usize = 4096;

/// A row that was refused. What was served of the pod before stays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Pod uid as sent.
    pub pod: String,
    /// Generation as sent.
    pub generation: u64,
    /// Phase that the source was told.
    pub phase: &'static str,
    /// Reason that the source was told.
    pub reason: &'static str,
    /// For people.
    pub message: String,
}

impl Refusal {
    /// Phase of a row that is refused for good; others wait for something.
    pub const REJECTED: &str = "REJECTED";
}

/// All rows that are refused now.
#[derive(Default)]
pub struct Refusals(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    rows: BTreeMap<String, Refusal>,
    source: Option<String>,
}

impl Refusals {
    /// Every refused row, by pod.
    #[must_use]
    pub fn rows(&self) -> Vec<Refusal> {
        self.lock().rows.values().cloned().collect()
    }

    /// Why the source as a whole is not followed.
    #[must_use]
    pub fn of_source(&self) -> Option<String> {
        self.lock().source.clone()
    }

    /// Notes why the source as a whole is not followed; `None`: it is followed.
    pub fn note_source(&self, problem: Option<String>) {
        self.lock().source = problem;
    }

    /// Notes a refused row.
    pub fn insert(&self, refusal: Refusal) {
        let mut inner = self.lock();
        if inner.rows.len() < MAX_ROWS || inner.rows.contains_key(&refusal.pod) {
            inner.rows.insert(refusal.pod.clone(), refusal);
        }
    }

    /// Forgets the refused row of a pod, which has another row now, or none.
    pub fn remove(&self, pod: &str) {
        self.lock().rows.remove(pod);
    }

    /// Forgets all refused rows: every pod has another row now, or none.
    pub fn clear(&self) {
        self.lock().rows.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Every critical section is one change: a panic elsewhere leaves it whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
