//! Small files of JSON, one for each thing that outlives the agent. Each is replaced in one step, and only we may read it.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fmt, fs};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// What ends the name of a file.
const EXTENSION: &str = ".json";

/// The records, by name.
pub struct RecordStore<T> {
    /// None: nothing outlives us, so nothing is written down.
    dir: Option<PathBuf>,
    records: Mutex<BTreeMap<String, T>>,
}

impl<T> fmt::Debug for RecordStore<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // They hold boot tokens.
        f.debug_struct("Records").field("folder", &self.dir).finish_non_exhaustive()
    }
}

impl<T: Clone + Default + Serialize + DeserializeOwned> RecordStore<T> {
    /// Returns what an agent before us has written into `folder`, with which these records begin when something is to outlive us, too.
    /// Otherwise nothing is written down from now on.
    ///
    /// # Errors
    /// When the folder cannot be made or read.
    pub fn open(dir: &Path, keep: bool) -> io::Result<(Self, BTreeMap<String, T>)> {
        let previous = read_all(dir)?;
        if !keep {
            return Ok((Self { dir: None, records: Mutex::default() }, previous));
        }
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
        Ok((Self { dir: Some(dir.to_owned()), records: Mutex::new(previous.clone()) }, previous))
    }

    /// Whether something shall outlive us.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        self.dir.is_some()
    }

    /// Changes a record, or a new one, and writes it down before it returns.
    pub fn update(&self, name: &str, change: impl FnOnce(&mut T)) {
        let Some(dir) = &self.dir else { return };
        // Held until the file is there, so that no older state comes last.
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        let record = records.entry(name.to_owned()).or_default();
        change(record);
        if let Err(error) = write(dir, name, record) {
            tracing::warn!(%error, "cannot write {}: the next agent will not find {name}", dir.display());
        }
    }

    /// Forgets a record.
    pub fn remove(&self, name: &str) {
        self.remove_if(name, |_| true);
    }

    /// Forgets a record that `is_over`.
    pub fn remove_if(&self, name: &str, predicate: impl FnOnce(&T) -> bool) {
        let Some(dir) = &self.dir else { return };
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        if records.get(name).is_some_and(predicate) {
            records.remove(name);
            let _ = fs::remove_file(dir.join(format!("{name}{EXTENSION}")));
        }
    }
}

/// A record that cannot be read is told, and says nothing: what it was about begins anew.
fn read_all<T: Default + DeserializeOwned>(dir: &Path) -> io::Result<BTreeMap<String, T>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut records = BTreeMap::new();
    for path in entries.flatten().map(|entry| entry.path()) {
        let name = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.strip_suffix(EXTENSION));
        let Some(name) = name.filter(|name| !name.starts_with('.')) else { continue };
        let record = fs::read(&path).and_then(|text| serde_json::from_slice(&text).map_err(Into::into));
        let record = record.unwrap_or_else(|error: io::Error| {
            tracing::warn!(%error, "{} cannot be read: what it was about ends, and begins anew", path.display());
            T::default()
        });
        records.insert(name.to_owned(), record);
    }
    Ok(records)
}

/// A reader finds the old text or the new one, whenever we are killed. It is not forced to the disk: after a power failure no process is
/// left that it names, and no supervisor that knows a generation.
fn write<T: Serialize>(dir: &Path, name: &str, record: &T) -> io::Result<()> {
    // Of mode 0600.
    let mut file = tempfile::Builder::new().prefix(".new").tempfile_in(dir)?;
    file.write_all(&serde_json::to_vec(record)?)?;
    file.persist(dir.join(format!("{name}{EXTENSION}"))).map_err(|error| error.error)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn persists_records_privately() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path().join("state");
        let (records, previous) = RecordStore::<Vec<u32>>::open(&dir, true).expect("opened");
        assert!(previous.is_empty());
        records.update("a", |list| list.push(1));
        records.update("a", |list| list.push(2));
        records.update("b", |list| list.push(3));
        records.remove("b");
        assert_eq!(fs::metadata(dir.join("a.json")).expect("there").mode() & 0o777, 0o600);
        fs::write(dir.join("c.json"), "half").expect("written");
        let (_, previous) = RecordStore::<Vec<u32>>::open(&dir, false).expect("opened");
        let expected = [("a".to_owned(), vec![1, 2]), ("c".to_owned(), Vec::new())];
        assert_eq!(previous, BTreeMap::from(expected), "what cannot be read is not forgotten");
    }
}
