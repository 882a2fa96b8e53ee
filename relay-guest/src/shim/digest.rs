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
const READERS: usize = 2;
/// Longest file that is read, in bytes: a file of holes must not keep a reader for ever.
const LONGEST: u64 = 2 << 30;
/// Group or others may write. With an access control list, anybody that it names.
const OTHERS_WRITE: u32 = 0o022;
/// Files that are remembered.
const KNOWN_MAX: usize = 4096;
/// Times of files are as exact as the kernel's clock tick: a file that changed less than this ago, in seconds, could change again
/// without another time.
const SETTLED: i64 = 1;

/// What changes with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
    /// Whether no app can write it.
    is_fixed: bool,
}

/// The result of a read that several calls share.
type SharedDigest = OnceCell<Option<[u8; 32]>>;

/// What is known of files.
#[derive(Debug, Clone)]
pub(super) struct Digests {
    known: Arc<Mutex<HashMap<Key, [u8; 32]>>>,
    /// Reads that have not started yet.
    queued: Arc<Mutex<HashMap<Key, Weak<SharedDigest>>>>,
    readers: Arc<Semaphore>,
    /// Whether an app can write what is root's.
    has_root: Arc<AtomicBool>,
}

impl Digests {
    /// Nothing is known yet.
    pub(super) fn new() -> Self {
        Self {
            known: Arc::default(),
            queued: Arc::default(),
            readers: Arc::new(Semaphore::new(READERS)),
            has_root: Arc::default(),
        }
    }

    /// From now on files of root are not safe from every app.
    pub(super) fn distrust_root(&self) {
        self.has_root.store(true, Ordering::Relaxed);
    }

    /// That of an opened file; none if it is too long, cannot be read or changes meanwhile. Who stops waiting does not stop the reading:
    /// the next one has the answer at once.
    pub(super) async fn of(&self, file: File) -> Option<[u8; 32]> {
        let key = Key::of(&file, self.is_fixed(&file).ok()?).ok()?;
        if let Some(known) = self.get(&key) {
            return Some(known);
        }
        let shared = self.enqueue(key);
        *shared.get_or_init(|| self.read_in_turn(file, key)).await
    }

    fn enqueue(&self, key: Key) -> Arc<SharedDigest> {
        let mut queued = lock(&self.queued);
        queued.retain(|_, shared| shared.strong_count() > 0);
        let shared = queued.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        queued.insert(key, Arc::downgrade(&shared));
        shared
    }

    async fn read_in_turn(&self, file: File, key: Key) -> Option<[u8; 32]> {
        let place = Arc::clone(&self.readers).acquire_owned().await.ok()?;
        // A later call needs a read of its own: the app may change bytes that this one has passed.
        lock(&self.queued).remove(&key);
        let digests = self.clone();
        let read = move || {
            let digest = digests.get(&key).or_else(|| digests.read(file, key));
            drop(place);
            digest
        };
        spawn_blocking(read).await.ok()?
    }

    fn is_fixed(&self, file: &File) -> io::Result<bool> {
        if fstatvfs(file)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Ok(true);
        }
        let data = file.metadata()?;
        Ok(data.uid() == 0 && data.mode() & OTHERS_WRITE == 0 && !self.has_root.load(Ordering::Relaxed))
    }

    fn get(&self, key: &Key) -> Option<[u8; 32]> {
        lock(&self.known).get(key).copied()
    }

    fn read(&self, file: File, key: Key) -> Option<[u8; 32]> {
        let digest = hash(&file, &key).ok()?;
        if Key::of(&file, key.is_fixed).ok()? != key {
            return None;
        }
        if key.is_fixed && key.is_settled() {
            let mut known = lock(&self.known);
            if known.len() >= KNOWN_MAX {
                known.clear();
            }
            known.insert(key, digest);
        }
        Some(digest)
    }
}

impl Key {
    fn of(file: &File, is_fixed: bool) -> io::Result<Self> {
        let data = file.metadata()?;
        Ok(Self {
            device: data.dev(),
            inode: data.ino(),
            size: data.size(),
            modified: (data.mtime(), data.mtime_nsec()),
            changed: (data.ctime(), data.ctime_nsec()),
            is_fixed,
        })
    }

    fn is_settled(&self) -> bool {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs().cast_signed());
        now.saturating_sub(self.changed.0) > SETTLED
    }
}

fn lock<T>(map: &Mutex<T>) -> MutexGuard<'_, T> {
    map.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads no more than the file's size: files of /proc have none, and reading some of them never ends.
fn hash(file: &File, key: &Key) -> io::Result<[u8; 32]> {
    if key.size > LONGEST {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let (mut hasher, mut buffer, mut rest) = (Sha256::new(), vec![0; 128 * 1024], file.take(key.size));
    loop {
        match rest.read(&mut buffer)? {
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

    const WRONG: [u8; 32] = [7; 32];

    #[tokio::test]
    async fn a_file_that_changes_has_another_digest_also_if_its_size_and_time_stay() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("file");
        let digests = Digests::new();
        let mut seen = Vec::new();
        for text in ["one", "two", "six"] {
            std::fs::write(&path, text).expect("written");
            seen.push(digests.of(File::open(&path).expect("open")).await.expect("read"));
        }
        let wanted = ["one", "two", "six"].map(|text| <[u8; 32]>::from(Sha256::digest(text)));
        assert_eq!(seen, wanted);
    }

    /// What is told of a file of which a wrong digest is remembered.
    async fn with_wrong_one_known(digests: &Digests, path: &Path) -> [u8; 32] {
        let open = || File::open(path).expect("open");
        digests.known.lock().expect("no panic").insert(Key::of(&open(), true).expect("a key"), WRONG);
        digests.of(open()).await.expect("read")
    }

    #[tokio::test]
    async fn a_file_that_rests_and_that_no_app_can_write_is_read_once() {
        let (digests, shell) = (Digests::new(), Path::new("/bin/sh"));
        let first = digests.of(File::open(shell).expect("a shell")).await.expect("read");
        let key = Key::of(&File::open(shell).expect("a shell"), true).expect("a key");
        assert_eq!(digests.get(&key), Some(first));
        assert_eq!(with_wrong_one_known(&digests, shell).await, WRONG, "it was not read again");
    }

    #[tokio::test]
    async fn a_file_that_an_app_can_write_is_read_each_time() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("file");
        std::fs::write(&path, "text").expect("written");
        let wanted = <[u8; 32]>::from(Sha256::digest("text"));
        let digests = Digests::new();
        std::fs::set_permissions(&path, Permissions::from_mode(0o666)).expect("its mode");
        assert_eq!(with_wrong_one_known(&digests, &path).await, wanted, "everybody can");
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("its mode");
        digests.distrust_root();
        assert_eq!(with_wrong_one_known(&digests, &path).await, wanted, "its owner can, also if that is root");
    }

    #[tokio::test]
    async fn rejects_oversized_file() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        file.as_file().set_len(LONGEST + 1).expect("a hole");
        assert_eq!(Digests::new().of(file.reopen().expect("open")).await, None);
    }

    #[tokio::test]
    async fn shares_only_reads_that_have_not_started() {
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        file.write_all(b"text").expect("written");
        let digests = Digests::new();
        digests.distrust_root();
        // Clones share the file offset, so a second read would find no bytes.
        let opened = file.reopen().expect("open");
        let busy = digests.readers.acquire_many(READERS as u32).await.expect("permits");
        let queued = join_all((0..8).map(|_| digests.of(opened.try_clone().expect("a clone"))));
        let key = Key::of(&opened, false).expect("a key");
        let first = digests.enqueue(key);
        let (results, ()) = tokio::join!(biased; queued, async { drop(busy) });
        assert_eq!(results, [Some(Sha256::digest("text").into()); 8]);
        assert!(first.initialized() && !digests.enqueue(key).initialized());
    }
}
