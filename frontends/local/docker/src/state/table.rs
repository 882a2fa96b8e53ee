//! Small persistent maps.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nova_daemon::files::unless_missing;
use nova_local::home::{StateError, write_private};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::ServeError;

/// A map in memory, with one JSON file per entry.
pub(crate) struct Table<T> {
    dir: PathBuf,
    entries: Mutex<BTreeMap<String, Arc<T>>>,
}

impl<T: Serialize + DeserializeOwned> Table<T> {
    pub(crate) fn open(dir: PathBuf) -> Result<Self, ServeError> {
        fs::create_dir_all(&dir)?;

        let mut entries = BTreeMap::new();
        for file in fs::read_dir(&dir)? {
            let path = file?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let Some(key) = name.strip_suffix(".json").filter(|key| !key.starts_with('.')) else { continue };

            let value = serde_json::from_slice(&fs::read(&path)?);
            let value = value.map_err(|cause| ServeError::DamagedRecord { path: path.clone(), cause })?;
            entries.insert(key.to_owned(), value);
        }

        Ok(Self { dir, entries: entries.into() })
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<T>> {
        lock(&self.entries).get(key).cloned()
    }

    pub(crate) fn values(&self) -> Vec<Arc<T>> {
        lock(&self.entries).values().cloned().collect()
    }

    /// Saves an entry. The caller has checked that `key` is a plain file name.
    pub(crate) fn insert(&self, key: &str, value: T) -> Result<Arc<T>, StateError> {
        write_private(&self.path(key), &serde_json::to_vec(&value)?)?;

        let value = Arc::new(value);
        lock(&self.entries).insert(key.to_owned(), Arc::clone(&value));
        Ok(value)
    }

    pub(crate) fn remove(&self, key: &str) -> Result<(), StateError> {
        if lock(&self.entries).remove(key).is_some() {
            unless_missing(fs::remove_file(self.path(key)))?;
        }
        Ok(())
    }

    fn path(&self, key: &str) -> PathBuf {
        self.dir.join(format!("{key}.json"))
    }
}

/// Locks `mutex`, ignoring poisoning. No update under these locks can panic halfway.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
