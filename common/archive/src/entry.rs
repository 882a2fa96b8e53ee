//! Parses and encodes the entries of an archive, without access to any file system.

use std::cell::Cell;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use tar::{Archive, Builder, EntryType, Header};

/// Maximum size of the headers of one entry, in bytes. `tar` holds long names and PAX records in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// Linux's `PATH_MAX`.
const MAX_PATH_LEN: usize = 4096;
/// Bounds the memory of [`Symlinks`].
const MAX_SYMLINKS: usize = 4 << 20;

/// A validated entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// A relative path without `.` and `..`. It is empty for the top directory.
    pub path: PathBuf,
    pub kind: EntryKind,
    /// Permissions, with the setuid, setgid and sticky bits.
    pub mode: u32,
    pub owner: Owner,
    /// Unix seconds.
    pub modified: u64,
}

/// The type of an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    Directory,
    /// A regular file of this many bytes.
    File(u64),
    /// A symlink with any target.
    Symlink(PathBuf),
    /// Another name for this path, which is validated like [`Entry::path`].
    HardLink(PathBuf),
    /// A device, a FIFO, a socket or an unknown type.
    Special,
}

/// The user and group of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

/// The symlinks that an archive has had so far, as keyed hashes of their paths.
#[derive(Default)]
struct Symlinks {
    hasher: RandomState,
    hashes: HashSet<u64>,
}

/// A reader that fails once it has used up a budget of bytes.
struct BudgetReader<'a, R> {
    inner: R,
    budget: &'a Cell<u64>,
}

/// A reader that fails if its source ends before the limit.
struct ExactReader<R>(io::Take<R>);

/// Passes each entry and its contents to `visit`.
///
/// # Errors
/// Fails on a malformed archive, and on an entry that is neither `name` nor below it. The name `.` admits any relative
/// path, and `/` also admits absolute ones, which lose their slash. The message may quote the archive.
pub fn for_each_entry(
    archive: impl Read,
    name: &Path,
    mut visit: impl FnMut(&Entry, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let budget = Cell::new(MAX_HEADER_BYTES);
    let mut archive = Archive::new(BudgetReader { inner: archive, budget: &budget });

    for raw in archive.entries()? {
        let raw = raw?;
        if raw.header().entry_type().is_pax_global_extensions() {
            continue;
        }

        let entry = Entry::parse(&raw, name)?;
        let mut contents = ExactReader(raw.take(entry.size()));

        budget.set(u64::MAX);
        visit(&entry, &mut contents).map_err(|error| in_file(&entry.path, &error))?;
        budget.set(MAX_HEADER_BYTES);
    }

    Ok(())
}

/// Re-encodes an untrusted archive, without special files and setuid bits.
///
/// # Errors
/// Fails like [`for_each_entry`], and on a path through an earlier symlink, which the receiver might follow.
pub fn rewrite(archive: impl Read, name: &Path, output: impl Write) -> io::Result<()> {
    let mut builder = Builder::new(output);
    let mut symlinks = Symlinks::default();
    for_each_entry(archive, name, |entry, contents| {
        symlinks.check(entry)?;
        Entry { mode: entry.mode & 0o1777, ..entry.clone() }.append(&mut builder, contents)
    })?;

    builder.into_inner()?.flush()
}

impl Entry {
    /// Returns the length of the contents, in bytes.
    pub fn size(&self) -> u64 {
        if let EntryKind::File(size) = self.kind { size } else { 0 }
    }

    /// Adds the entry to an archive, unless it is special.
    pub(super) fn append(&self, builder: &mut Builder<impl Write>, contents: impl Read) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_entry_type(match self.kind {
            EntryKind::Directory => EntryType::Directory,
            EntryKind::File(_) => EntryType::Regular,
            EntryKind::Symlink(_) => EntryType::Symlink,
            EntryKind::HardLink(_) => EntryType::Link,
            EntryKind::Special => return Ok(()),
        });
        header.set_size(self.size());
        header.set_mode(self.mode);
        header.set_uid(self.owner.uid.into());
        header.set_gid(self.owner.gid.into());
        header.set_mtime(self.modified);

        let path = or_dot(&self.path);
        match &self.kind {
            EntryKind::Symlink(target) | EntryKind::HardLink(target) => builder.append_link(&mut header, path, target),
            _ => builder.append_data(&mut header, path, ExactReader(contents.take(self.size()))),
        }
    }

    fn parse(raw: &tar::Entry<'_, impl Read>, name: &Path) -> io::Result<Self> {
        let header = raw.header();
        let target = raw.link_name()?.unwrap_or_default();
        let kind = match header.entry_type() {
            EntryType::Directory => EntryKind::Directory,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => EntryKind::File(raw.size()),
            EntryType::Symlink => EntryKind::Symlink(target.into_owned()),
            EntryType::Link => EntryKind::HardLink(confine(&target, name)?),
            _ => EntryKind::Special,
        };

        Ok(Self {
            path: confine(&raw.path()?, name)?,
            kind,
            mode: header.mode()? & 0o7777,
            owner: Owner { uid: id_or_root(header.uid()), gid: id_or_root(header.gid()) },
            modified: header.mtime().unwrap_or(0),
        })
    }
}

impl Symlinks {
    /// Fails if the entry is at or below a known symlink. Records it if it is one.
    fn check(&mut self, entry: &Entry) -> io::Result<()> {
        let original = if let EntryKind::HardLink(path) = &entry.kind { Some(path) } else { None };
        let original_dirs = original.into_iter().flat_map(|path| path.ancestors().skip(1));
        if entry.path.ancestors().chain(original_dirs).any(|path| self.contains(path)) {
            return Err(io::Error::other("the path leads through a symlink in the archive"));
        }

        if matches!(entry.kind, EntryKind::Symlink(_)) || original.is_some_and(|path| self.contains(path)) {
            self.hashes.insert(self.hasher.hash_one(&entry.path));
        }
        if self.hashes.len() > MAX_SYMLINKS {
            return Err(io::Error::other("the archive has too many symlinks"));
        }
        Ok(())
    }

    fn contains(&self, path: &Path) -> bool {
        self.hashes.contains(&self.hasher.hash_one(path))
    }
}

/// Adds the name of a file to an error.
pub(super) fn in_file(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{:?}: {error}", or_dot(path)))
}

pub(super) fn or_dot(path: &Path) -> &Path {
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}

/// Removes each `.` from a relative path that has no `..`.
pub(super) fn normalize(path: &Path) -> io::Result<PathBuf> {
    if path.as_os_str().len() > MAX_PATH_LEN {
        return Err(io::Error::other("the archive has a path that is too long"));
    }

    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::CurDir => {}
            _ => return Err(io::Error::other(format!("the archive's entry {path:?} leads out of the destination"))),
        }
    }

    Ok(normal)
}

/// Normalizes `path`, and checks that it is `name` or below it.
pub(super) fn confine(path: &Path, name: &Path) -> io::Result<PathBuf> {
    if name == Path::new("/") {
        return normalize(path.strip_prefix(name).unwrap_or(path));
    }

    let normal = normalize(path)?;
    if !normal.starts_with(normalize(name)?) {
        return Err(io::Error::other(format!("the archive's entry {path:?} was not requested")));
    }

    Ok(normal)
}

/// Converts an ID. Some libraries leave the field blank.
fn id_or_root(field: io::Result<u64>) -> u32 {
    field.ok().and_then(|id| id.try_into().ok()).unwrap_or(0)
}

impl<R: Read> Read for BudgetReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        let Some(left) = self.budget.get().checked_sub(length as u64) else {
            return Err(io::Error::other("the archive has a header that is too large"));
        };

        self.budget.set(left);
        Ok(length)
    }
}

impl<R: Read> Read for ExactReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        if length == 0 && !buffer.is_empty() && self.0.limit() > 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file was truncated during the copy"));
        }

        Ok(length)
    }
}
