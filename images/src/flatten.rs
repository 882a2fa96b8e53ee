//! Merges the layers of an OCI image into one tar stream, without extracting anything.
//!
//! Layers are untrusted. They are applied to a tree in memory (OCI image specification, `layer.md`), and the output is
//! generated from that tree. Its paths are therefore unique, relative and free of `..`, and the parent of each entry
//! is a directory that precedes it.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use tar::{Builder, EntryType, Header};

use crate::member::{Member, invalid};
use crate::space::Footprint;

/// Bounds the memory for headers and paths. Enough for about a million files.
const MAX_METADATA_BYTES: usize = 1 << 30;
/// Linux's `NAME_MAX`, `PATH_MAX` and `MAXSYMLINKS`.
const MAX_NAME_LEN: usize = 255;
const MAX_PATH_LEN: usize = 4095;
const MAX_SYMLINKS: usize = 40;
/// The block size of common file systems.
const BLOCK_BYTES: u64 = 4096;
/// Room for an inode and a directory entry with the longest name.
const ENTRY_BYTES: u64 = 512;
const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
const CAPABILITY_XATTR: &str = "security.capability";
/// `CAP_NET_RAW` and `CAP_MKNOD`, which containers have under Docker and lack here.
const WITHHELD_CAPABILITIES: u32 = (1 << 13) | (1 << 27);

/// The file system that results from a stack of layers.
pub struct Tree<R> {
    layers: Vec<R>,
    /// Hard links share an inode. The root directory has no entry.
    entries: BTreeMap<PathBuf, Rc<Inode>>,
    budget: Budget,
}

struct Inode {
    kind: EntryType,
    mode: u32,
    uid: u32,
    gid: u32,
    mtime: u32,
    /// The target of a link.
    target: PathBuf,
    /// PAX records.
    xattrs: Vec<(String, Vec<u8>)>,
    /// The location of a regular file's contents.
    layer: usize,
    offset: u64,
    size: u64,
}

impl<R: Read + Seek> Tree<R> {
    /// Returns an empty tree.
    pub fn new() -> Self {
        Self::with_limit(MAX_METADATA_BYTES)
    }

    /// Returns an empty tree that accepts about `bytes` of headers and paths.
    pub fn with_limit(bytes: usize) -> Self {
        Self { layers: Vec::new(), entries: BTreeMap::new(), budget: Budget(Cell::new(bytes)) }
    }

    /// Applies an uncompressed layer on top of the previous ones.
    pub fn apply(&mut self, mut layer: R) -> io::Result<()> {
        layer.rewind()?;
        let mut added = Vec::new();
        let mut archive = Metered { inner: &mut layer, budget: &self.budget };
        while let Some(member) = Member::read(&mut archive)? {
            let path = clean(OsStr::from_bytes(&member.path).as_ref());
            let Some(parent) = path.parent() else { continue };
            let Some(name) = path.file_name() else { continue };

            // Whiteouts affect only lower layers, so they are applied before any addition.
            match name.as_bytes().strip_prefix(WHITEOUT_PREFIX) {
                Some(_) if name.as_bytes() == OPAQUE_WHITEOUT => remove_children(&mut self.entries, parent),
                Some(b"" | b"." | b"..") => return Err(at(&path, invalid("invalid whiteout"))),
                Some(name) => remove(&mut self.entries, &parent.join(OsStr::from_bytes(name))),
                None => {
                    let inode = Inode::new(member, self.layers.len()).map_err(|error| at(&path, error))?;
                    added.push((inode, path));
                }
            }
        }

        self.layers.push(layer);
        for (inode, path) in added {
            self.add(&path, inode).map_err(|error| at(&path, error))?;
        }

        Ok(())
    }

    /// Estimates the room that the tree takes when it is extracted.
    pub fn footprint(&self) -> Footprint {
        let mut seen = HashSet::new();
        let mut bytes = self.entries.len() as u64 * ENTRY_BYTES;
        for inode in self.entries.values() {
            if seen.insert(Rc::as_ptr(inode)) {
                bytes = bytes.saturating_add(inode.blocks().saturating_mul(BLOCK_BYTES));
            }
        }

        // tmpfs counts each hard link as an inode.
        Footprint { bytes, inodes: self.entries.len() as u64 }
    }

    /// Writes the tree as a tar archive. Device nodes are left out, because they would bypass the container's `/dev`.
    pub fn write(mut self, output: impl Write) -> io::Result<()> {
        let mut archive = Builder::new(output);
        let mut first_paths: HashMap<*const Inode, &Path> = HashMap::new();
        for (path, inode) in &self.entries {
            let first = *first_paths.entry(Rc::as_ptr(inode)).or_insert(path);
            match inode.kind {
                EntryType::Char | EntryType::Block => {}
                _ if first != path => inode.write_header(&mut archive, path, EntryType::Link, first)?,
                kind => {
                    inode.write_header(&mut archive, path, kind, &inode.target)?;
                    if kind.is_file() {
                        let copied = inode.copy(&mut self.layers[inode.layer], archive.get_mut());
                        copied.map_err(|error| at(path, error))?;
                    }
                }
            }
        }

        archive.into_inner()?.flush()
    }

    fn add(&mut self, path: &Path, inode: Inode) -> io::Result<()> {
        let inode = match inode.kind {
            EntryType::Link => {
                let target_path = self.resolve(&clean(&inode.target))?;
                match self.entries.get(&target_path) {
                    Some(target) if !target.kind.is_dir() => Rc::clone(target),
                    _ => return Err(invalid("the hard link's target is not a file in the image")),
                }
            }
            _ => Rc::new(inode),
        };

        let path = self.resolve(path)?;
        for parent in path.ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty()) {
            if self.entries.get(parent).is_some_and(|parent| parent.kind.is_dir()) {
                break;
            }
            self.insert(parent.to_owned(), Rc::new(Inode::implied_directory()))?;
        }

        if !inode.kind.is_dir() {
            remove_children(&mut self.entries, &path);
        }

        self.insert(path, inode)
    }

    fn insert(&mut self, path: PathBuf, inode: Rc<Inode>) -> io::Result<()> {
        let bytes = path.as_os_str().as_bytes();
        if bytes.contains(&0) || path.iter().any(|name| name.len() > MAX_NAME_LEN) {
            return Err(invalid("invalid file name"));
        }

        self.budget.spend(bytes.len() + size_of::<Inode>())?;
        self.entries.insert(path, inode);
        Ok(())
    }

    /// Follows the symbolic links in all but the last component of a clean path, as if the tree were the root.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let mut pending: Vec<Component> = path.components().rev().collect();
        let mut resolved = PathBuf::new();
        let mut followed = 0;
        while let Some(component) = pending.pop() {
            step(&mut resolved, component);
            if resolved.as_os_str().len() > MAX_PATH_LEN || followed > MAX_SYMLINKS {
                return Err(invalid("the path is too long or has too many symbolic links"));
            }

            if let Some(link) = self.entries.get(&resolved)
                && link.kind.is_symlink()
                && !pending.is_empty()
            {
                self.budget.spend(link.target.as_os_str().len())?;
                followed += 1;
                resolved.pop();
                pending.extend(link.target.components().rev());
            }
        }

        Ok(resolved)
    }
}

impl Inode {
    fn new(member: Member, layer: usize) -> io::Result<Self> {
        let mut xattrs = Vec::new();
        for (key, mut value) in member.records {
            if key.starts_with("GNU.sparse.") {
                return Err(invalid("sparse files are not supported"));
            }

            let name = key.strip_prefix("SCHILY.xattr.").unwrap_or_default();
            if name == CAPABILITY_XATTR {
                mask_capabilities(&mut value);
            }
            if is_kept_xattr(name) {
                xattrs.push((key, value));
            }
        }

        let header = member.header;
        let kind = match header.entry_type() {
            // Archives from before POSIX mark directories with a slash.
            EntryType::Regular if member.path.ends_with(b"/") => EntryType::Directory,
            EntryType::Regular | EntryType::Continuous => EntryType::Regular,
            kind @ (EntryType::Directory | EntryType::Symlink | EntryType::Link) => kind,
            kind @ (EntryType::Fifo | EntryType::Char | EntryType::Block) => kind,
            kind => return Err(invalid(&format!("entries of type {kind:?} are not supported"))),
        };

        let is_link = kind.is_symlink() || kind.is_hard_link();
        let target = if is_link { member.link_target } else { Vec::new() };
        if (kind.is_symlink() && target.is_empty()) || target.len() > MAX_PATH_LEN || target.contains(&0) {
            return Err(invalid("invalid link target"));
        }

        // Some builders leave numeric fields blank, which Go reads as zero.
        let id = |id: io::Result<u64>| u32::try_from(id.unwrap_or(0)).map_err(|_| invalid("invalid owner"));
        Ok(Self {
            kind,
            mode: header.mode().unwrap_or(0) & 0o7777,
            uid: id(header.uid())?,
            gid: id(header.gid())?,
            mtime: header.mtime().unwrap_or(0).try_into().unwrap_or(0),
            target: OsStr::from_bytes(&target).into(),
            xattrs,
            layer,
            offset: member.offset,
            size: member.size,
        })
    }

    fn blocks(&self) -> u64 {
        let contents = if self.kind.is_file() { self.size.div_ceil(BLOCK_BYTES) } else { 1 };
        let xattr_bytes: usize = self.xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
        contents + (xattr_bytes as u64).div_ceil(BLOCK_BYTES)
    }

    fn implied_directory() -> Self {
        let kind = EntryType::Directory;
        let target = PathBuf::new();
        let xattrs = Vec::new();
        Self { kind, mode: 0o755, uid: 0, gid: 0, mtime: 0, target, xattrs, layer: 0, offset: 0, size: 0 }
    }

    fn write_header(
        &self,
        archive: &mut Builder<impl Write>,
        path: &Path,
        kind: EntryType,
        target: &Path,
    ) -> io::Result<()> {
        let mut header = Header::new_gnu();
        // GNU long names, unlike the header's own fields, hold any name unchanged.
        for (kind, name) in [(EntryType::GNULongName, path), (EntryType::GNULongLink, target)] {
            if !name.as_os_str().is_empty() {
                let name = [name.as_os_str().as_bytes(), b"\0"].concat();
                header.set_entry_type(kind);
                header.set_size(name.len() as u64);
                header.set_cksum();
                archive.append(&header, name.as_slice())?;
            }
        }

        if !kind.is_hard_link() {
            archive.append_pax_extensions(self.xattrs.iter().map(|(key, value)| (key.as_str(), value.as_slice())))?;
        }

        header.set_entry_type(kind);
        header.set_size(if kind.is_file() { self.size } else { 0 });
        header.set_mode(self.mode);
        header.set_uid(self.uid.into());
        header.set_gid(self.gid.into());
        header.set_mtime(self.mtime.into());
        header.set_cksum();
        archive.get_mut().write_all(header.as_bytes())
    }

    /// Copies the contents, padded to a tar block.
    fn copy(&self, layer: &mut (impl Read + Seek), output: &mut impl Write) -> io::Result<()> {
        layer.seek(SeekFrom::Start(self.offset))?;
        let copied = io::copy(&mut layer.take(self.size), output)?;
        if copied != self.size {
            return Err(invalid("the layer is truncated"));
        }

        let padding = (self.size.wrapping_neg() % 512) as usize;
        output.write_all(&[0; 512][..padding])
    }
}

impl<R: Read + Seek> Default for Tree<R> {
    fn default() -> Self {
        Self::new()
    }
}

/// Keeps file capabilities and user attributes. Those of overlayfs would redirect lookups in the container's root.
fn is_kept_xattr(name: &str) -> bool {
    let is_user = name.starts_with("user.") && !name.starts_with("user.overlay.");
    name == CAPABILITY_XATTR || (is_user && name.len() <= MAX_NAME_LEN && !name.contains('\0'))
}

/// Edits the permitted set of a `struct vfs_cap_data`. `execve` fails if it cannot grant all of them (capabilities(7)),
/// although a program such as `ping` works without.
fn mask_capabilities(value: &mut [u8]) {
    if let Some(permitted) = value.get_mut(4..).and_then(<[u8]>::first_chunk_mut) {
        *permitted = (u32::from_le_bytes(*permitted) & !WITHHELD_CAPABILITIES).to_le_bytes();
    }
}

/// Makes `path` relative to the root, which `..` cannot leave.
pub fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        step(&mut cleaned, component);
    }
    cleaned
}

fn step(path: &mut PathBuf, component: Component) {
    match component {
        Component::Normal(name) => path.push(name),
        Component::ParentDir => _ = path.pop(),
        Component::RootDir => path.clear(),
        Component::CurDir | Component::Prefix(_) => {}
    }
}

fn remove(entries: &mut BTreeMap<PathBuf, Rc<Inode>>, path: &Path) {
    entries.remove(path);
    remove_children(entries, path);
}

fn remove_children(entries: &mut BTreeMap<PathBuf, Rc<Inode>>, dir: &Path) {
    // Paths sort by component, so descendants directly follow their directory.
    let following = entries.range(dir.to_owned()..).map(|(path, _)| path).skip_while(|path| *path == dir);
    let children: Vec<PathBuf> = following.take_while(|path| path.starts_with(dir)).cloned().collect();
    for child in children {
        entries.remove(&child);
    }
}

fn at(path: &Path, error: io::Error) -> io::Error {
    let path: String = path.to_string_lossy().chars().take(MAX_NAME_LEN).collect();
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// The number of bytes of metadata that may still be read.
struct Budget(Cell<usize>);

impl Budget {
    fn spend(&self, bytes: usize) -> io::Result<()> {
        let remaining =
            self.0.get().checked_sub(bytes).ok_or_else(|| invalid("too many files, or oversized headers"))?;
        self.0.set(remaining);
        Ok(())
    }
}

/// A reader that charges a budget.
struct Metered<'a, R> {
    inner: R,
    budget: &'a Budget,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.budget.spend(length)?;
        Ok(length)
    }
}

impl<R: Seek> Seek for Metered<'_, R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.inner.seek(position)
    }
}
