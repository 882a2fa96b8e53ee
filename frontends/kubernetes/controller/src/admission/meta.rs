//! Kubernetes object metadata.

use std::collections::BTreeMap;

use serde::Deserialize;

/// The fields of `ObjectMeta` that the webhook uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// Object name, unique within its namespace.
    pub name: String,
    /// Namespace, or empty if not set.
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// Set once deletion has been requested.
    pub deletion_timestamp: Option<String>,
}

impl Metadata {
    /// Returns whether the object is being deleted. Controllers must still be able to update it to remove finalizers.
    pub(crate) fn is_deleting(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}
