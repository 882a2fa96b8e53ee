//! Profile revocation, from the hashes listed in the node's policy bundle.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nova_bundle::{MAX_COMPRESSED, VerifyKeys, VerifyOptions};
use nova_daemon::file_watch::{self, Fingerprint};
use serde_json::Value;

use super::ApprovedProfile;
use super::error::RevocationError;
use super::serials::SerialStore;

/// The hashes of revoked profiles.
///
/// The set only grows while the process runs, and older bundles are rejected after a restart.
pub(super) struct RevocationList {
    bundle: Option<PathBuf>,
    node: String,
    loaded_version: Option<Fingerprint>,
    hashes: BTreeSet<String>,
}

impl RevocationList {
    pub(super) fn new(bundle: Option<PathBuf>, node: &str) -> Self {
        Self { bundle, node: node.to_owned(), loaded_version: None, hashes: BTreeSet::new() }
    }

    /// Returns whether a bundle is configured but has not been loaded yet.
    pub(super) fn is_unknown(&self) -> bool {
        self.bundle.is_some() && self.loaded_version.is_none()
    }

    /// Returns whether the profile, or any ancestor whose approvals it inherits, is revoked.
    pub(super) fn contains(&self, approved: &ApprovedProfile) -> bool {
        self.hashes.contains(&*approved.sha256) || approved.ancestors.iter().any(|hash| self.hashes.contains(hash))
    }

    /// Reloads the bundle if it has changed.
    pub(super) fn refresh(&mut self, keys: &VerifyKeys, serials: &mut SerialStore) -> Result<(), RevocationError> {
        let Some(configured) = self.bundle.clone() else { return Ok(()) };
        let path = if configured.is_dir() { newest_bundle(&configured)? } else { configured };

        let version = file_watch::fingerprint(&path);
        if version.is_none() || version != self.loaded_version {
            let (serial, hashes) = read_revocations(&path, keys, &self.node)?;
            // An older bundle's revocations still apply, but it does not count as a complete list.
            self.hashes.extend(hashes);
            serials.observe_bundle(serial).map_err(|highest| RevocationError::Rollback { path, serial, highest })?;
            self.loaded_version = version;
        }
        Ok(())
    }
}

/// Returns the newest bundle in the network supervisor's `[policy] store`, which has one file per serial.
fn newest_bundle(store: &Path) -> Result<PathBuf, RevocationError> {
    let entries = std::fs::read_dir(store).map_err(|error| RevocationError::List(store.to_owned(), error))?;
    let paths = entries.flatten().map(|entry| entry.path());
    let newest = paths.filter_map(|path| Some((parse_serial(&path)?, path))).max();
    newest.map(|(_, path)| path).ok_or_else(|| RevocationError::NoBundle(store.to_owned()))
}

fn parse_serial(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("bundle-")?.strip_suffix(".tar.gz")?.parse().ok()
}

fn read_revocations(path: &Path, keys: &VerifyKeys, node: &str) -> Result<(u64, Vec<String>), RevocationError> {
    let bytes = file_watch::read(path, MAX_COMPRESSED as u64)?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();

    // Revocations remain valid after the bundle expires.
    let options = VerifyOptions { keys, key_id: None, scope: node, now, stale_grace: u64::MAX, newer_than: None };
    // Only the data is used here, so the Rego modules are not parsed.
    let bundle = nova_bundle::verify_with(&bytes, &options, |_, _| Ok(()))
        .map_err(|error| RevocationError::Bundle(path.to_owned(), error))?;
    let data: Value =
        serde_json::from_str(&bundle.data_json()).map_err(|error| RevocationError::Data(path.to_owned(), error))?;
    let revoked = data["nova"]["revoked_profiles"].as_array();
    let hashes = revoked.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    Ok((bundle.manifest().serial().unwrap_or(0), hashes))
}
