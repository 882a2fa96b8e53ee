//! The kernel mount table. It is the driver's only state and survives driver restarts.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::io::Errno;
use rustix::mount::UnmountFlags;

/// An entry of `mountinfo`. See proc_pid_mountinfo(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The `major:minor` device number, shared by all mounts of a file system.
    pub(crate) device: String,
    pub(crate) mount_point: PathBuf,
    /// Per-mount options, such as `nosuid` and `nosymfollow`.
    pub(crate) flags: String,
    /// Whether mounts below it propagate to other namespaces.
    pub(crate) is_shared: bool,
    pub(crate) fs_type: String,
    /// Per-superblock options, such as `mode=2770` and `gid=1000`.
    pub(crate) options: String,
}

/// The mounts visible to this thread, oldest first.
pub(crate) struct MountTable(Vec<Mount>);

impl MountTable {
    pub(crate) fn read() -> io::Result<Self> {
        // A thread may have its own mount namespace.
        let bytes = fs::read("/proc/thread-self/mountinfo")?;
        Ok(Self(String::from_utf8_lossy(&bytes).lines().filter_map(parse).collect()))
    }

    /// Returns the topmost mount at `path`.
    pub(crate) fn at(&self, path: &Path) -> Option<&Mount> {
        let canonical = canonicalize(path);
        self.0.iter().rev().find(|mount| mount.mount_point == canonical)
    }

    /// Returns the other mounts of the same file system.
    pub(crate) fn other_mounts(&self, mount: &Mount) -> impl Iterator<Item = &Mount> {
        let (device, mount_point) = (mount.device.clone(), mount.mount_point.clone());
        self.0.iter().filter(move |other| other.device == device && other.mount_point != mount_point)
    }

    /// Returns the mount that contains `path`.
    pub(crate) fn containing(&self, path: &Path) -> Option<&Mount> {
        let canonical = canonicalize(path);
        let ancestors = self.0.iter().filter(|mount| canonical.starts_with(&mount.mount_point));
        ancestors.max_by_key(|mount| mount.mount_point.as_os_str().len())
    }
}

/// Resolves symlinks if possible, since the mount table holds canonical paths.
fn canonicalize(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Parses a mountinfo line, such as `36 35 0:52 / /run/x rw,nosuid shared:1 - tmpfs source rw,size=1024k`.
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

/// Decodes the octal escapes that the kernel uses for separator characters.
fn unescape(path: &str) -> String {
    let escaped = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\043", "#"), ("\\134", "\\")];
    escaped.iter().fold(path.to_owned(), |path, (code, decoded)| path.replace(code, decoded))
}

/// Unmounts everything at `path`. A busy mount is detached lazily.
pub(crate) fn unmount(path: &Path) -> io::Result<()> {
    loop {
        match rustix::mount::unmount(path, UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            // Nothing is mounted there, or the directory does not exist.
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(Errno::BUSY) => {
                tracing::warn!(path = %path.display(), "volume is still in use; detaching it lazily");
                rustix::mount::unmount(path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removes an empty directory if it exists.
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
        let top = table.at(Path::new("/nowhere/a b\\c")).unwrap();
        assert_eq!((top.fs_type.as_str(), top.device.as_str(), top.is_shared), ("ramfs", "0:51", true));
        assert!(table.other_mounts(top).next().is_none());
        let other = table.at(Path::new("/nowhere/other")).unwrap();
        let other_mounts: Vec<_> = table.other_mounts(other).collect();
        assert_eq!(other_mounts.len(), 1);
        assert_eq!(other_mounts[0].flags, "rw,nosuid,nosymfollow");
        assert_eq!(other_mounts[0].options, "rw,size=1024k,mode=2770,gid=7");
        assert!(table.at(Path::new("/nowhere")).is_none(), "a plain directory is not a mount point");
        assert_eq!(table.containing(Path::new("/nowhere/other/x")), Some(other));
        assert_eq!(table.containing(Path::new("/nowhere/otherwise")).unwrap().mount_point, Path::new("/"));
    }
}
