//! Rollback protection: tracks the highest serial of each profile subject and of the policy bundle, so that restoring
//! an old file cannot reactivate an old or revoked profile.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use nova_daemon::files::{self, Durability, FileMode, ReplaceOptions};

use super::error::ProfileStoreError;

/// Maximum size of the serials file, in bytes.
const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;
/// Key for the policy bundle. It cannot collide with a subject, since those contain slashes.
const BUNDLE_KEY: &str = "bundle";

/// A serial and the hash of the first profile seen with it.
type SerialEntry = (u64, String);

/// The highest serial per subject, optionally persisted to a file.
pub(super) struct SerialStore {
    file: Option<PathBuf>,
    entries: BTreeMap<String, SerialEntry>,
    /// Whether there are changes that have not been saved.
    is_dirty: bool,
    /// The error from loading the file, if it failed.
    pub(super) problem: Option<String>,
}

impl SerialStore {
    /// Loads the serials from `file`.
    ///
    /// Only a missing file starts empty. Any other read error is kept as a problem, since ignoring it would allow
    /// rollbacks.
    pub(super) fn load(file: Option<PathBuf>) -> Self {
        let read = |file: &Path| {
            let bytes = files::read(file, MAX_FILE_BYTES).map_err(|error| error.to_string())?;
            serde_json::from_slice::<BTreeMap<String, SerialEntry>>(&bytes).map_err(|error| error.to_string())
        };

        // If existence cannot be determined, assume that the file exists.
        let may_exist = |file: &&Path| file.try_exists().unwrap_or(true);
        let loaded = file.as_deref().filter(may_exist).map(|file| (file, read(file)));
        let (entries, problem) = match loaded {
            None => (None, None),
            Some((_, Ok(entries))) => (Some(entries), None),
            Some((file, Err(error))) => {
                let remedy = "restore it, or remove it if no profile was ever replaced on this node";
                (None, Some(format!("{} cannot be read: {error}; {remedy}", file.display())))
            }
        };
        Self { file, is_dirty: entries.is_none(), entries: entries.unwrap_or_default(), problem }
    }

    /// Records a profile's serial.
    ///
    /// # Errors
    /// Returns the highest known serial if a different profile has an equal or higher one.
    pub(super) fn observe(&mut self, subject: &str, serial: u64, sha256: &str) -> Result<(), u64> {
        match self.entries.get(subject) {
            Some((highest, known_hash)) if *highest == serial && known_hash == sha256 => Ok(()),
            Some((highest, _)) if *highest >= serial => Err(*highest),
            _ => {
                self.entries.insert(subject.to_owned(), (serial, sha256.to_owned()));
                self.is_dirty = true;
                Ok(())
            }
        }
    }

    /// Records a policy bundle's serial.
    ///
    /// # Errors
    /// Returns the highest known serial if `serial` is lower.
    pub(super) fn observe_bundle(&mut self, serial: u64) -> Result<(), u64> {
        self.observe(BUNDLE_KEY, serial, "")
    }

    /// Returns the serial that the subject's next profile must use.
    pub(super) fn next_serial(&self, subject: &str) -> u64 {
        self.entries.get(subject).map_or(0, |(highest, _)| *highest).saturating_add(1)
    }

    /// Returns whether the highest serial belongs to the profile with this hash.
    pub(super) fn is_highest(&self, subject: &str, sha256: &str) -> bool {
        self.entries.get(subject).is_some_and(|(_, known_hash)| known_hash == sha256)
    }

    /// Writes the file if there are unsaved changes.
    pub(super) fn save(&mut self) -> Result<(), ProfileStoreError> {
        let Some(file) = self.file.as_deref().filter(|_| self.is_dirty && self.problem.is_none()) else {
            return Ok(());
        };
        write_atomically(file, &self.entries)
            .map_err(|error| ProfileStoreError::SaveSerials(file.to_owned(), error))?;
        self.is_dirty = false;
        Ok(())
    }
}

fn write_atomically(file: &Path, entries: &BTreeMap<String, SerialEntry>) -> io::Result<()> {
    let temp_path = file.with_added_extension("new");
    let options = ReplaceOptions {
        // The readers of the audit log may have access to the directory.
        mode: FileMode::Masked(0o600),
        // Losing a serial in a power failure would allow a rollback.
        durability: Durability::Durable,
        temp_path: Some(&temp_path),
        ..Default::default()
    };
    files::replace(file, &serde_json::to_vec(entries)?, options)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn serials_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("serials.json");
        write_atomically(&file, &BTreeMap::new()).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn starts_empty_only_if_file_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let absent = dir.path().join("serials.json");
        assert_eq!(SerialStore::load(Some(absent.clone())).problem, None);
        fs::write(&absent, "{}").unwrap();
        let inaccessible = absent.join("serials.json");
        assert!(SerialStore::load(Some(inaccessible)).problem.is_some(), "a file that may exist is not missing");
    }
}
