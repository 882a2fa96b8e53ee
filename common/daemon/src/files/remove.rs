//! Deletion of directory trees that an untrusted process has written.
//!
//! [`std::fs::remove_dir_all`] uses a stack frame and a descriptor for each level, so a deep tree aborts the process.

use std::ffi::CString;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, open, openat, openat2, unlinkat};
use rustix::io::Errno;

use super::unless_missing;

const OPEN_DIR: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A directory above the one that is being emptied.
struct Ancestor {
    metadata: Metadata,
    /// The subdirectory that the walk has entered.
    entered: CString,
    /// The other subdirectories that remain.
    pending: Vec<CString>,
}

/// Deletes a file or a directory tree of any depth, if it exists. Follows no symlinks and enters no mount points.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let removed = match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::IsADirectory => empty(path).and_then(|()| fs::remove_dir(path)),
        removed => removed,
    };
    unless_missing(removed).map(drop)
}

/// Deletes the contents of a directory. Another process may be doing the same.
fn empty(path: &Path) -> io::Result<()> {
    let mut dir = File::from(open(path, OPEN_DIR, Mode::empty())?);
    let mut pending = unlink_files(&dir)?;
    let mut ancestors = Vec::new();

    loop {
        if let Some(name) = pending.pop() {
            let child = match openat2(&dir, &name, OPEN_DIR, Mode::empty(), ResolveFlags::NO_XDEV) {
                Err(Errno::NOENT) => continue,
                Err(Errno::XDEV) => return Err(io::Error::other("it contains a mount point")),
                child => child?,
            };

            ancestors.push(Ancestor { metadata: dir.metadata()?, entered: name, pending });
            dir = child.into();
            pending = unlink_files(&dir)?;
        } else if let Some(parent) = ancestors.pop() {
            dir = open_parent(&dir, &parent.metadata)?;
            pending = parent.pending;

            let removed = unlinkat(&dir, &parent.entered, AtFlags::REMOVEDIR);
            unless_missing(removed.map_err(io::Error::from))?;
        } else {
            return Ok(());
        }
    }
}

/// Deletes all entries of `dir` except its subdirectories, and returns their names.
fn unlink_files(dir: &File) -> io::Result<Vec<CString>> {
    let mut subdirectories = Vec::new();
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }

        match unlinkat(dir, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) => subdirectories.push(name.to_owned()),
            Err(error) => return Err(error.into()),
        }
    }

    Ok(subdirectories)
}

/// Opens `..`, unless a concurrent rename has changed it, which could lead the walk out of the tree.
fn open_parent(dir: &File, expected: &Metadata) -> io::Result<File> {
    let parent = File::from(openat(dir, c"..", OPEN_DIR, Mode::empty())?);
    let actual = parent.metadata()?;
    if actual.dev() != expected.dev() || actual.ino() != expected.ino() {
        return Err(io::Error::other("a directory was moved during the deletion"));
    }

    Ok(parent)
}
