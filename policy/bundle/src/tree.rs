//! Merges a bundle's data files into one tree and checks it against the manifest's roots.

use std::collections::BTreeMap;

use super::canonical::Json;
use super::{BundleError, Manifest};

/// Inserts the document from `<path>/data.json` at `path`.
pub(super) fn insert_document(
    root: &mut BTreeMap<String, Json>,
    path: &[&str],
    document: Json,
) -> Result<(), BundleError> {
    let mut wrapped = document;
    for segment in path.iter().rev() {
        wrapped = Json::Object(BTreeMap::from([((*segment).to_owned(), wrapped)]));
    }

    match wrapped {
        Json::Object(members) => merge(root, members, ""),
        Json::Text(_) => Err(BundleError::Json("data.json".to_owned(), "the document is not an object".to_owned())),
    }
}

fn merge(target: &mut BTreeMap<String, Json>, source: BTreeMap<String, Json>, prefix: &str) -> Result<(), BundleError> {
    for (name, mut value) in source {
        let Some(existing) = target.get_mut(&name) else {
            target.insert(name, value);
            continue;
        };

        let path = format!("{prefix}/{name}");
        match (existing.members(), value.members()) {
            (Some(old), Some(new)) => merge(old, std::mem::take(new), &path)?,
            _ => return Err(BundleError::DataConflict(path)),
        }
    }
    Ok(())
}

/// Rejects data outside the manifest's roots.
pub(super) fn check_roots(
    members: &mut BTreeMap<String, Json>,
    prefix: &str,
    manifest: &Manifest,
) -> Result<(), BundleError> {
    for (name, value) in members {
        let path = if prefix.is_empty() { name.clone() } else { format!("{prefix}/{name}") };
        if manifest.permits(&path) {
            continue;
        }

        match value.members() {
            Some(inner) if manifest.is_ancestor_of_root(&path) => check_roots(inner, &path, manifest)?,
            _ => return Err(BundleError::OutsideRoots(path)),
        }
    }
    Ok(())
}
