//! The immutable inputs of a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::settings::Settings;
use crate::cluster::Cluster;
use crate::credentials::Credentials;
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::pods::Workloads;
use crate::policies::Reviewed;

/// The cluster and the latest results of all namespaces when a job started. Cloning it is cheap.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) settings: Arc<Settings>,
    pub(super) keys: Arc<Keys>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) workloads: Arc<Workloads>,
    /// The rules that the nodes of each namespace have received.
    pub(super) reviews: Arc<BTreeMap<String, Arc<Reviewed>>>,
}

impl Context {
    /// Returns whether both contexts have the same results of `namespace`.
    pub(super) fn agrees_on(&self, other: &Self, namespace: &str) -> bool {
        is_same(self.workloads.get(namespace), other.workloads.get(namespace))
            && is_same(self.reviews.get(namespace), other.reviews.get(namespace))
    }

    /// Removes the results of a namespace that no longer exists.
    pub(super) fn forget(&mut self, namespace: &str) {
        Arc::make_mut(&mut self.workloads).remove(namespace);
        Arc::make_mut(&mut self.reviews).remove(namespace);
    }
}

/// Sets the result of a namespace, and returns whether it is new. Running jobs keep the previous map.
pub(super) fn set_result<T>(results: &mut Arc<BTreeMap<String, Arc<T>>>, namespace: &str, result: &Arc<T>) -> bool {
    if is_same(results.get(namespace), Some(result)) {
        return false;
    }

    Arc::make_mut(results).insert(namespace.to_owned(), Arc::clone(result));
    true
}

pub(super) fn is_same<T>(left: Option<&Arc<T>>, right: Option<&Arc<T>>) -> bool {
    left.map(Arc::as_ptr) == right.map(Arc::as_ptr)
}
