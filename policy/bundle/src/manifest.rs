//! Parsing and validation of a bundle's `.manifest`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::BundleError;

/// The supported fields of an OPA `.manifest`. Other fields are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// A free-form revision string, for display and logs.
    #[serde(default)]
    pub revision: String,
    /// The data paths that this bundle owns. Defaults to the entire tree.
    #[serde(default = "all_roots")]
    pub roots: Vec<String>,
    /// The Rego version. Must be 1 if present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rego_version: Option<i64>,
    /// Per-file Rego versions. Each must be 1.
    #[serde(default, skip_serializing)]
    pub file_rego_versions: std::collections::BTreeMap<String, i64>,
    /// The compiled Wasm modules and their entry points.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wasm: Vec<WasmModule>,
    /// Free-form metadata. nova-runtime uses `serial`, `expires` and `only`.
    #[serde(default)]
    pub metadata: Value,
}

/// A compiled Wasm module in a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WasmModule {
    /// The rule that the module evaluates, such as `nova/authz/decision`.
    pub entrypoint: String,
    /// The module's path within the bundle.
    pub module: String,
}

fn all_roots() -> Vec<String> {
    vec![String::new()]
}

impl Manifest {
    /// Parses and validates a manifest from its canonical JSON.
    pub(super) fn parse(canonical: &str) -> Result<Self, BundleError> {
        let manifest: Self =
            serde_json::from_str(canonical).map_err(|error| BundleError::Manifest(error.to_string()))?;
        let versions = manifest.rego_version.iter().chain(manifest.file_rego_versions.values());
        if let Some(other) = versions.copied().find(|version| *version != 1) {
            return Err(BundleError::RegoVersion(other));
        }

        manifest.check_roots()?;
        for member in ["serial", "expires"] {
            if manifest.metadata.get(member).is_some_and(|value| value.as_u64().is_none()) {
                return Err(BundleError::Manifest(format!("metadata.{member} is not a non-negative integer")));
            }
        }

        if manifest.metadata.get("only").is_some_and(|value| !value.is_string()) {
            return Err(BundleError::Manifest("metadata.only is not a string".to_owned()));
        }

        Ok(manifest)
    }

    fn check_roots(&self) -> Result<(), BundleError> {
        for (index, root) in self.roots.iter().enumerate() {
            let overlapping = self.roots[..index].iter().find(|other| covers(root, other) || covers(other, root));
            if let Some(other) = overlapping {
                return Err(BundleError::Manifest(format!("roots {root:?} and {other:?} overlap")));
            }
        }
        Ok(())
    }

    /// Returns `true` if the data path (such as `a/b`) is within one of the roots.
    pub fn permits(&self, path: &str) -> bool {
        self.roots.iter().any(|root| covers(root, path))
    }

    /// Returns `true` if `path` is an ancestor of a root, so an object there may be only an intermediate node.
    pub(super) fn is_ancestor_of_root(&self, path: &str) -> bool {
        self.roots.iter().any(|root| covers(path, root))
    }

    /// Returns the bundle's monotonically increasing serial.
    pub fn serial(&self) -> Option<u64> {
        self.metadata.get("serial").and_then(Value::as_u64)
    }

    /// Returns the bundle's expiry time, in Unix seconds.
    pub fn expires(&self) -> Option<u64> {
        self.metadata.get("expires").and_then(Value::as_u64)
    }

    /// Returns the workload whose dedicated supervisor this bundle is for, or `None` if any supervisor of the node may
    /// load it.
    pub fn only(&self) -> Option<&str> {
        self.metadata.get("only").and_then(Value::as_str)
    }

    /// Returns the base64 SHA-256 digest of the policy in the release of nova that built the bundle.
    pub fn nova_rego(&self) -> Option<&str> {
        self.metadata.get("nova_rego").and_then(Value::as_str)
    }
}

/// Returns `true` if `path` is `root` or a descendant of it, comparing whole segments.
fn covers(root: &str, path: &str) -> bool {
    let root = root.trim_matches('/');
    let path = path.trim_matches('/');
    root.is_empty() || path == root || path.strip_prefix(root).is_some_and(|rest| rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_manifests() {
        for (bad, reason) in [
            (r#"{"roots":["a","a/b"]}"#, "bad_manifest"),
            (r#"{"roots":["","a"]}"#, "bad_manifest"),
            (r#"{"roots":["a","a"]}"#, "bad_manifest"),
            (r#"{"roots":"a"}"#, "bad_manifest"),
            (r#"{"rego_version":0}"#, "rego_version"),
            (r#"{"rego_version":1,"file_rego_versions":{"/a.rego":0}}"#, "rego_version"),
            (r#"{"metadata":{"serial":-1}}"#, "bad_manifest"),
            (r#"{"metadata":{"serial":"9"}}"#, "bad_manifest"),
            (r#"{"metadata":{"expires":1.5}}"#, "bad_manifest"),
            (r#"{"metadata":{"only":["a"]}}"#, "bad_manifest"),
        ] {
            assert_eq!(Manifest::parse(bad).map_err(|error| error.reason()), Err(reason), "{bad}");
        }

        let manifest = Manifest::parse(r#"{"roots":["nova"],"metadata":{"serial":7}}"#).unwrap();
        assert!(manifest.permits("nova/authz") && !manifest.permits("novax") && !manifest.permits(""));
        assert_eq!(manifest.serial(), Some(7));
    }
}
