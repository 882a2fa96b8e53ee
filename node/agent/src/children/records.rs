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
const END: &str = ".json";

/// The records, by name.
pub struct Records<T> {
    /// None: nothing outlives us, so nothing is written down.
    folder: Option<PathBuf>,
    all: Mutex<BTreeMap<String, T>>,
}

impl<T> fmt::Debug for Records<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // They hold boot tokens.
        f.debug_struct("Records").field("folder", &self.folder).finish_non_exhaustive()
    }
}

impl<T: Clone + Default + Serialize + DeserializeOwned> Records<T> {
    /// Returns what an agent before us has written into `folder`, with which these records begin when something is to outlive us, too.
    /// Otherwise nothing is written down from now on.
    ///
    /// # Errors
    /// When the folder cannot be made or read.
    pub fn open(folder: &Path, keep: bool) -> io::Result<(Self, BTreeMap<String, T>)> {
        let left = read_all(folder)?;
        if !keep {
            return Ok((Self { folder: None, all: Mutex::default() }, left));
        }
        fs::create_dir_all(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
        Ok((Self { folder: Some(folder.to_owned()), all: Mutex::new(left.clone()) }, left))
    }

    /// Whether something shall outlive us.
    #[must_use]
    pub fn are_kept(&self) -> bool {
        self.folder.is_some()
    }

    /// Changes a record, or a new one, and writes it down before it returns.
    pub fn change(&self, name: &str, change: impl FnOnce(&mut T)) {
        let Some(folder) = &self.folder else { return };
        // Held until the file is there, so that no older state comes last.
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        let record = all.entry(name.to_owned()).or_default();
        change(record);
        if let Err(error) = write(folder, name, record) {
            tracing::warn!(%error, "cannot write {}: the next agent will not find {name}", folder.display());
        }
    }

    /// Forgets a record.
    pub fn forget(&self, name: &str) {
        self.forget_if(name, |_| true);
    }

    /// Forgets a record that `is_over`.
    pub fn forget_if(&self, name: &str, is_over: impl FnOnce(&T) -> bool) {
        let Some(folder) = &self.folder else { return };
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        if all.get(name).is_some_and(is_over) {
            all.remove(name);
            let _ = fs::remove_file(folder.join(format!("{name}{END}")));
        }
    }
}

/// A record that cannot be read is told, and says nothing: what it was about begins anew.
fn read_all<T: Default + DeserializeOwned>(folder: &Path) -> io::Result<BTreeMap<String, T>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut all = BTreeMap::new();
    for path in entries.flatten().map(|entry| entry.path()) {
        let name = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.strip_suffix(END));
        let Some(name) = name.filter(|name| !name.starts_with('.')) else { continue };
        let record = fs::read(&path).and_then(|text| serde_json::from_slice(&text).map_err(Into::into));
        let record = record.unwrap_or_else(|error: io::Error| {
            tracing::warn!(%error, "{} cannot be read: what it was about ends, and begins anew", path.display());
            T::default()
        });
        all.insert(name.to_owned(), record);
    }
    Ok(all)
}

/// A reader finds the old text or the new one, whenever we are killed. It is not forced to the disk: after a power failure no process is
/// left that it names, and no supervisor that knows a generation.
fn write<T: Serialize>(folder: &Path, name: &str, record: &T) -> io::Result<()> {
    // Of mode 0600.
    let mut file = tempfile::Builder::new().prefix(".new").tempfile_in(folder)?;
    file.write_all(&serde_json::to_vec(record)?)?;
    file.persist(folder.join(format!("{name}{END}"))).map_err(|error| error.error)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn the_next_agent_reads_what_was_written_and_nobody_else_can() {
        let folder = tempfile::tempdir().expect("a folder");
        let folder = folder.path().join("state");
        let (records, left) = Records::<Vec<u32>>::open(&folder, true).expect("opened");
        assert!(left.is_empty());
        records.change("a", |list| list.push(1));
        records.change("a", |list| list.push(2));
        records.change("b", |list| list.push(3));
        records.forget("b");
        assert_eq!(fs::metadata(folder.join("a.json")).expect("there").mode() & 0o777, 0o600);
        fs::write(folder.join("c.json"), "half").expect("written");
        let (_, left) = Records::<Vec<u32>>::open(&folder, false).expect("opened");
        let expected = [("a".to_owned(), vec![1, 2]), ("c".to_owned(), Vec::new())];
        assert_eq!(left, BTreeMap::from(expected), "what cannot be read is not forgotten");
    }
}
