//! Creates an archive of files that may be changing.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Dir, Mode, OFlags, ResolveFlags, openat, openat2, readlinkat};
use tar::Builder;

use super::entry::{Entry, EntryKind, Owner, in_file, normalize};

/// Bounds the stack and the open descriptors.
const MAX_DEPTH: usize = 256;
const FIND_FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// A file can become a FIFO or a symlink after it has been examined.
const READ_FLAGS: OFlags = OFlags::NONBLOCK.union(OFlags::NOFOLLOW).union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

/// The files of a new archive.
#[derive(Debug)]
pub struct Source<'a> {
    /// An absolute path. Only its last component may be a symlink, which is not followed.
    pub path: &'a Path,
    /// Its name in the archive.
    pub name: &'a Path,
    /// A directory to leave out.
    pub excluded: Option<&'a Path>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct FileId {
    device: u64,
    inode: u64,
}

struct Packer<W: Write> {
    builder: Builder<W>,
    excluded: Option<FileId>,
    /// The first name of each file that has hard links.
    links: HashMap<FileId, PathBuf>,
}

/// Writes an archive of `source`. Devices, FIFOs and sockets in a directory are left out.
pub fn pack(source: &Source<'_>, output: impl Write) -> io::Result<()> {
    let parent = source.path.parent().unwrap_or(source.path);
    let parent = File::from(openat2(CWD, parent, FIND_FLAGS, Mode::empty(), ResolveFlags::NO_SYMLINKS)?);
    let name = source.path.file_name().map_or(Path::new("."), Path::new);

    let excluded = source.excluded.map(fs::metadata).transpose()?;
    let excluded = excluded.as_ref().map(FileId::new);

    let mut packer = Packer { builder: Builder::new(output), excluded, links: HashMap::new() };
    packer.add_tree(&parent, name, &normalize(source.name)?, 0)?;
    packer.builder.into_inner()?.flush()
}

impl<W: Write> Packer<W> {
    fn add_tree(&mut self, parent: &File, name: &Path, path: &Path, depth: usize) -> io::Result<()> {
        let dir = match self.add_entry(parent, name, path, depth) {
            Ok(Some(dir)) => dir,
            Ok(None) => return Ok(()),
            Err(error) if depth > 0 && error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(in_file(path, &error)),
        };

        for child in list(&dir).map_err(|error| in_file(path, &error))? {
            self.add_tree(&dir, &child, &path.join(&child), depth + 1)?;
        }
        Ok(())
    }

    /// Adds one entry, and returns it if it is a directory.
    fn add_entry(&mut self, parent: &File, name: &Path, path: &Path, depth: usize) -> io::Result<Option<File>> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other("the directories are nested too deeply"));
        }

        let mut file = File::from(openat(parent, name, FIND_FLAGS, Mode::empty())?);
        let found = file.metadata()?;
        if found.is_dir() || found.is_file() {
            file = openat(parent, name, READ_FLAGS, Mode::empty())?.into();
        }

        let metadata = file.metadata()?;
        if Some(FileId::new(&metadata)) == self.excluded {
            return Ok(None);
        }

        let entry = Entry {
            path: path.to_owned(),
            kind: self.kind(&file, &metadata, path)?,
            mode: metadata.mode() & 0o7777,
            owner: Owner { uid: metadata.uid(), gid: metadata.gid() },
            modified: metadata.mtime().try_into().unwrap_or(0),
        };
        if depth == 0 && entry.kind == EntryKind::Special {
            return Err(io::Error::other("devices, FIFOs and sockets cannot be copied"));
        }

        entry.append(&mut self.builder, &file)?;
        Ok(metadata.is_dir().then_some(file))
    }

    fn kind(&mut self, file: &File, metadata: &Metadata, path: &Path) -> io::Result<EntryKind> {
        if metadata.is_dir() {
            return Ok(EntryKind::Directory);
        }
        if metadata.is_symlink() {
            let target = readlinkat(file, "", Vec::new())?;
            return Ok(EntryKind::Symlink(OsString::from_vec(target.into_bytes()).into()));
        }
        if !metadata.is_file() {
            return Ok(EntryKind::Special);
        }

        if metadata.nlink() > 1 {
            let first = self.links.entry(FileId::new(metadata)).or_insert_with(|| path.to_owned());
            if first != path {
                return Ok(EntryKind::HardLink(first.clone()));
            }
        }
        Ok(EntryKind::File(metadata.len()))
    }
}

impl FileId {
    fn new(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// Returns the sorted names in a directory.
fn list(dir: &File) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for child in Dir::read_from(dir)? {
        let name = OsString::from_vec(child?.file_name().to_bytes().to_vec());
        if name != "." && name != ".." {
            names.push(name.into());
        }
    }

    names.sort();
    Ok(names)
}
