//! Profiles that do not count any more: the node's policy bundle names their hashes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nova_bundle::{MAX_COMPRESSED, VerifyKeys, VerifyOptions};
use nova_daemon::file_watch;
use nova_daemon::file_watch::Fingerprint;
use serde_json::Value;

use super::ApprovedProfile;
use super::serials::SerialStore;

/// Hashes of profiles. What was revoked once stays so until this process ends, and the next one takes no older bundle.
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

    /// Whether nobody has said yet what is revoked.
    pub(super) fn is_unknown(&self) -> bool {
        self.bundle.is_some() && self.loaded_version.is_none()
    }

    /// Whether this profile is revoked, or one whose approvals it builds on.
    pub(super) fn contains(&self, approved: &ApprovedProfile) -> bool {
        self.hashes.contains(&*approved.sha256) || approved.ancestors.iter().any(|hash| self.hashes.contains(hash))
    }

    /// Reads the bundle if it has changed; why it cannot be used.
    pub(super) fn refresh(&mut self, keys: &VerifyKeys, serials: &mut SerialStore) -> Option<String> {
        let configured = self.bundle.clone()?;
        let path = if configured.is_dir() { newest_bundle(&configured) } else { Ok(configured) };
        let error = path.and_then(|path| self.load_bundle(&path, keys, serials)).err()?;
        Some(format!("{error} ([profiles] bundle names it)"))
    }

    fn load_bundle(&mut self, path: &Path, keys: &VerifyKeys, serials: &mut SerialStore) -> Result<(), String> {
        let version = file_watch::fingerprint(path);
        if version.is_none() || version != self.loaded_version {
            let (serial, hashes) = read_revocations(path, keys, &self.node)?;
            // An older bundle may still revoke more. It only cannot say that this is all.
            self.hashes.extend(hashes);
            serials.observe_bundle(serial).map_err(|highest| {
                format!(
                    "{}: its serial is {serial}, and this node has seen {highest}; publish a newer bundle",
                    path.display()
                )
            })?;
            self.loaded_version = version;
        }
        Ok(())
    }
}

/// The last good bundle of the network's supervisor, whose `[policy] store` has a file for each serial.
fn newest_bundle(store: &Path) -> Result<PathBuf, String> {
    let dir = store.display();
    let entries = std::fs::read_dir(store)
        .map_err(|error| format!("{dir} cannot be read: {error}; let this daemon's group read it"))?;
    let paths = entries.flatten().map(|entry| entry.path());
    let newest = paths.filter_map(|path| Some((parse_serial(&path)?, path))).max();
    newest.map(|(_, path)| path).ok_or_else(|| format!("{dir} has no bundle yet"))
}

fn parse_serial(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("bundle-")?.strip_suffix(".tar.gz")?.parse().ok()
}

fn read_revocations(path: &Path, keys: &VerifyKeys, node: &str) -> Result<(u64, Vec<String>), String> {
    let bytes = file_watch::read(path, MAX_COMPRESSED as u64).map_err(|error| error.to_string())?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    // What is revoked stays so when the bundle has expired.
    let options = VerifyOptions { keys, key_id: None, scope: node, now, stale_grace: u64::MAX, newer_than: None };
    let with_path = |error: String| format!("{}: {error}", path.display());
    // Only the data is used here, so the Rego modules are not parsed.
    let bundle = nova_bundle::verify_with(&bytes, &options, |_, _| Ok(())).map_err(|error| with_path(error.to_string()))?;
    let data: Value = serde_json::from_str(&bundle.data_json()).map_err(|error| with_path(error.to_string()))?;
    let revoked = data["nova"]["revoked_profiles"].as_array();
    let hashes = revoked.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    Ok((bundle.manifest().serial().unwrap_or(0), hashes))
}
