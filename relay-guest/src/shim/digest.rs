//! SHA-256 digests of the app's executables, with bounded concurrency.
//!
//! The digest of a file that no app can write is cached until its metadata changes. Other files are hashed for every
//! exec, because an app can modify a mapped file without updating its timestamps.
//!
//! Requests that queue for the same file share one read. That read starts after all of them were made, so it is as
//! fresh as separate reads would be.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::fs::{StatVfsMountFlags, fstatvfs};
use sha2::{Digest, Sha256};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::spawn_blocking;

use crate::lock;

/// Maximum number of files hashed concurrently. Only execs of uncached files wait for a reader.
const MAX_READERS: usize = 2;
/// Maximum size of a hashed file, in bytes, so that a huge sparse file cannot occupy a reader indefinitely.
const MAX_FILE_SIZE: u64 = 2 << 30;
/// Group and other write bits. With an ACL, the group bit covers all named users and groups.
const OTHERS_WRITE: u32 = 0o022;
/// Maximum number of cached digests.
const MAX_CACHE_ENTRIES: usize = 4096;
/// Minimum age of a file's ctime before its digest is cached, in seconds. Timestamps have only clock-tick resolution,
/// so a recently changed file could change again without a new one.
const MIN_AGE_SECS: i64 = 1;

/// The identity and version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct FileKey {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
    /// Whether the file is unwritable by every app.
    is_immutable: bool,
}

/// The result of a read that several calls share.
type SharedDigest = OnceCell<Option<[u8; 32]>>;

/// Computes and caches file digests.
#[derive(Debug, Clone)]
pub(super) struct DigestCache {
    cache: Arc<Mutex<HashMap<FileKey, [u8; 32]>>>,
    /// Reads that have not started yet.
    queued: Arc<Mutex<HashMap<FileKey, Weak<SharedDigest>>>>,
    readers: Arc<Semaphore>,
    /// Whether any app can write root-owned files.
    root_distrusted: Arc<AtomicBool>,
}

impl DigestCache {
    pub(super) fn new() -> Self {
        Self {
            cache: Arc::default(),
            queued: Arc::default(),
            readers: Arc::new(Semaphore::new(MAX_READERS)),
            root_distrusted: Arc::default(),
        }
    }

    /// Stops treating root-owned files as immutable.
    pub(super) fn distrust_root(&self) {
        self.root_distrusted.store(true, Ordering::Relaxed);
    }

    /// Returns the digest of `file`, or `None` if it is too large, unreadable or modified while being read.
    ///
    /// Cancellation does not abort a read in progress, so its result can still be cached for the next caller.
    pub(super) async fn digest(&self, file: File) -> Option<[u8; 32]> {
        let key = FileKey::from_file(&file, self.is_immutable(&file).ok()?).ok()?;
        if let Some(cached) = self.cached(&key) {
            return Some(cached);
        }
        let shared = self.enqueue(key);
        *shared.get_or_init(|| self.read_with_permit(file, key)).await
    }

    fn enqueue(&self, key: FileKey) -> Arc<SharedDigest> {
        let mut queued = lock(&self.queued);
        queued.retain(|_, shared| shared.strong_count() > 0);
        let shared = queued.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        queued.insert(key, Arc::downgrade(&shared));
        shared
    }

    async fn read_with_permit(&self, file: File, key: FileKey) -> Option<[u8; 32]> {
        let permit = Arc::clone(&self.readers).acquire_owned().await.ok()?;

        // Later requests need their own read, since the app may modify bytes that this one has already hashed.
        lock(&self.queued).remove(&key);
        let digests = self.clone();
        let read = move || {
            let digest = digests.cached(&key).or_else(|| digests.read(file, key));
            drop(permit);
            digest
        };
        spawn_blocking(read).await.ok()?
    }

    fn is_immutable(&self, file: &File) -> io::Result<bool> {
        if fstatvfs(file)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Ok(true);
        }
        let metadata = file.metadata()?;
        Ok(metadata.uid() == 0 && metadata.mode() & OTHERS_WRITE == 0 && !self.root_distrusted.load(Ordering::Relaxed))
    }

    fn cached(&self, key: &FileKey) -> Option<[u8; 32]> {
        lock(&self.cache).get(key).copied()
    }

    fn read(&self, file: File, key: FileKey) -> Option<[u8; 32]> {
        let digest = hash(&file, &key).ok()?;
        if FileKey::from_file(&file, key.is_immutable).ok()? != key {
            return None;
        }

        if key.is_immutable && key.is_settled() {
            let mut cache = lock(&self.cache);
            if cache.len() >= MAX_CACHE_ENTRIES {
                cache.clear();
            }
            cache.insert(key, digest);
        }

        Some(digest)
    }
}

impl FileKey {
    fn from_file(file: &File, is_immutable: bool) -> io::Result<Self> {
        let metadata = file.metadata()?;
        Ok(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            is_immutable,
        })
    }

    fn is_settled(&self) -> bool {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs().cast_signed());
        now.saturating_sub(self.changed.0) > MIN_AGE_SECS
    }
}

/// Hashes at most the file's reported size. Files in `/proc` report zero, and reading some of them never ends.
fn hash(file: &File, key: &FileKey) -> io::Result<[u8; 32]> {
    if key.size > MAX_FILE_SIZE {
        return Err(io::ErrorKind::FileTooLarge.into());
    }

    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 128 * 1024];
    let mut reader = file.take(key.size);
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(hasher.finalize().into()),
            read => hasher.update(&buffer[..read]),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use futures_util::future::join_all;

    use super::*;

    const BOGUS: [u8; 32] = [7; 32];

    #[tokio::test]
    async fn detects_same_size_rewrite() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");

        let digests = DigestCache::new();
        let mut actual = Vec::new();
        for text in ["one", "two", "six"] {
            std::fs::write(&path, text).unwrap();
            actual.push(digests.digest(File::open(&path).unwrap()).await.unwrap());
        }

        let expected = ["one", "two", "six"].map(|text| <[u8; 32]>::from(Sha256::digest(text)));
        assert_eq!(actual, expected);
    }

    /// Seeds the cache with a bogus digest for `path`, then requests its digest.
    async fn digest_with_poisoned_cache(digests: &DigestCache, path: &Path) -> [u8; 32] {
        let open = || File::open(path).unwrap();
        digests.cache.lock().unwrap().insert(FileKey::from_file(&open(), true).unwrap(), BOGUS);
        digests.digest(open()).await.unwrap()
    }

    #[tokio::test]
    async fn caches_immutable_file() {
        let digests = DigestCache::new();
        let shell = Path::new("/bin/sh");
        let first = digests.digest(File::open(shell).unwrap()).await.unwrap();
        let key = FileKey::from_file(&File::open(shell).unwrap(), true).unwrap();
        assert_eq!(digests.cached(&key), Some(first));
        assert_eq!(digest_with_poisoned_cache(&digests, shell).await, BOGUS, "must be served from the cache");
    }

    #[tokio::test]
    async fn rehashes_writable_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "text").unwrap();
        let expected = <[u8; 32]>::from(Sha256::digest("text"));
        let digests = DigestCache::new();
        std::fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        assert_eq!(digest_with_poisoned_cache(&digests, &path).await, expected, "world-writable");

        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        digests.distrust_root();
        let digest = digest_with_poisoned_cache(&digests, &path).await;
        assert_eq!(digest, expected, "writable by its owner, even if that is root");
    }

    #[tokio::test]
    async fn rejects_oversized_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_FILE_SIZE + 1).unwrap();
        assert_eq!(DigestCache::new().digest(file.reopen().unwrap()).await, None);
    }

    #[tokio::test]
    async fn shares_only_reads_that_have_not_started() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"text").unwrap();
        let digests = DigestCache::new();
        digests.distrust_root();

        // Clones share the file offset, so a second read would find no bytes.
        let opened = file.reopen().unwrap();
        let busy = digests.readers.acquire_many(MAX_READERS as u32).await.unwrap();
        let queued = join_all((0..8).map(|_| digests.digest(opened.try_clone().unwrap())));
        let key = FileKey::from_file(&opened, false).unwrap();
        let first = digests.enqueue(key);
        let (results, ()) = tokio::join!(biased; queued, async { drop(busy) });
        assert_eq!(results, [Some(Sha256::digest("text").into()); 8]);
        assert!(first.initialized() && !digests.enqueue(key).initialized());
    }
}
