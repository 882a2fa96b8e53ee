//! What every object of Kubernetes says of itself.

use std::collections::BTreeMap;

use serde::Deserialize;

/// The metadata of an object, as far as it is read here.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// Its name.
    pub name: String,
    /// Its namespace.
    pub namespace: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its annotations.
    pub annotations: BTreeMap<String, String>,
    /// Which version of the object, or of the whole list, this is. Only the API server can read it.
    pub resource_version: String,
    /// Since when it is being deleted.
    pub deletion_timestamp: Option<String>,
}

impl Metadata {
    /// Whether it is being deleted. Whoever cleans up after it changes it once more, and must be able to.
    #[must_use]
    pub fn is_deleting(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}
