//! The mount table. It is the driver's only memory: what is mounted where is there after a restart too, and nowhere else.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::io::Errno;
use rustix::mount::UnmountFlags;

/// One place where a file system can be seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The file system: the same for all its places.
    pub(crate) device: String,
    pub(crate) mount_point: PathBuf,
    /// What holds at this place: `nosuid`, `nosymfollow`.
    pub(crate) flags: String,
    /// Whether what is mounted below it appears in other namespaces as well.
    pub(crate) is_shared: bool,
    /// The kind of file system.
    pub(crate) fs_type: String,
    /// What holds for the file system as a whole: `mode=2770`, `gid=1000`.
    pub(crate) options: String,
}

/// All mounts that this thread sees, the oldest first.
pub(crate) struct MountTable(Vec<Mount>);

impl MountTable {
    pub(crate) fn read() -> io::Result<Self> {
        // Of the thread: a thread may have a mount namespace of its own.
        let bytes = fs::read("/proc/thread-self/mountinfo")?;
        Ok(Self(String::from_utf8_lossy(&bytes).lines().filter_map(parse).collect()))
    }

    /// What is mounted at `path`: of several mounts the one that is seen.
    pub(crate) fn at(&self, path: &Path) -> Option<&Mount> {
        let canonical = canonicalize(path);
        self.0.iter().rev().find(|mount| mount.mount_point == canonical)
    }

    /// The other places of the same file system.
    pub(crate) fn other_mounts(&self, mount: &Mount) -> impl Iterator<Item = &Mount> {
        let (device, mount_point) = (mount.device.clone(), mount.mount_point.clone());
        self.0.iter().filter(move |other| other.device == device && other.mount_point != mount_point)
    }

    /// The mount that `path` lies in.
    pub(crate) fn containing(&self, path: &Path) -> Option<&Mount> {
        let canonical = canonicalize(path);
        self.0.iter().filter(|mount| canonical.starts_with(&mount.mount_point)).max_by_key(|mount| mount.mount_point.as_os_str().len())
    }
}

/// The table knows no links.
fn canonicalize(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// A line of mountinfo: `36 35 0:52 / /run/x rw,nosuid shared:1 - tmpfs source rw,size=1024k`.
fn parse(line: &str) -> Option<Mount> {
    let (fields, superblock) = line.split_once(" - ")?;
    let fields: Vec<&str> = fields.split(' ').collect();
    let [_, _, device, _, path, flags, propagation @ ..] = fields.as_slice() else { return None };
    let mut superblock = superblock.splitn(3, ' ');
    let (fs_type, _source, options) = (superblock.next()?, superblock.next()?, superblock.next()?);
    Some(Mount {
        device: (*device).to_owned(),
        mount_point: unescape(path).into(),
        flags: (*flags).to_owned(),
        is_shared: propagation.iter().any(|field| field.starts_with("shared:")),
        fs_type: fs_type.to_owned(),
        options: options.to_owned(),
    })
}

/// What would end a field or a line is written as three octal digits.
fn unescape(path: &str) -> String {
    let escaped = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\043", "#"), ("\\134", "\\")];
    escaped.iter().fold(path.to_owned(), |path, (code, decoded)| path.replace(code, decoded))
}

/// Unmounts all that is mounted at `path`. What is still in use goes out of sight now, and ends with its last user.
pub(crate) fn unmount(path: &Path) -> io::Result<()> {
    loop {
        match rustix::mount::unmount(path, UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            // No mount is left there, or no folder.
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(Errno::BUSY) => {
                tracing::warn!(path = %path.display(), "this volume is still in use; it is detached, and ends with its last user");
                rustix::mount::unmount(path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removes an empty folder, if it is there.
pub(crate) fn remove_dir(path: &Path) -> io::Result<()> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_topmost_mount_and_unescapes_paths() {
        let table = "\
            22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            40 22 0:50 / /nowhere/a\\040b\\134c rw,nosuid,nosymfollow - tmpfs none rw,size=1024k,mode=2770,gid=7\n\
            41 40 0:51 / /nowhere/a\\040b\\134c rw shared:7 master:2 - ramfs none rw\n\
            42 22 0:50 / /nowhere/other rw - tmpfs none rw,size=1024k\n";
        let table = MountTable(table.lines().filter_map(parse).collect());
        let top = table.at(Path::new("/nowhere/a b\\c")).expect("a mount");
        assert_eq!((top.fs_type.as_str(), top.device.as_str(), top.is_shared), ("ramfs", "0:51", true));
        assert!(table.other_mounts(top).next().is_none());
        let other = table.at(Path::new("/nowhere/other")).expect("a mount");
        let other_mounts: Vec<_> = table.other_mounts(other).collect();
        assert_eq!(other_mounts.len(), 1);
        assert_eq!(other_mounts[0].flags, "rw,nosuid,nosymfollow");
        assert_eq!(other_mounts[0].options, "rw,size=1024k,mode=2770,gid=7");
        assert!(table.at(Path::new("/nowhere")).is_none(), "a folder in a mount is none");
        assert_eq!(table.containing(Path::new("/nowhere/other/x")), Some(other));
        assert_eq!(
            table.containing(Path::new("/nowhere/otherwise")).map(|mount| mount.mount_point.as_path()),
            Some(Path::new("/"))
        );
    }
}
