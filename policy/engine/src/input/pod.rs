//! Clients that the node agent identifies by their address.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The namespace and labels of a pod outside nova, or those that a selector requires.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OrdinaryPod {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
}

impl OrdinaryPod {
    /// Returns whether `pod` is in this namespace and has all of these labels.
    pub fn selects(&self, pod: &Self) -> bool {
        self.namespace == pod.namespace && self.labels.iter().all(|(name, value)| pod.labels.get(name) == Some(value))
    }
}

impl fmt::Display for OrdinaryPod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels: Vec<_> = self.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        write!(f, "{}{{{}}}", self.namespace, labels.join(","))
    }
}

/// Returns the workload of a subject of the form `tenant/name@UID`, or a workload unchanged.
pub(crate) fn without_pod(subject: &str) -> &str {
    subject.split_once('@').map_or(subject, |(workload, _)| workload)
}
