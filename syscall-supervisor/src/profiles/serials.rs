//! The highest serial that was seen of each subject and of the policy bundle: nobody gets an old or a revoked profile back by putting an
//! old file there again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nova_daemon::files;

/// Most bytes of the file.
const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;
/// Stands for the policy bundle among the subjects, which all have slashes.
const BUNDLE_KEY: &str = "bundle";

/// A serial, and the hash of the profile that came with it first.
type SerialEntry = (u64, String);

/// Serials by subject, and the file that keeps them over a restart, if there is one.
pub(super) struct SerialStore {
    file: Option<PathBuf>,
    entries: BTreeMap<String, SerialEntry>,
    /// Whether the file lacks some of them.
    is_dirty: bool,
    /// Why what the file remembers cannot be known.
    pub(super) problem: Option<String>,
}

impl SerialStore {
    /// What `file` remembers. Only one that is not there begins anew: under any other that cannot be read, old profiles would count again.
    pub(super) fn load(file: Option<PathBuf>) -> Self {
        let read = |file: &Path| {
            let bytes = files::read(file, MAX_FILE_BYTES).map_err(|error| error.to_string())?;
            serde_json::from_slice::<BTreeMap<String, SerialEntry>>(&bytes).map_err(|error| error.to_string())
        };
        // A file that cannot be looked for may be there.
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

    /// Notes the serial of a profile.
    ///
    /// # Errors
    /// The highest one that was seen, if that was another profile's: two of one serial cannot both be the newest.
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

    /// Notes the serial of a policy bundle.
    ///
    /// # Errors
    /// The highest one that was seen, if this one is lower.
    pub(super) fn observe_bundle(&mut self, serial: u64) -> Result<(), u64> {
        self.observe(BUNDLE_KEY, serial, "")
    }

    /// The lowest serial that is newer than all that were seen.
    pub(super) fn next_serial(&self, subject: &str) -> u64 {
        self.entries.get(subject).map_or(0, |(highest, _)| *highest).saturating_add(1)
    }

    /// Whether the highest serial came with this profile.
    pub(super) fn is_highest(&self, subject: &str, sha256: &str) -> bool {
        self.entries.get(subject).is_some_and(|(_, known_hash)| known_hash == sha256)
    }

    /// Writes the file, if there is something new. Why it cannot be written.
    pub(super) fn save(&mut self) -> Option<String> {
        let file = self.file.as_deref().filter(|_| self.is_dirty && self.problem.is_none())?;
        let result = write_atomically(file, &self.entries);
        self.is_dirty = result.is_err();
        let describe =
            |error| format!("{} cannot be written: {error}; let this daemon's user write its folder", file.display());
        result.err().map(describe)
    }
}

fn write_atomically(file: &Path, entries: &BTreeMap<String, SerialEntry>) -> io::Result<()> {
    let mut tmp_path = file.as_os_str().to_owned();
    tmp_path.push(".new");
    let mut tmp_file = File::create(&tmp_path)?;
    tmp_file.write_all(&serde_json::to_vec(entries)?)?;
    // Otherwise a power cut may leave an empty file under the name, and old profiles would count again.
    tmp_file.sync_all()?;
    fs::rename(&tmp_path, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_empty_only_if_file_is_missing() {
        let dir = tempfile::tempdir().expect("a folder");
        let absent = dir.path().join("serials.json");
        assert_eq!(SerialStore::load(Some(absent.clone())).problem, None);
        fs::write(&absent, "{}").expect("written");
        let inaccessible = absent.join("serials.json");
        assert!(SerialStore::load(Some(inaccessible)).problem.is_some(), "nobody can know whether it is there");
    }
}
