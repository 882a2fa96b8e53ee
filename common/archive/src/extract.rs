//! Extracts an archive into a directory that may be changing.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use nix::unistd::fchownat;
use nova_linux::files::proc_fd_path;
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, fchmod, linkat, mkdirat, openat, openat2, renameat, statat,
    symlinkat, unlinkat,
};
use rustix::io::Errno;
use rustix::rand::{GetRandomFlags, getrandom};

use super::entry::{Entry, EntryKind, Owner, confine, for_each_entry, or_dot};

const DIR_FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
const CREATE_FLAGS: OFlags = OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::EXCL).union(OFlags::CLOEXEC);
/// Size of one write, in bytes. Each is a round trip on virtio-fs.
const CHUNK_SIZE: usize = 128 * 1024;

/// The side on which an archive is extracted.
#[derive(Debug, Clone, Copy)]
pub enum Destination {
    /// The archive is hostile. No symlink is followed, and none is created that leads out of the copy. Files belong to
    /// the caller, and have no setuid bits.
    Host {
        /// Fails unless a directory has room for a file of this many bytes.
        check_space: fn(&Path, u64) -> io::Result<()>,
    },
    /// The caller's root is the container's, so symlinks to directories are followed.
    Guest {
        /// The owner of new files, or `None` for the archive's owners and setuid bits.
        owner: Option<Owner>,
    },
}

/// The special files and symlinks that were not extracted.
#[derive(Debug, Default)]
pub struct Skipped {
    pub count: u64,
    pub first: Option<PathBuf>,
}

struct Extractor {
    dir: File,
    destination: Destination,
    /// A file has this name until it is complete, so that a failed copy leaves the old one.
    temp_name: PathBuf,
    /// The inodes of the extracted files, which are the only valid targets of hard links.
    inodes: HashSet<u64>,
}

/// Extracts an archive of `name` into `dir`, a path without symlinks. Directories are merged, and files are replaced.
///
/// # Errors
/// Fails like [`for_each_entry`], and if a directory would replace a file or the reverse. Earlier entries remain.
pub fn extract(archive: impl Read, name: &Path, dir: &Path, destination: Destination) -> io::Result<Skipped> {
    let top = confine(name, name)?;
    let dir = openat2(CWD, dir, DIR_FLAGS, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into();

    let mut suffix = [0; 8];
    getrandom(&mut suffix, GetRandomFlags::INSECURE)?;
    let temp_name = format!(".nova-cp-{:x}", u64::from_ne_bytes(suffix)).into();

    let mut extractor = Extractor { dir, destination, temp_name, inodes: HashSet::new() };
    let mut skipped = Skipped::default();
    for_each_entry(archive, name, |entry, contents| {
        if destination.accepts(entry, &top) {
            return extractor.add(entry, contents);
        }

        skipped.count += 1;
        skipped.first.get_or_insert_with(|| entry.path.clone());
        Ok(())
    })?;

    Ok(skipped)
}

impl Destination {
    fn accepts(self, entry: &Entry, top: &Path) -> bool {
        match (&entry.kind, self) {
            (EntryKind::Special, _) => false,
            (EntryKind::Symlink(target), Self::Host { .. }) => stays_below(top, &entry.path, target),
            _ => true,
        }
    }
}

/// Returns whether the symlink at `link` leads to a path in `top`. A `..` after a name does not qualify, because that
/// name may be another symlink.
fn stays_below(top: &Path, link: &Path, target: &Path) -> bool {
    let steps: Vec<_> = target.components().filter(|step| *step != Component::CurDir).collect();
    let ascents = steps.iter().take_while(|step| **step == Component::ParentDir).count();

    let descends = steps[ascents..].iter().all(|step| matches!(step, Component::Normal(_)));
    descends && link.ancestors().nth(ascents + 1).is_some_and(|dir| dir.starts_with(top))
}

impl Extractor {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> io::Result<()> {
        if entry.kind == EntryKind::Directory {
            return self.create_dirs(&entry.path, entry).map(drop);
        }

        let (parent, name) = split(&entry.path)?;
        let dir = self.create_dirs(parent, entry)?;
        self.check_space(&dir, entry.size())?;

        let created = match &entry.kind {
            EntryKind::Symlink(target) => self.create_symlink(&dir, entry, target),
            EntryKind::HardLink(target) => self.create_hard_link(&dir, target),
            _ => self.create_file(&dir, entry, contents),
        };
        let result = created.and_then(|()| Ok(renameat(&dir, &self.temp_name, &dir, name)?));

        // A rename between two links to one file also leaves the old name.
        let _ = unlinkat(&dir, &self.temp_name, AtFlags::empty());
        result
    }

    /// Opens the directory `path`, which is `entry` or its parent. Existing directories keep their attributes.
    fn create_dirs(&self, path: &Path, entry: &Entry) -> io::Result<File> {
        match self.open_dir(&self.dir, path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }

        let mut dir = self.dir.try_clone()?;
        let mut reached = PathBuf::new();
        for name in path.iter().map(Path::new) {
            reached.push(name);
            let mode = if reached == entry.path { entry.mode | 0o700 } else { 0o755 };

            self.check_space(&dir, 0)?;
            match mkdirat(&dir, name, Mode::from_raw_mode(mode & 0o1777)) {
                Ok(()) => self.set_owner(&dir, name, entry)?,
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            dir = self.open_dir(&dir, name)?;
        }

        Ok(dir)
    }

    fn open_dir(&self, parent: &File, path: &Path) -> io::Result<File> {
        let resolve = match self.destination {
            Destination::Host { .. } => ResolveFlags::NO_SYMLINKS,
            Destination::Guest { .. } => ResolveFlags::NO_MAGICLINKS,
        };

        match openat2(parent, or_dot(path), DIR_FLAGS, Mode::empty(), resolve) {
            Err(Errno::LOOP) => Err(io::Error::other("a symlink is in the way; copy to a new directory")),
            opened => Ok(opened?.into()),
        }
    }

    fn create_file(&mut self, dir: &File, entry: &Entry, contents: &mut dyn Read) -> io::Result<()> {
        let permissions = Mode::from_raw_mode(entry.mode & 0o777);
        let mut file = File::from(openat(dir, &self.temp_name, CREATE_FLAGS, permissions)?);
        io::copy(&mut BufReader::with_capacity(CHUNK_SIZE, contents), &mut file)?;

        if let Some(time) = UNIX_EPOCH.checked_add(Duration::from_secs(entry.modified)) {
            file.set_modified(time)?;
        }

        self.set_owner(dir, &self.temp_name, entry)?;
        if matches!(self.destination, Destination::Guest { owner: None }) {
            fchmod(&file, Mode::from_raw_mode(entry.mode))?;
        }

        self.inodes.insert(file.metadata()?.ino());
        Ok(())
    }

    fn create_symlink(&self, dir: &File, entry: &Entry, target: &Path) -> io::Result<()> {
        symlinkat(target, dir, &self.temp_name)?;
        self.set_owner(dir, &self.temp_name, entry)
    }

    fn create_hard_link(&self, dir: &File, target: &Path) -> io::Result<()> {
        let (parent, name) = split(target)?;
        linkat(self.open_dir(&self.dir, parent)?, name, dir, &self.temp_name, AtFlags::empty())?;

        // A symlink can reuse the inode of a replaced file, and would lead elsewhere from its new directory.
        let linked = statat(dir, &self.temp_name, AtFlags::SYMLINK_NOFOLLOW)?;
        if !FileType::from_raw_mode(linked.st_mode).is_file() || !self.inodes.contains(&linked.st_ino) {
            return Err(io::Error::other("the target of the hard link is not a file of the archive"));
        }
        Ok(())
    }

    fn set_owner(&self, dir: &File, name: &Path, entry: &Entry) -> io::Result<()> {
        let Destination::Guest { owner } = self.destination else { return Ok(()) };
        let Owner { uid, gid } = owner.unwrap_or(entry.owner);

        match fchownat(dir, name, Some(uid.into()), Some(gid.into()), nix::fcntl::AtFlags::AT_SYMLINK_NOFOLLOW) {
            // Archives carry the IDs of host users, which a rootless container may lack. The file stays root's.
            Err(nix::errno::Errno::EINVAL) if entry.mode & 0o6000 == 0 => Ok(()),
            result => Ok(result?),
        }
    }

    fn check_space(&self, dir: &File, bytes: u64) -> io::Result<()> {
        match self.destination {
            Destination::Host { check_space } => check_space(&proc_fd_path(dir), bytes),
            Destination::Guest { .. } => Ok(()),
        }
    }
}

fn split(path: &Path) -> io::Result<(&Path, &OsStr)> {
    path.parent().zip(path.file_name()).ok_or_else(|| Errno::ISDIR.into())
}
