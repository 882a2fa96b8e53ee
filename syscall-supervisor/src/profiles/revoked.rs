//! Profiles that do not count any more: the node's policy bundle names their hashes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nova_bundle::{MAX_COMPRESSED, VerifyKeys, VerifyOptions};
use nova_daemon::file_watch;
use nova_daemon::file_watch::Fingerprint;
use serde_json::Value;

use super::Approved;
use super::serials::Serials;

/// Hashes of profiles. What was revoked once stays so until this process ends, and the next one takes no older bundle.
pub(super) struct Revoked {
    bundle: Option<PathBuf>,
    node: String,
    read: Option<Fingerprint>,
    hashes: BTreeSet<String>,
}

impl Revoked {
    pub(super) fn new(bundle: Option<PathBuf>, node: &str) -> Self {
        Self { bundle, node: node.to_owned(), read: None, hashes: BTreeSet::new() }
    }

    /// Whether nobody has said yet what is revoked.
    pub(super) fn is_unknown(&self) -> bool {
        self.bundle.is_some() && self.read.is_none()
    }

    /// Whether this profile is revoked, or one whose approvals it builds on.
    pub(super) fn has(&self, approved: &Approved) -> bool {
        self.hashes.contains(&*approved.sha256) || approved.from.iter().any(|hash| self.hashes.contains(hash))
    }

    /// Reads the bundle if it has changed; why it cannot be used.
    pub(super) fn read(&mut self, keys: &VerifyKeys, serials: &mut Serials) -> Option<String> {
        let named = self.bundle.clone()?;
        let path = if named.is_dir() { newest(&named) } else { Ok(named) };
        let mistake = path.and_then(|path| self.add(&path, keys, serials)).err()?;
        Some(format!("{mistake} ([profiles] bundle names it)"))
    }

    fn add(&mut self, path: &Path, keys: &VerifyKeys, serials: &mut Serials) -> Result<(), String> {
        let version = file_watch::fingerprint(path);
        if version.is_none() || version != self.read {
            let (serial, hashes) = serial_and_hashes(path, keys, &self.node)?;
            // An older bundle may still revoke more. It only cannot say that this is all.
            self.hashes.extend(hashes);
            serials.see_bundle(serial).map_err(|seen| {
                format!(
                    "{}: its serial is {serial}, and this node has seen {seen}; publish a newer bundle",
                    path.display()
                )
            })?;
            self.read = version;
        }
        Ok(())
    }
}

/// The last good bundle of the network's supervisor, whose `[policy] store` has a file for each serial.
fn newest(store: &Path) -> Result<PathBuf, String> {
    let shown = store.display();
    let entries = std::fs::read_dir(store)
        .map_err(|error| format!("{shown} cannot be read: {error}; let this daemon's group read it"))?;
    let paths = entries.flatten().map(|entry| entry.path());
    let newest = paths.filter_map(|path| Some((serial_of(&path)?, path))).max();
    newest.map(|(_, path)| path).ok_or_else(|| format!("{shown} has no bundle yet"))
}

fn serial_of(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("bundle-")?.strip_suffix(".tar.gz")?.parse().ok()
}

fn serial_and_hashes(path: &Path, keys: &VerifyKeys, node: &str) -> Result<(u64, Vec<String>), String> {
    let bytes = file_watch::read(path, MAX_COMPRESSED as u64).map_err(|error| error.to_string())?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    // What is revoked stays so when the bundle has expired.
    let options = VerifyOptions { keys, key_id: None, scope: node, now, stale_grace: u64::MAX, newer_than: None };
    let wrong = |error: String| format!("{}: {error}", path.display());
    // Only the data is used here, so the Rego modules are not parsed.
    let bundle = nova_bundle::verify_with(&bytes, &options, |_, _| Ok(())).map_err(|error| wrong(error.to_string()))?;
    let data: Value = serde_json::from_str(&bundle.data_json()).map_err(|error| wrong(error.to_string()))?;
    let revoked = data["nova"]["revoked_profiles"].as_array();
    let hashes = revoked.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    Ok((bundle.manifest().serial().unwrap_or(0), hashes))
}
