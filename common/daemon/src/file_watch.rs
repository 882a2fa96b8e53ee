//! Files that somebody else writes, followed: one rule for all of them.
//!
//! A file may be half written, and half a list is a valid list. So a change counts only when two looks in a row saw the
//! same. A look is a call of stat(2): no watch on a file would see a rename, or the links that Kubernetes swaps.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;

use crate::files::{self, FileError, remedy};

/// Time between two looks.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Files that could not be used are read again after this time: a certificate may be valid by now, descriptors be free.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a file cannot be read.
#[derive(Debug, Error)]
pub enum ReadError {
    /// There is no such file.
    #[error("{path} does not exist; publish it there", path = .0.display())]
    Missing(PathBuf),
    /// It is there, but not readable.
    #[error("{path} cannot be read: {source}; {remedy}", path = path.display(), remedy = remedy(source, "let this daemon's user read it"))]
    Io {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// It is a pipe, a folder, a device.
    #[error("{path} is not a regular file; publish a file there", path = .0.display())]
    NotAFile(PathBuf),
    /// It is larger than what belongs there.
    #[error("{path} is larger than {max_bytes} bytes; it is not a file of this system", path = path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The most that is read.
        max_bytes: u64,
    },
    /// It was written to while it was read.
    #[error("{path} changed while it was read; it is tried again (publish with a rename to avoid this)", path = .0.display())]
    ChangedDuringRead(PathBuf),
}

/// What tells one content of a path from another without reading it. A rename over the path changes the inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl From<&Metadata> for Fingerprint {
    fn from(meta: &Metadata) -> Self {
        Self {
            device: meta.dev(),
            inode: meta.ino(),
            size: meta.size(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        }
    }
}

/// What is at the path now; symbolic links are followed, since mounted configuration swaps them.
#[must_use]
pub fn fingerprint(path: &Path) -> Option<Fingerprint> {
    std::fs::metadata(path).ok().map(|meta| Fingerprint::from(&meta))
}

/// The whole of a file of at most `most` bytes that did not change meanwhile.
///
/// # Errors
/// [`ReadError`], with what to do.
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, ReadError> {
    let to_read_error = |error: FileError| match error {
        FileError::Io(source) if source.kind() == io::ErrorKind::NotFound => ReadError::Missing(path.to_owned()),
        FileError::Io(source) => ReadError::Io { path: path.to_owned(), source },
        FileError::NotRegular(_) => ReadError::NotAFile(path.to_owned()),
        FileError::TooLarge(max_bytes) => ReadError::TooLarge { path: path.to_owned(), max_bytes },
    };
    let file = files::open(path).map_err(to_read_error)?;
    let before = fingerprint_of(&file).map_err(|error| to_read_error(error.into()))?;
    let bytes = files::read_bounded(&file, max_bytes).map_err(to_read_error)?;
    let after = fingerprint_of(&file).map_err(|error| to_read_error(error.into()))?;
    if after == before { Ok(bytes) } else { Err(ReadError::ChangedDuringRead(path.to_owned())) }
}

fn fingerprint_of(file: &File) -> io::Result<Fingerprint> {
    Ok(Fingerprint::from(&file.metadata()?))
}

/// Files, each as it is now.
pub type FileVersions = Vec<(PathBuf, Option<Fingerprint>)>;

/// These files, as they are now.
pub fn versions(paths: impl IntoIterator<Item = PathBuf>) -> FileVersions {
    paths.into_iter().map(|path| (path.clone(), fingerprint(&path))).collect()
}

/// All files of a folder, as they are now; none when it cannot be read.
#[must_use]
pub fn versions_in(dir: &Path) -> FileVersions {
    let mut paths: Vec<_> =
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    versions(paths)
}

/// Why files have to be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReloadReason {
    /// The files are new, or have changed.
    Changed,
    /// The files are as before, but could not be used then.
    Retry,
}

/// When files have to be read.
#[derive(Default)]
pub struct FileWatcher {
    /// What was there when they were read last.
    reported: Option<FileVersions>,
    /// What was there at the last look.
    previous: Option<FileVersions>,
    /// When to read them again without a change.
    retry_at: Option<Instant>,
}

impl FileWatcher {
    /// Waits until the files that `look` lists have to be read: the first time at once, then when they have changed, or
    /// some time after [`Changes::try_again`].
    pub async fn next(&mut self, snapshot: impl Fn() -> FileVersions) -> ReloadReason {
        loop {
            if let Some(reason) = self.observe(snapshot()) {
                return reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Notes that the files could not be used, but may be usable later as they are.
    pub fn schedule_retry(&mut self) {
        self.retry_at.get_or_insert_with(|| Instant::now() + RETRY_DELAY);
    }

    fn observe(&mut self, current: FileVersions) -> Option<ReloadReason> {
        let is_stable = self.previous.as_ref() == Some(&current);
        let is_new = self.reported.as_ref().is_none_or(|reported| is_stable && *reported != current);
        let is_due = is_stable && self.retry_at.is_some_and(|retry_at| Instant::now() >= retry_at);
        let reason = if is_new { Some(ReloadReason::Changed) } else { is_due.then_some(ReloadReason::Retry) };
        if reason.is_some() {
            self.reported = Some(current.clone());
            self.retry_at = None;
        }
        self.previous = Some(current);
        reason
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(size: u64) -> FileVersions {
        let fingerprint = Fingerprint { device: 1, inode: 1, size, modified: (0, 0), changed: (0, 0) };
        vec![(PathBuf::from("file"), Some(fingerprint))]
    }

    #[test]
    fn waits_until_file_is_stable() {
        let mut watcher = FileWatcher::default();
        assert_eq!(watcher.observe(version(10)), Some(ReloadReason::Changed), "the first time at once");
        let reported = [20, 30, 40, 40, 40, 10, 10].map(|size| watcher.observe(version(size)).is_some());
        assert_eq!(reported, [false, false, false, true, false, false, true]);
    }

    #[tokio::test]
    async fn retries_unchanged_files_on_request() {
        let (mut watcher, start) = (FileWatcher::default(), Instant::now());
        assert_eq!(watcher.next(|| version(1)).await, ReloadReason::Changed);
        watcher.schedule_retry();
        assert_eq!(watcher.next(|| version(1)).await, ReloadReason::Retry);
        assert!(start.elapsed() >= RETRY_DELAY);
        let result = tokio::time::timeout(RETRY_DELAY * 2, watcher.next(|| version(1))).await;
        assert!(result.is_err(), "it was good");
    }
}
