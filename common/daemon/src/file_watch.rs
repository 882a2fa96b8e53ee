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
pub const EVERY: Duration = Duration::from_millis(200);
/// Files that could not be used are read again after this time: a certificate may be valid by now, descriptors be free.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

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
    #[error("{path} is larger than {most} bytes; it is not a file of this system", path = path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The most that is read.
        most: u64,
    },
    /// It was written to while it was read.
    #[error("{path} changed while it was read; it is tried again (publish with a rename to avoid this)", path = .0.display())]
    Changing(PathBuf),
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
pub fn read(path: &Path, most: u64) -> Result<Vec<u8>, ReadError> {
    let failed = |error: FileError| match error {
        FileError::Io(source) if source.kind() == io::ErrorKind::NotFound => ReadError::Missing(path.to_owned()),
        FileError::Io(source) => ReadError::Io { path: path.to_owned(), source },
        FileError::NotRegular(_) => ReadError::NotAFile(path.to_owned()),
        FileError::TooLarge(most) => ReadError::TooLarge { path: path.to_owned(), most },
    };
    let file = files::open(path).map_err(failed)?;
    let before = fingerprint_of(&file).map_err(|error| failed(error.into()))?;
    let bytes = files::bounded(&file, most).map_err(failed)?;
    let after = fingerprint_of(&file).map_err(|error| failed(error.into()))?;
    if after == before { Ok(bytes) } else { Err(ReadError::Changing(path.to_owned())) }
}

fn fingerprint_of(file: &File) -> io::Result<Fingerprint> {
    Ok(Fingerprint::from(&file.metadata()?))
}

/// Files, each as it is now.
pub type Versions = Vec<(PathBuf, Option<Fingerprint>)>;

/// These files, as they are now.
pub fn versions(paths: impl IntoIterator<Item = PathBuf>) -> Versions {
    paths.into_iter().map(|path| (path.clone(), fingerprint(&path))).collect()
}

/// All files of a folder, as they are now; none when it cannot be read.
#[must_use]
pub fn versions_in(folder: &Path) -> Versions {
    let mut paths: Vec<_> =
        std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    versions(paths)
}

/// Why files have to be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// The files are new, or have changed.
    Changed,
    /// The files are as before, but could not be used then.
    Again,
}

/// When files have to be read.
#[derive(Default)]
pub struct Changes {
    /// What was there when they were read last.
    taken: Option<Versions>,
    /// What was there at the last look.
    last: Option<Versions>,
    /// When to read them again without a change.
    again: Option<Instant>,
}

impl Changes {
    /// Waits until the files that `look` lists have to be read: the first time at once, then when they have changed, or
    /// some time after [`Changes::try_again`].
    pub async fn next(&mut self, look: impl Fn() -> Versions) -> Why {
        loop {
            if let Some(why) = self.look(look()) {
                return why;
            }
            tokio::time::sleep(EVERY).await;
        }
    }

    /// Notes that the files could not be used, but may be usable later as they are.
    pub fn try_again(&mut self) {
        self.again.get_or_insert_with(|| Instant::now() + AGAIN_AFTER);
    }

    fn look(&mut self, now: Versions) -> Option<Why> {
        let is_calm = self.last.as_ref() == Some(&now);
        let is_new = self.taken.as_ref().is_none_or(|taken| is_calm && *taken != now);
        let is_due = is_calm && self.again.is_some_and(|at| Instant::now() >= at);
        let why = if is_new { Some(Why::Changed) } else { is_due.then_some(Why::Again) };
        if why.is_some() {
            self.taken = Some(now.clone());
            self.again = None;
        }
        self.last = Some(now);
        why
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(size: u64) -> Versions {
        let fingerprint = Fingerprint { device: 1, inode: 1, size, modified: (0, 0), changed: (0, 0) };
        vec![(PathBuf::from("file"), Some(fingerprint))]
    }

    #[test]
    fn a_file_that_is_being_written_is_read_when_it_has_come_to_rest() {
        let mut changes = Changes::default();
        assert_eq!(changes.look(version(10)), Some(Why::Changed), "the first time at once");
        let growing = [20, 30, 40, 40, 40, 10, 10].map(|size| changes.look(version(size)).is_some());
        assert_eq!(growing, [false, false, false, true, false, false, true]);
    }

    #[tokio::test]
    async fn what_may_pass_is_tried_again_without_a_change() {
        let (mut changes, begin) = (Changes::default(), Instant::now());
        assert_eq!(changes.next(|| version(1)).await, Why::Changed);
        changes.try_again();
        assert_eq!(changes.next(|| version(1)).await, Why::Again);
        assert!(begin.elapsed() >= AGAIN_AFTER);
        let never = tokio::time::timeout(AGAIN_AFTER * 2, changes.next(|| version(1))).await;
        assert!(never.is_err(), "it was good");
    }
}
