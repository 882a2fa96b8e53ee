//! Debounced file change detection.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Watches one file by polling its metadata.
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
    /// ctime, which also covers a permission change that makes the file readable.
    changed: (i64, i64),
}

impl FileWatch {
    /// Starts watching `path`, treating its current contents as loaded.
    pub fn new(path: &Path) -> Self {
        let current = stamp(path);
        Self { path: path.to_path_buf(), loaded: current, last: current }
    }

    /// Returns whether the file should be reloaded.
    ///
    /// A change must be stable across two consecutive polls, so that a partially written file is
    /// not loaded. A missing file is ignored.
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
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("placements.yaml");
        fs::write(&path, "one").unwrap();
        let mut watch = FileWatch::new(&path);
        assert!(!watch.poll());
        fs::remove_file(&path).unwrap();
        assert!(!watch.poll() && !watch.poll());
        fs::write(&path, "").unwrap();
        assert!(!watch.poll(), "first poll after the change");
        fs::write(&path, "two two").unwrap();
        assert!(!watch.poll(), "changed again");
        assert!(watch.poll(), "settled");
        assert!(!watch.poll(), "loaded once");
    }
}
