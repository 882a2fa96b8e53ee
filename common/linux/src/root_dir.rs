//! File access inside a container's root.
//!
//! The image and the running container choose the symlinks, and `nova-init` of a process guest can see the host's
//! files. Every lookup therefore uses `openat2(2)` with `RESOLVE_IN_ROOT`.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, mkdirat, openat, openat2, readlinkat, renameat, unlinkat};
use rustix::io::Errno;

use crate::files::proc_fd_path;

/// Maximum size of a file that is read, in bytes.
const MAX_FILE_SIZE: u64 = 4 << 20;
/// Maximum number of steps when creating a directory, counting missing ancestors and dangling symlinks.
const MAX_CREATE_STEPS: u32 = 256;
/// Maximum number of components in a traced lookup, including those of symlinks.
const MAX_TRACE_STEPS: usize = 256;
/// Maximum number of attempts at a lookup that the kernel aborts because of a concurrent rename or mount.
const MAX_LOOKUP_ATTEMPTS: usize = 32;
const PATH_FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
const CREATE_FLAGS: OFlags = OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::EXCL).union(OFlags::CLOEXEC);

/// A directory that no path or symlink can leave.
#[derive(Debug)]
pub struct RootDir {
    fd: OwnedFd,
    resolve: ResolveFlags,
}

/// The route of a path lookup. Its paths are absolute in the root, and have no symlinks.
#[derive(Debug)]
pub struct Lookup {
    /// The directories that it passes through.
    pub dirs: Vec<PathBuf>,
    /// The path at which it ends.
    pub end: PathBuf,
}

impl RootDir {
    /// Opens the directory `path` as the root.
    pub fn new(path: &Path) -> io::Result<Self> {
        let fd = rustix::fs::open(path, PATH_FLAGS | OFlags::DIRECTORY, Mode::empty())?;
        Ok(Self { fd, resolve: ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS })
    }

    /// Also refuses to enter mounts, such as volumes and the host's directories.
    pub fn without_mounts(self) -> Self {
        Self { resolve: self.resolve | ResolveFlags::NO_XDEV, ..self }
    }

    /// Opens `path` with `O_PATH`, following symlinks.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        let attempts = std::iter::repeat_with(|| openat2(&self.fd, path, PATH_FLAGS, Mode::empty(), self.resolve));
        let result = attempts.take(MAX_LOOKUP_ATTEMPTS).find(|result| !matches!(result, Err(Errno::AGAIN)));
        Ok(result.unwrap_or(Err(Errno::AGAIN))?.into())
    }

    /// Returns the absolute path of `file` inside the root, without symlinks.
    pub fn path_of(&self, file: &File) -> io::Result<PathBuf> {
        let root = fs::read_link(proc_fd_path(&self.fd))?;
        let path = fs::read_link(proc_fd_path(file))?;
        Ok(Path::new("/").join(path.strip_prefix(root).map_err(io::Error::other)?))
    }

    /// Follows `path`, which need not exist. Stops early in a symlink loop.
    pub fn trace(&self, path: &Path) -> Lookup {
        let mut lookup = Lookup { dirs: Vec::new(), end: PathBuf::from("/") };
        self.follow(path, &mut lookup);
        lookup
    }

    /// Reads a regular file. Devices and FIFOs are never opened.
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let found = self.open(path)?;
        let metadata = found.metadata()?;
        if !metadata.is_file() || metadata.len() > MAX_FILE_SIZE {
            return Err(io::Error::other(format!("not a regular file of at most {MAX_FILE_SIZE} bytes")));
        }

        // `O_NONBLOCK`, because the container may hold a lease on the file.
        let file = rustix::fs::open(proc_fd_path(&found), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
        let mut bytes = Vec::new();
        File::from(file).take(MAX_FILE_SIZE).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Atomically replaces `path`, even if it is a symlink, with a world-readable file. Creates missing ancestors.
    pub fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        const TEMP_NAME: &str = ".nova-new";
        let (parent, name) = split(path)?;
        let dir = self.create_dir(parent)?;
        let _ = unlinkat(&dir, TEMP_NAME, AtFlags::empty());
        let mut file = File::from(openat(&dir, TEMP_NAME, CREATE_FLAGS, Mode::empty())?);
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(bytes)?;
        Ok(renameat(&dir, TEMP_NAME, &dir, name)?)
    }

    /// Removes a file or a symlink.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = split(path)?;
        Ok(unlinkat(self.open(parent)?, name, AtFlags::empty())?)
    }

    /// Opens `path`, creating it and its ancestors as directories if it is missing.
    pub fn create_dir(&self, path: &Path) -> io::Result<File> {
        self.create(path, true, &mut { MAX_CREATE_STEPS })
    }

    /// Opens `path`, creating it as an empty file if it is missing.
    pub fn create_file(&self, path: &Path) -> io::Result<File> {
        self.create(path, false, &mut { MAX_CREATE_STEPS })
    }

    fn follow(&self, path: &Path, lookup: &mut Lookup) {
        for component in path.components() {
            if lookup.dirs.len() == MAX_TRACE_STEPS {
                return;
            }

            lookup.dirs.push(lookup.end.clone());
            match component {
                Component::RootDir => lookup.end = PathBuf::from("/"),
                Component::ParentDir => _ = lookup.end.pop(),
                Component::Normal(name) => match self.read_link(&lookup.end, name) {
                    Ok(target) => self.follow(&target, lookup),
                    Err(_) => lookup.end.push(name),
                },
                Component::CurDir | Component::Prefix(_) => {}
            }
        }
    }

    fn read_link(&self, dir: &Path, name: &OsStr) -> io::Result<PathBuf> {
        let target = readlinkat(self.open(dir)?, name, Vec::new())?;
        Ok(OsStr::from_bytes(target.as_bytes()).into())
    }

    fn create(&self, path: &Path, is_dir: bool, steps: &mut u32) -> io::Result<File> {
        match self.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }

        *steps = steps.checked_sub(1).ok_or(Errno::LOOP)?;
        let (parent, name) = split(path)?;
        let dir = self.create(parent, true, steps)?;
        if let Ok(target) = readlinkat(&dir, name, Vec::new()) {
            return self.create(&parent.join(OsStr::from_bytes(target.as_bytes())), is_dir, steps);
        }

        if is_dir {
            mkdirat(&dir, name, Mode::from_raw_mode(0o755))?;
        } else {
            openat(&dir, name, CREATE_FLAGS, Mode::from_raw_mode(0o644))?;
        }

        self.open(path)
    }
}

fn split(path: &Path) -> io::Result<(&Path, &OsStr)> {
    path.parent().zip(path.file_name()).ok_or_else(|| io::ErrorKind::InvalidFilename.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_cannot_leave_root() {
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("root");
        let outside = dir.path().join("outside");
        fs::create_dir(&inside).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("secret"), "secret").unwrap();
        symlink(&outside, inside.join("absolute")).unwrap();
        symlink("../outside", inside.join("relative")).unwrap();

        let root = RootDir::new(&inside).unwrap();
        for link in ["/absolute", "/relative"].map(Path::new) {
            assert_eq!(root.read(&link.join("secret")).unwrap_err().kind(), io::ErrorKind::NotFound);
            root.replace(&link.join("secret"), b"replaced").unwrap();
            root.create_file(&link.join("a/b")).unwrap();
            assert_eq!(root.read(&link.join("secret")).unwrap(), b"replaced");
            root.remove(&link.join("secret")).unwrap();
        }

        assert_eq!(root.path_of(&root.open(Path::new("/relative/a")).unwrap()).unwrap(), Path::new("/outside/a"));
        assert_eq!(fs::read(outside.join("secret")).unwrap(), b"secret");
        assert_eq!(fs::read_dir(outside).unwrap().count(), 1);
    }

    #[test]
    fn does_not_open_fifos() {
        let dir = tempfile::tempdir().unwrap();
        nix::unistd::mkfifo(&dir.path().join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(RootDir::new(dir.path()).unwrap().read(Path::new("/fifo")).is_err());
    }
}
