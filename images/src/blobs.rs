//! The cache of layers as they were pulled, for later pulls and for builds.
//!
//! | Path | Contents |
//! |---|---|
//! | `<hex>/data` | The blob with this digest |
//! | `<hex>/<origin>` | An empty file: this origin has supplied the whole blob |
//! | `<hex>/<origin>.partial` | An unfinished download, locked by its writer |
//!
//! Users share a lock on the directory, and garbage collection needs it exclusively.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_daemon::files::{remove_tree, unless_missing};
use nova_proto::ids::ImageDigest;

const DATA: &str = "data";

/// Access to the cache. No blob is deleted while one of these exists in any process.
#[derive(Debug)]
pub struct BlobCache {
    dir: PathBuf,
    _lock: File,
}

/// A source of blobs, as the digest of its name.
#[derive(Debug, Clone)]
pub struct Origin(pub ImageDigest);

/// Exclusive access to a download.
#[derive(Debug)]
pub struct PartialBlob {
    /// Open for reading and appending.
    pub file: File,
    pub path: PathBuf,
}

impl BlobCache {
    pub(crate) fn lock(dir: PathBuf) -> io::Result<Self> {
        let lock = File::open(&dir)?;
        lock.lock_shared()?;
        Ok(Self { dir, _lock: lock })
    }

    /// Opens a blob, whatever its origin.
    pub fn open(&self, digest: &ImageDigest) -> io::Result<Option<File>> {
        unless_missing(File::open(self.dir.join(hex(digest)).join(DATA)))
    }

    /// Creates a hard link to a blob at `path`. The caller must not write to it.
    pub fn link(&self, digest: &ImageDigest, path: &Path) -> io::Result<()> {
        fs::hard_link(self.dir.join(hex(digest)).join(DATA), path)
    }

    /// Moves a file into the cache. The caller has verified its digest.
    pub fn insert(&self, digest: &ImageDigest, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()?;
        fs::rename(path, self.create_entry(digest)?.join(DATA))
    }

    /// Returns whether [`Self::add_origin`] was called with these arguments.
    pub fn has_origin(&self, digest: &ImageDigest, origin: &Origin) -> bool {
        self.dir.join(hex(digest)).join(hex(&origin.0)).exists()
    }

    /// Records that `origin` has the contents of `digest`.
    pub fn add_origin(&self, digest: &ImageDigest, origin: &Origin) -> io::Result<()> {
        File::create(self.create_entry(digest)?.join(hex(&origin.0))).map(drop)
    }

    /// Waits for the download from `origin`. Each origin has its own, so none can stall or corrupt another's.
    ///
    /// The previous holder may have completed it, so look for the blob before writing.
    pub fn lock_partial(&self, digest: &ImageDigest, origin: &Origin) -> io::Result<PartialBlob> {
        let path = self.create_entry(digest)?.join(hex(&origin.0)).with_extension("partial");
        let file = File::options().read(true).append(true).create(true).open(&path)?;

        file.lock()?;
        Ok(PartialBlob { file, path })
    }

    fn create_entry(&self, digest: &ImageDigest) -> io::Result<PathBuf> {
        let entry = self.dir.join(hex(digest));
        fs::create_dir_all(&entry)?;
        Ok(entry)
    }
}

/// Returns a digest without its algorithm.
pub fn hex(digest: &ImageDigest) -> &str {
    digest.as_str().trim_start_matches("sha256:")
}

/// Deletes the entries of at least `min_age` that `find_used` does not return, unless the cache is in use.
pub(crate) fn collect_garbage(
    dir: &Path,
    min_age: Duration,
    find_used: impl FnOnce() -> io::Result<Vec<ImageDigest>>,
) -> io::Result<()> {
    let Some(lock) = unless_missing(File::open(dir))? else { return Ok(()) };
    let is_in_use = lock.try_lock().is_err();
    if is_in_use {
        return Ok(());
    }

    let used: BTreeSet<_> = find_used()?.iter().map(|digest| dir.join(hex(digest))).collect();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let age = path.metadata()?.modified()?.elapsed().unwrap_or_default();
        if !used.contains(&path) && age >= min_age {
            remove_tree(&path)?;
        }
    }

    Ok(())
}
