//! On-disk storage of the most recent good bundles, exactly as they were signed.
//!
//! Stored bundles are untrusted, and are verified again on every read. Writes are atomic: a temporary file is synced
//! and renamed, then the directory is synced. No bundle below the highest stored serial is accepted, which prevents
//! rollback across restarts.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use nova_daemon::file_watch::{self, ReadError};
use nova_daemon::files::{self, FileMode, ReplaceOptions};
use thiserror::Error;

use super::MAX_BUNDLE_BYTES;
use crate::sync::lock;

/// Number of bundles that are retained whatever their size, including the active one. Only these can be restored.
pub(super) const MIN_STORED_BUNDLES: usize = 16;
/// Older bundles are retained for `replay` and `audit export`, up to this number and this total size in bytes.
const MAX_STORED_BUNDLES: usize = 1024;
const MAX_STORED_BYTES: u64 = 64 << 20;

const PREFIX: &str = "bundle-";
const SUFFIX: &str = ".tar.gz";
const TEMP_SUFFIX: &str = ".tar.gz.tmp";
const LOCK_FILE: &str = "lock";

/// A failure to use the bundle store.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("cannot {action} {path}; {remedy}", path = path.display(), remedy = files::remedy(source, "the policy.store directory must be writable by the supervisor's user"))]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Other users could replace bundles, or delete them to allow a rollback.
    #[error("{path} can be modified by other users ({reason}); run: chown <supervisor's user> and chmod 0700 on it", path = path.display())]
    Unsafe {
        path: PathBuf,
        /// The problem with its type, owner or mode.
        reason: String,
    },
    #[error("{path} is in use by the supervisor with pid {pid}; each instance needs its own policy.store", path = path.display())]
    InUse {
        path: PathBuf,
        /// The holder's PID from the lock file, or `unknown`.
        pid: String,
    },
}

/// A directory of bundles, locked for exclusive use by this process.
pub struct BundleStore {
    dir: PathBuf,
    /// File sizes by serial, which save a `stat` of every stored bundle for each new one.
    sizes: Mutex<HashMap<u64, u64>>,
    /// Holds the file lock, which the kernel releases however the process exits.
    _lock: File,
}

impl BundleStore {
    /// Opens and locks the store, creating it if necessary, and removes temporary files left by a crash.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        Self::create(dir)?;
        check_owner(dir)?;
        let store = Self { dir: dir.to_owned(), sizes: Mutex::default(), _lock: acquire_lock(dir)? };
        store.remove_temp_files()?;
        Ok(store)
    }

    /// Creates the directory with mode 0700 unless it exists.
    pub fn create(dir: &Path) -> Result<(), StoreError> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_error("create", dir))
    }

    /// Checks, without side effects, that [`BundleStore::open`] would succeed if the store were not locked.
    pub fn check(dir: &Path) -> Result<(), StoreError> {
        if dir.symlink_metadata().is_ok() {
            check_owner(dir)?;
        }

        // A missing directory would be created along with its parents, so check the nearest existing ancestor.
        let existing = dir.ancestors().find(|dir| dir.symlink_metadata().is_ok()).unwrap_or(Path::new("."));
        if !existing.is_dir() {
            return Err(StoreError::Unsafe { path: existing.to_owned(), reason: "it is not a directory".to_owned() });
        }

        files::check_writable(existing).map_err(io_error("write to", existing))
    }

    /// Returns the serials of the stored bundles, newest first.
    pub(crate) fn serials(&self) -> Result<Vec<u64>, StoreError> {
        let mut serials: Vec<u64> = self.names()?.iter().filter_map(|name| parse_serial(name)).collect();
        serials.sort_unstable_by(|a, b| b.cmp(a));
        Ok(serials)
    }

    /// Reads a stored bundle, without verifying it.
    pub fn read(&self, serial: u64) -> Result<Vec<u8>, ReadError> {
        file_watch::read(&self.path(serial), MAX_BUNDLE_BYTES)
    }

    /// Stores a bundle atomically, and deletes the oldest ones beyond the store's limits.
    ///
    /// A failed write leaves the existing bundles untouched.
    pub fn save(&self, serial: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let temp_path = self.dir.join(format!("{PREFIX}{serial}{TEMP_SUFFIX}"));
        // Group-readable, because the node's syscall supervisor reads revoked profiles from here.
        let options =
            ReplaceOptions { mode: FileMode::Masked(0o640), temp_path: Some(&temp_path), ..Default::default() };
        files::replace(&self.path(serial), bytes, options).map_err(io_error("write", &temp_path))?;

        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", &self.dir))?;
        lock(&self.sizes).insert(serial, bytes.len() as u64);
        self.prune()
    }

    fn prune(&self) -> Result<(), StoreError> {
        let mut total = 0;
        for (index, serial) in self.serials()?.into_iter().enumerate() {
            total += self.size(serial)?;
            if index >= MAX_STORED_BUNDLES || (index >= MIN_STORED_BUNDLES && total > MAX_STORED_BYTES) {
                let path = self.path(serial);
                fs::remove_file(&path).map_err(io_error("remove", &path))?;
                lock(&self.sizes).remove(&serial);
            }
        }

        Ok(())
    }

    fn size(&self, serial: u64) -> Result<u64, StoreError> {
        let mut sizes = lock(&self.sizes);
        if let Some(size) = sizes.get(&serial) {
            return Ok(*size);
        }

        let path = self.path(serial);
        let size = fs::symlink_metadata(&path).map_err(io_error("stat", &path))?.len();
        sizes.insert(serial, size);
        Ok(size)
    }

    fn path(&self, serial: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{serial}{SUFFIX}"))
    }

    fn names(&self) -> Result<Vec<String>, StoreError> {
        let entries = fs::read_dir(&self.dir).map_err(io_error("list", &self.dir))?;
        let name = |entry: io::Result<fs::DirEntry>| entry.ok()?.file_name().into_string().ok();
        Ok(entries.filter_map(name).collect())
    }

    fn remove_temp_files(&self) -> Result<(), StoreError> {
        for name in self.names()? {
            if name.starts_with(PREFIX) && name.ends_with(TEMP_SUFFIX) {
                let path = self.dir.join(name);
                fs::remove_file(&path).map_err(io_error("remove", &path))?;
            }
        }
        Ok(())
    }
}

fn check_owner(dir: &Path) -> Result<(), StoreError> {
    let meta = fs::symlink_metadata(dir).map_err(io_error("stat", dir))?;
    let euid = nix::unistd::geteuid().as_raw();
    let reason = if !meta.is_dir() {
        "it is a symlink or not a directory".to_owned()
    } else if meta.uid() != euid && meta.uid() != 0 {
        format!("it is owned by uid {}", meta.uid())
    } else if meta.mode() & 0o022 != 0 {
        format!("its mode is {:o}", meta.mode() & 0o7777)
    } else {
        return Ok(());
    };
    Err(StoreError::Unsafe { path: dir.to_owned(), reason })
}

fn acquire_lock(dir: &Path) -> Result<File, StoreError> {
    let path = dir.join(LOCK_FILE);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);

    let mut file = options.open(&path).map_err(io_error("open", &path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            let read_result = (&file).take(20).read_to_string(&mut pid);
            let pid = if read_result.is_ok() && !pid.is_empty() { pid } else { "unknown".into() };
            return Err(StoreError::InUse { path: dir.to_owned(), pid });
        }
        Err(TryLockError::Error(error)) => return Err(io_error("lock", &path)(error)),
    }

    let pid = std::process::id().to_string();
    file.set_len(0).and_then(|()| file.write_all(pid.as_bytes())).map_err(io_error("write", &path))?;
    Ok(file)
}

fn parse_serial(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    // Accept only the names that `save` writes: no sign and no leading zeros.
    let serial: u64 = digits.parse().ok()?;
    (serial.to_string() == digits).then_some(serial)
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::Io { action, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_number_and_size_of_bundles() {
        for (size, kept) in [(0, MAX_STORED_BUNDLES), (1 << 20, 65), (MAX_BUNDLE_BYTES, MIN_STORED_BUNDLES)] {
            let dir = tempfile::tempdir().unwrap();
            let store = BundleStore::open(&dir.path().join("store")).unwrap();
            for serial in 1..1100 {
                File::create(store.path(serial)).unwrap().set_len(size).unwrap();
            }
            store.save(1100, b"").unwrap();
            assert_eq!(store.serials().unwrap(), (1..=1100).rev().take(kept).collect::<Vec<u64>>());
        }
    }
}
