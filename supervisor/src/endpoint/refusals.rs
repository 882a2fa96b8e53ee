//! Endpoints that a source asked for and did not get. Operators can see them, since a file cannot be told.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Most rows that are kept: a source with more of them invents pods.
const MAX_REJECTIONS: usize = 4096;

/// A row that was refused. What was served of the pod before stays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointRejection {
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

impl EndpointRejection {
    /// Phase of a row that is refused for good; others wait for something.
    pub const REJECTED: &str = "REJECTED";
}

/// All rows that are refused now.
#[derive(Default)]
pub struct EndpointRejections(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    by_pod: BTreeMap<String, EndpointRejection>,
    source_error: Option<String>,
}

impl EndpointRejections {
    /// Every refused row, by pod.
    #[must_use]
    pub fn list(&self) -> Vec<EndpointRejection> {
        self.lock().by_pod.values().cloned().collect()
    }

    /// Why the source as a whole is not followed.
    #[must_use]
    pub fn source_error(&self) -> Option<String> {
        self.lock().source_error.clone()
    }

    /// Notes why the source as a whole is not followed; `None`: it is followed.
    pub fn set_source_error(&self, error: Option<String>) {
        self.lock().source_error = error;
    }

    /// Notes a refused row.
    pub fn insert(&self, rejection: EndpointRejection) {
        let mut inner = self.lock();
        if inner.by_pod.len() < MAX_REJECTIONS || inner.by_pod.contains_key(&rejection.pod) {
            inner.by_pod.insert(rejection.pod.clone(), rejection);
        }
    }

    /// Forgets the refused row of a pod, which has another row now, or none.
    pub fn remove(&self, pod: &str) {
        self.lock().by_pod.remove(pod);
    }

    /// Forgets all refused rows: every pod has another row now, or none.
    pub fn clear(&self) {
        self.lock().by_pod.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Every critical section is one change: a panic elsewhere leaves it whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
