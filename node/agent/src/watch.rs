//! Notices that a file was changed, once it has stopped changing.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Watches one file by looking at it.
#[derive(Debug)]
pub struct FileWatch {
    path: PathBuf,
    loaded: Option<FileStamp>,
    last: Option<FileStamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    size: u64,
    modified: (i64, i64),
    /// Also when only the rights change: what was not readable is then.
    changed: (i64, i64),
}

impl FileWatch {
    /// Counts the file as it is now as loaded.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        let current = stamp(path);
        Self { path: path.to_path_buf(), loaded: current, last: current }
    }

    /// Whether the file should be loaded again: it differs from what was loaded, and two looks in a row saw the same, so
    /// that a half-written file is not taken for the whole one. A missing file changes nothing.
    pub fn poll(&mut self) -> bool {
        let current = stamp(&self.path);
        let settled = current.is_some() && current == self.last && current != self.loaded;
        self.last = current;
        if settled {
            self.loaded = current;
        }
        settled
    }
}

fn stamp(path: &Path) -> Option<FileStamp> {
    let meta = fs::metadata(path).ok()?;
    Some(FileStamp {
        inode: meta.ino(),
        size: meta.size(),
        modified: (meta.mtime(), meta.mtime_nsec()),
        changed: (meta.ctime(), meta.ctime_nsec()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_missing_or_changing_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("placements.yaml");
        fs::write(&path, "one").expect("written");
        let mut watch = FileWatch::new(&path);
        assert!(!watch.poll());
        fs::remove_file(&path).expect("removed");
        assert!(!watch.poll() && !watch.poll());
        fs::write(&path, "").expect("written");
        assert!(!watch.poll(), "first sight");
        fs::write(&path, "two two").expect("written");
        assert!(!watch.poll(), "changed again");
        assert!(watch.poll(), "settled");
        assert!(!watch.poll(), "loaded once");
    }
}
