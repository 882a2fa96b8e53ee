//! Endpoints that the source requested but the supervisor did not apply.
//!
//! They are shown on the admin socket, because a file source cannot receive a status.

use std::collections::BTreeMap;
use std::sync::Mutex;

use nova_proto::admin::Problem;
use nova_proto::phase::{Phase, PhaseReason};

use crate::sync::lock;

/// Maximum stored rejections, as protection against a source that sends bogus pods.
const MAX_REJECTIONS: usize = 4096;

/// A rejected endpoint update. Any previous configuration of the pod stays in effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointRejection {
    /// The pod UID, as received.
    pub pod: String,
    /// The generation, as received.
    pub generation: u64,
    /// The phase reported to the source.
    pub phase: Phase,
    /// The reason code reported to the source.
    pub reason: PhaseReason,
    pub message: String,
}

/// The currently rejected endpoint updates.
#[derive(Default)]
pub struct EndpointRejections(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    by_pod: BTreeMap<String, EndpointRejection>,
    source_error: Option<Problem>,
}

impl EndpointRejections {
    /// Returns all rejections, ordered by pod UID.
    pub fn list(&self) -> Vec<EndpointRejection> {
        lock(&self.0).by_pod.values().cloned().collect()
    }

    /// Returns the error that prevents the source as a whole from being applied, if any.
    pub fn source_error(&self) -> Option<Problem> {
        lock(&self.0).source_error.clone()
    }

    /// Sets or clears the error for the source as a whole.
    pub(crate) fn set_source_error(&self, error: Option<Problem>) {
        lock(&self.0).source_error = error;
    }

    pub fn insert(&self, rejection: EndpointRejection) {
        let mut inner = lock(&self.0);
        if inner.by_pod.len() < MAX_REJECTIONS || inner.by_pod.contains_key(&rejection.pod) {
            inner.by_pod.insert(rejection.pod.clone(), rejection);
        }
    }

    /// Clears a pod's rejection, after its entry was replaced or removed.
    pub fn remove(&self, pod: &str) {
        lock(&self.0).by_pod.remove(pod);
    }

    pub fn clear(&self) {
        lock(&self.0).by_pod.clear();
    }
}
