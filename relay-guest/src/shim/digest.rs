//! SHA-256 of the app's files. A file that no app can write is read once as long as nothing about it changes, others are read for each
//! call: what an app has mapped it can change without a new time. Few are read at a time.
//!
//! Calls that queue for the same file share one read. That read starts after all of them were made, so it is as fresh as their own.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::fs::{StatVfsMountFlags, fstatvfs};
use sha2::{Digest, Sha256};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::spawn_blocking;

/// Files that are read at a time. Others wait, and so do only starts of programs that are not known yet.
const MAX_READERS: usize = 2;
/// Longest file that is read, in bytes: a file of holes must not keep a reader for ever.
const MAX_FILE_SIZE: u64 = 2 << 30;
/// Group or others may write. With an access control list, anybody that it names.
const OTHERS_WRITE: u32 = 0o022;
/// Files that are remembered.
const MAX_CACHE_ENTRIES: usize = 4096;
/// Times of files are as exact as the kernel's clock tick: a file that changed less than this ago, in seconds, could change again
/// without another time.
const MIN_AGE_SECS: i64 = 1;

/// What changes with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct FileKey {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
    /// Whether no app can write it.
    is_immutable: bool,
}

/// The result of a read that several calls share.
type SharedDigest = OnceCell<Option<[u8; 32]>>;

/// What is known of files.
#[derive(Debug, Clone)]
pub(super) struct DigestCache {
    cache: Arc<Mutex<HashMap<FileKey, [u8; 32]>>>,
    /// Reads that have not started yet.
    queued: Arc<Mutex<HashMap<FileKey, Weak<SharedDigest>>>>,
    readers: Arc<Semaphore>,
    /// Whether an app can write what is root's.
    root_distrusted: Arc<AtomicBool>,
}

impl DigestCache {
    /// Nothing is known yet.
    pub(super) fn new() -> Self {
        Self {
            cache: Arc::default(),
            queued: Arc::default(),
            readers: Arc::new(Semaphore::new(MAX_READERS)),
            root_distrusted: Arc::default(),
        }
    }

    /// From now on files of root are not safe from every app.
    pub(super) fn distrust_root(&self) {
        self.root_distrusted.store(true, Ordering::Relaxed);
    }

    /// That of an opened file; none if it is too long, cannot be read or changes meanwhile. Who stops waiting does not stop the reading:
    /// the next one has the answer at once.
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
        // A later call needs a read of its own: the app may change bytes that this one has passed.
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

fn lock<T>(map: &Mutex<T>) -> MutexGuard<'_, T> {
    map.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads no more than the file's size: files of /proc have none, and reading some of them never ends.
fn hash(file: &File, key: &FileKey) -> io::Result<[u8; 32]> {
    if key.size > MAX_FILE_SIZE {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let (mut hasher, mut buffer, mut reader) = (Sha256::new(), vec![0; 128 * 1024], file.take(key.size));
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
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("file");
        let digests = DigestCache::new();
        let mut actual = Vec::new();
        for text in ["one", "two", "six"] {
            std::fs::write(&path, text).expect("written");
            actual.push(digests.digest(File::open(&path).expect("open")).await.expect("read"));
        }
        let expected = ["one", "two", "six"].map(|text| <[u8; 32]>::from(Sha256::digest(text)));
        assert_eq!(actual, expected);
    }

    /// What is told of a file of which a wrong digest is remembered.
    async fn digest_with_poisoned_cache(digests: &DigestCache, path: &Path) -> [u8; 32] {
        let open = || File::open(path).expect("open");
        digests.cache.lock().expect("no panic").insert(FileKey::from_file(&open(), true).expect("a key"), BOGUS);
        digests.digest(open()).await.expect("read")
    }

    #[tokio::test]
    async fn caches_immutable_file() {
        let (digests, shell) = (DigestCache::new(), Path::new("/bin/sh"));
        let first = digests.digest(File::open(shell).expect("a shell")).await.expect("read");
        let key = FileKey::from_file(&File::open(shell).expect("a shell"), true).expect("a key");
        assert_eq!(digests.cached(&key), Some(first));
        assert_eq!(digest_with_poisoned_cache(&digests, shell).await, BOGUS, "it was not read again");
    }

    #[tokio::test]
    async fn rehashes_writable_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("file");
        std::fs::write(&path, "text").expect("written");
        let expected = <[u8; 32]>::from(Sha256::digest("text"));
        let digests = DigestCache::new();
        std::fs::set_permissions(&path, Permissions::from_mode(0o666)).expect("its mode");
        assert_eq!(digest_with_poisoned_cache(&digests, &path).await, expected, "everybody can");
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("its mode");
        digests.distrust_root();
        assert_eq!(digest_with_poisoned_cache(&digests, &path).await, expected, "its owner can, also if that is root");
    }

    #[tokio::test]
    async fn rejects_oversized_file() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        file.as_file().set_len(MAX_FILE_SIZE + 1).expect("a hole");
        assert_eq!(DigestCache::new().digest(file.reopen().expect("open")).await, None);
    }

    #[tokio::test]
    async fn shares_only_reads_that_have_not_started() {
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        file.write_all(b"text").expect("written");
        let digests = DigestCache::new();
        digests.distrust_root();
        // Clones share the file offset, so a second read would find no bytes.
        let opened = file.reopen().expect("open");
        let busy = digests.readers.acquire_many(MAX_READERS as u32).await.expect("permits");
        let queued = join_all((0..8).map(|_| digests.digest(opened.try_clone().expect("a clone"))));
        let key = FileKey::from_file(&opened, false).expect("a key");
        let first = digests.enqueue(key);
        let (results, ()) = tokio::join!(biased; queued, async { drop(busy) });
        assert_eq!(results, [Some(Sha256::digest("text").into()); 8]);
        assert!(first.initialized() && !digests.enqueue(key).initialized());
    }
}
