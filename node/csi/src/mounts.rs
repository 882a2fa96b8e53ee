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
    pub(crate) place: PathBuf,
    /// What holds at this place: `nosuid`, `nosymfollow`.
    pub(crate) flags: String,
    /// Whether what is mounted below it appears in other namespaces as well.
    pub(crate) is_shared: bool,
    /// The kind of file system.
    pub(crate) kind: String,
    /// What holds for the file system as a whole: `mode=2770`, `gid=1000`.
    pub(crate) options: String,
}

/// All mounts that this thread sees, the oldest first.
pub(crate) struct Table(Vec<Mount>);

impl Table {
    pub(crate) fn read() -> io::Result<Self> {
        // Of the thread: a thread may have a mount namespace of its own.
        let bytes = fs::read("/proc/thread-self/mountinfo")?;
        Ok(Self(String::from_utf8_lossy(&bytes).lines().filter_map(parse).collect()))
    }

    /// What is mounted at `path`: of several mounts the one that is seen.
    pub(crate) fn at(&self, path: &Path) -> Option<&Mount> {
        let real = real(path);
        self.0.iter().rev().find(|mount| mount.place == real)
    }

    /// The other places of the same file system.
    pub(crate) fn elsewhere(&self, mount: &Mount) -> impl Iterator<Item = &Mount> {
        let (device, place) = (mount.device.clone(), mount.place.clone());
        self.0.iter().filter(move |other| other.device == device && other.place != place)
    }

    /// The mount that `path` lies in.
    pub(crate) fn around(&self, path: &Path) -> Option<&Mount> {
        let real = real(path);
        self.0.iter().filter(|mount| real.starts_with(&mount.place)).max_by_key(|mount| mount.place.as_os_str().len())
    }
}

/// The table knows no links.
fn real(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// A line of mountinfo: `36 35 0:52 / /run/x rw,nosuid shared:1 - tmpfs source rw,size=1024k`.
fn parse(line: &str) -> Option<Mount> {
    let (place, system) = line.split_once(" - ")?;
    let place: Vec<&str> = place.split(' ').collect();
    let [_, _, device, _, path, flags, propagation @ ..] = place.as_slice() else { return None };
    let mut system = system.splitn(3, ' ');
    let (kind, _source, options) = (system.next()?, system.next()?, system.next()?);
    Some(Mount {
        device: (*device).to_owned(),
        place: unescape(path).into(),
        flags: (*flags).to_owned(),
        is_shared: propagation.iter().any(|word| word.starts_with("shared:")),
        kind: kind.to_owned(),
        options: options.to_owned(),
    })
}

/// What would end a field or a line is written as three octal digits.
fn unescape(path: &str) -> String {
    let escaped = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\043", "#"), ("\\134", "\\")];
    escaped.iter().fold(path.to_owned(), |path, (code, letter)| path.replace(code, letter))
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
pub(crate) fn remove_folder(path: &Path) -> io::Result<()> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mount_that_is_seen_counts_and_paths_are_as_they_are() {
        let table = "\
            22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            40 22 0:50 / /nowhere/a\\040b\\134c rw,nosuid,nosymfollow - tmpfs none rw,size=1024k,mode=2770,gid=7\n\
            41 40 0:51 / /nowhere/a\\040b\\134c rw shared:7 master:2 - ramfs none rw\n\
            42 22 0:50 / /nowhere/other rw - tmpfs none rw,size=1024k\n";
        let table = Table(table.lines().filter_map(parse).collect());
        let top = table.at(Path::new("/nowhere/a b\\c")).expect("a mount");
        assert_eq!((top.kind.as_str(), top.device.as_str(), top.is_shared), ("ramfs", "0:51", true));
        assert!(table.elsewhere(top).next().is_none());
        let other = table.at(Path::new("/nowhere/other")).expect("a mount");
        let elsewhere: Vec<_> = table.elsewhere(other).collect();
        assert_eq!(elsewhere.len(), 1);
        assert_eq!(elsewhere[0].flags, "rw,nosuid,nosymfollow");
        assert_eq!(elsewhere[0].options, "rw,size=1024k,mode=2770,gid=7");
        assert!(table.at(Path::new("/nowhere")).is_none(), "a folder in a mount is none");
        assert_eq!(table.around(Path::new("/nowhere/other/x")), Some(other));
        assert_eq!(
            table.around(Path::new("/nowhere/otherwise")).map(|mount| mount.place.as_path()),
            Some(Path::new("/"))
        );
    }
}
