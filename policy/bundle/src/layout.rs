//! The file names of a bundle and their meaning, shared by signing, verification and inspection.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::BundleError;
use super::canonical::Json;

pub(super) const SIGNATURES: &str = ".signatures.json";
pub(super) const MANIFEST: &str = ".manifest";

/// An entry in the signed file list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SignedFile {
    pub(super) name: String,
    pub(super) hash: String,
    #[serde(default)]
    pub(super) algorithm: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SignaturesFile {
    signatures: Vec<String>,
    #[serde(default)]
    plugin: String,
}

/// Rejects file names that would make OPA treat the bundle as anything other than a snapshot with one signature file.
pub(super) fn check_names(files: &BTreeMap<String, Vec<u8>>) -> Result<(), BundleError> {
    for name in files.keys() {
        let base = base_name(name);
        if base == "patch.json" {
            return Err(BundleError::Delta(name.clone()));
        }
        if base.ends_with("signatures.json") && name != SIGNATURES {
            return Err(BundleError::SignaturesFile(format!("{name:?} looks like a second signature file")));
        }
        if base == MANIFEST && name != MANIFEST {
            return Err(BundleError::Manifest(format!("{name:?} looks like a second manifest")));
        }
        if base == "data.yaml" || base == "data.yml" {
            return Err(BundleError::UnsupportedFile(name.clone()));
        }
    }
    Ok(())
}

/// Removes the signature file from `files` and returns its single token.
pub(super) fn take_token(files: &mut BTreeMap<String, Vec<u8>>) -> Result<String, BundleError> {
    let content = files.remove(SIGNATURES).ok_or(BundleError::Unsigned)?;
    let invalid = |message: String| BundleError::SignaturesFile(message);
    let json = Json::parse(&content).map_err(|error| invalid(error.to_string()))?;
    let file: SignaturesFile =
        serde_json::from_str(&json.to_canonical()).map_err(|error| invalid(error.to_string()))?;

    // `opa sign` writes "_default" for its built-in verifier.
    if !matches!(file.plugin.as_str(), "" | "_default") {
        return Err(invalid("signature plugins are not supported".to_owned()));
    }

    match <[String; 1]>::try_from(file.signatures) {
        Ok([token]) => Ok(token),
        Err(signatures) => Err(invalid(format!("expected exactly one signature, found {}", signatures.len()))),
    }
}

/// Returns `true` for files that OPA parses before hashing. OPA also does this for YAML data, which we reject.
pub(super) fn is_structured(name: &str) -> bool {
    matches!(base_name(name), "data.json" | ".manifest")
}

fn base_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}
