//! Persistent agent state, stored as one JSON file per record. Files are replaced atomically and are readable only by
//! the agent.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fmt, fs, io};

use nova_daemon::files::{self, Durability, ReplaceOptions, unless_missing};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::lock;

const EXTENSION: &str = ".json";

/// A directory of named records, with a write-through copy in memory.
pub struct RecordStore<T> {
    /// `None` if persistence is disabled.
    dir: Option<PathBuf>,
    records: Mutex<BTreeMap<String, T>>,
}

impl<T> fmt::Debug for RecordStore<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the records, which contain boot tokens.
        f.debug_struct("RecordStore").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl<T: Clone + Default + Serialize + DeserializeOwned> RecordStore<T> {
    /// Opens the store and returns the records left in `dir` by a previous agent.
    ///
    /// If `keep` is set, the store starts with those records. Otherwise it is empty and ignores all updates.
    pub fn open(dir: &Path, keep: bool) -> io::Result<(Self, BTreeMap<String, T>)> {
        let previous = read_all(dir)?;
        if !keep {
            return Ok((Self { dir: None, records: Mutex::default() }, previous));
        }

        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
        Ok((Self { dir: Some(dir.to_owned()), records: Mutex::new(previous.clone()) }, previous))
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.dir.is_some()
    }

    pub(crate) fn get(&self, name: &str) -> Option<T> {
        lock(&self.records).get(name).cloned()
    }

    /// Updates a record, creating it if needed, and writes it to disk before returning.
    pub fn update(&self, name: &str, change: impl FnOnce(&mut T)) {
        let Some(dir) = &self.dir else { return };

        // Hold the lock until the file is written, so that an older state cannot overwrite a newer one.
        let mut records = lock(&self.records);
        let record = records.entry(name.to_owned()).or_default();
        change(record);

        if let Err(error) = write(dir, name, record) {
            tracing::warn!(%error, "failed to write {}: the next agent will not find {name}", dir.display());
        }
    }

    pub fn remove(&self, name: &str) {
        self.remove_if(name, |_| true);
    }

    /// Removes a record if it matches `predicate`.
    pub(crate) fn remove_if(&self, name: &str, predicate: impl FnOnce(&T) -> bool) {
        let Some(dir) = &self.dir else { return };
        let mut records = lock(&self.records);
        if records.get(name).is_some_and(predicate) {
            records.remove(name);
            let _ = fs::remove_file(dir.join(format!("{name}{EXTENSION}")));
        }
    }
}

/// Reads all records. An unreadable one is logged and replaced by the default value.
fn read_all<T: Default + DeserializeOwned>(dir: &Path) -> io::Result<BTreeMap<String, T>> {
    let Some(entries) = unless_missing(fs::read_dir(dir))? else { return Ok(BTreeMap::new()) };
    let mut records = BTreeMap::new();
    for path in entries.flatten().map(|entry| entry.path()) {
        let name = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.strip_suffix(EXTENSION));
        let Some(name) = name.filter(|name| !name.starts_with('.')) else { continue };

        let record = fs::read(&path).and_then(|text| serde_json::from_slice(&text).map_err(Into::into));
        let record = record.unwrap_or_else(|error: io::Error| {
            tracing::warn!(%error, "failed to read {}, resetting the record", path.display());
            T::default()
        });
        records.insert(name.to_owned(), record);
    }

    Ok(records)
}

/// Writes a record atomically. No `fsync` is needed: after a power failure, neither the recorded processes nor any
/// supervisor that remembers a generation is left.
fn write<T: Serialize>(dir: &Path, name: &str, record: &T) -> io::Result<()> {
    let path = dir.join(format!("{name}{EXTENSION}"));
    let options = ReplaceOptions { durability: Durability::Volatile, ..Default::default() };
    files::replace(&path, &serde_json::to_vec(record)?, options)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn persists_records_privately() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("state");
        let (records, previous) = RecordStore::<Vec<u32>>::open(&dir, true).unwrap();
        assert!(previous.is_empty());

        records.update("a", |list| list.push(1));
        records.update("a", |list| list.push(2));
        records.update("b", |list| list.push(3));
        records.remove("b");
        assert_eq!(fs::metadata(dir.join("a.json")).unwrap().mode() & 0o777, 0o600);

        fs::write(dir.join("c.json"), "half").unwrap();
        let (_, previous) = RecordStore::<Vec<u32>>::open(&dir, false).unwrap();
        let expected = [("a".to_owned(), vec![1, 2]), ("c".to_owned(), Vec::new())];
        assert_eq!(previous, BTreeMap::from(expected), "an unreadable record must still be listed");
    }
}
