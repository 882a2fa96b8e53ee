//! Safe access to host paths that a guest or the author of a repository may have written to.
//!
//! A share stays on record after its workload is removed, because the guest's files and symlinks stay too.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use nova_daemon::files::{parent_dir, read_bounded};
use nova_model::spec::MountSpec;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, mkdirat, openat2};
use rustix::io::Errno;

use crate::home::{Home, StateError};

/// The file that lists the real paths of all writable shares, past and present.
pub const RECORD: &str = "shares.json";
/// Linux's `MAXSYMLINKS`.
const MAX_SYMLINKS: usize = 40;
/// Bounds the memory for a preset or an environment file, which may be `/dev/zero`.
const MAX_TEXT_BYTES: u64 = 16 << 20;
/// Directories that are never a checkout. An environment file can be `/dev/stdin`, and etckeeper creates `/etc/.git`.
const SYSTEM_DIRS: [&str; 3] = ["/", "/dev", "/etc"];
/// The target of `/dev/fd`. Its links may name pipes, so only the kernel can follow them.
const OWN_DESCRIPTORS: &str = "/proc/self/fd";

/// The untrusted parts of the host's file system: paths that have ever been shared writable, and checkouts. A checkout
/// is the working directory, any Git working tree, or a directory that the current command mounts.
#[derive(Clone, Default)]
pub struct SharedPaths {
    paths: BTreeSet<PathBuf>,
    /// `None` if checkouts are trusted.
    work_dir: Option<PathBuf>,
    /// The real paths that the current command mounts.
    mounted: BTreeSet<PathBuf>,
    /// The state directory. It is compared by inode, since it may be mounted at several paths.
    home: Option<Metadata>,
    state_dir: Option<PathBuf>,
}

/// The host path of a mount cannot be resolved safely.
#[derive(Debug, thiserror::Error)]
pub enum ShareError {
    #[error("failed to expand ~: HOME is not set: {cause}")]
    NoHome { cause: std::env::VarError },
    #[error("cannot share {path}: {cause}")]
    Unsafe { path: String, cause: io::Error },
}

impl SharedPaths {
    /// Reads the recorded shares, and takes the working directory for a checkout.
    pub fn load(home: &Home) -> Result<Self, StateError> {
        // A deleted working directory contains nothing.
        let work_dir = std::env::current_dir().unwrap_or_default();
        Ok(Self {
            paths: home.read_json(RECORD)?,
            work_dir: Some(work_dir),
            mounted: BTreeSet::new(),
            home: Some(home.dir().metadata()?),
            state_dir: Some(home.dir().to_owned()),
        })
    }

    /// Distrusts only shares, for a command that gives nothing to a workload.
    pub fn trusting_checkouts(self) -> Self {
        Self { work_dir: None, ..self }
    }

    /// Distrusts only shares and the directory at the real path `root`.
    pub fn with_only_checkout(mut self, root: &Path) -> Self {
        self.paths.insert(root.to_owned());
        self.trusting_checkouts()
    }

    /// Replaces the working directory with that of an earlier command.
    pub(crate) fn with_work_dir(self, dir: &Path) -> Self {
        Self { work_dir: Some(dir.to_owned()), ..self }
    }

    /// Also distrusts the host paths of `mounts`, such as an unpacked archive.
    pub fn with_mounts<'a>(mut self, mounts: impl IntoIterator<Item = &'a MountSpec>) -> Self {
        let paths = mounts.into_iter().filter_map(|mount| mount.host_path.as_deref());
        // An invalid path is reported when its mount is used.
        let real: Vec<_> = paths.filter_map(|path| self.resolve_mount(path).ok()).collect();

        self.mounted.extend(real);
        self
    }

    /// Returns whether the file at the real path is in a share or a checkout.
    pub fn contains(&self, real: &Path) -> bool {
        self.containing(real).next().is_some()
    }

    /// Returns whether a workload has ever been able to write to the real path.
    pub fn was_shared(&self, real: &Path) -> bool {
        self.paths.iter().any(|share| real.starts_with(share))
    }

    /// Returns whether an absolute path passes through a symlink in a share or a checkout.
    pub(crate) fn has_untrusted_link(&self, path: &Path) -> io::Result<bool> {
        let mut links = Vec::new();
        walk(path, &mut links)?;
        Ok(links.iter().any(|link| self.contains(parent_dir(link))))
    }

    /// Returns the real path of the state directory.
    pub fn state_dir(&self) -> Option<&Path> {
        self.state_dir.as_deref()
    }

    /// Opens a file for reading, without following a symlink that [`Self::resolve`] has not checked.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        self.open_resolved(&self.resolve(path)?)
    }

    /// Opens a result of [`Self::resolve`]. Fails if it has gained a symlink since.
    pub fn open_resolved(&self, real: &Path) -> io::Result<File> {
        if parent_dir(real) == Path::new(OWN_DESCRIPTORS) {
            return File::open(real);
        }

        // A planted FIFO must not block.
        let mut flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOCTTY;
        flags.set(OFlags::NONBLOCK, self.was_shared(real));
        Ok(openat2(CWD, real, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into())
    }

    /// Like [`Self::open`], followed by [`read_text`].
    pub fn read(&self, path: &Path) -> io::Result<String> {
        read_text(self.open(path)?)
    }

    /// Returns the real path of a file, which need not exist.
    ///
    /// # Errors
    /// Fails if the path leaves a share or checkout after a symlink in it, or ends in the state directory.
    pub fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let mut links = Vec::new();
        let real = walk(&std::path::absolute(path)?, &mut links)?;

        if real.ancestors().any(|dir| self.is_home(dir)) {
            let message =
                format!("{} is in nova's state directory, which is private: use another path", real.display());
            return Err(io::Error::other(message));
        }

        // The end of the path counts, not the link's target: with `a -> .`, the path `a/../b` also leads out.
        for link in &links {
            if let Some(dir) = self.containing(parent_dir(link)).find(|dir| !real.starts_with(dir)) {
                return Err(io::Error::other(format!(
                    "the symlink {} leads out of {}, and a repository or workload may have planted it: delete it, or \
                     if you created it, use its target {}",
                    link.display(),
                    dir.display(),
                    real.display()
                )));
            }
        }

        Ok(real)
    }

    /// Resolves the host path of a mount. Shells do not expand the `~` in `-v ~:/src`, so this does.
    pub fn resolve_mount(&self, path: &str) -> Result<PathBuf, ShareError> {
        let expanded = match path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')) {
            Some(rest) => std::env::var("HOME").map_err(|cause| ShareError::NoHome { cause })? + rest,
            None => path.to_owned(),
        };

        self.resolve(Path::new(&expanded)).map_err(|cause| ShareError::Unsafe { path: path.to_owned(), cause })
    }

    fn containing<'a>(&self, real: &'a Path) -> impl Iterator<Item = &'a Path> {
        real.ancestors().filter(|dir| self.paths.contains(*dir) || self.is_checkout(dir))
    }

    fn is_checkout(&self, dir: &Path) -> bool {
        let Some(work_dir) = &self.work_dir else { return false };
        !SYSTEM_DIRS.map(Path::new).contains(&dir)
            && (dir == work_dir || self.mounted.contains(dir) || dir.join(".git").exists())
    }

    fn is_home(&self, dir: &Path) -> bool {
        let Some(home) = &self.home else { return false };
        dir.metadata().is_ok_and(|dir| dir.dev() == home.dev() && dir.ino() == home.ino())
    }
}

/// Opens a result of [`SharedPaths::resolve`] without blocking. Fails unless it is a regular file, and no descriptor.
pub fn open_regular(real: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOCTTY | OFlags::NONBLOCK;
    let file = File::from(openat2(CWD, real, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?);

    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("not a regular file")) }
}

/// Reads at most 16 MiB of UTF-8, and fails if there is more.
pub fn read_text(file: File) -> io::Result<String> {
    String::from_utf8(read_bounded(file, MAX_TEXT_BYTES)?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Creates the missing directories of a real path. Fails if it has gained a symlink since it was resolved.
pub fn create_missing(real: &Path) -> io::Result<()> {
    let mut dir = rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    for name in real.iter().skip(1).map(Path::new) {
        dir = match open_or_create(&dir, name) {
            Err(Errno::LOOP) => return Err(io::Error::other("a symlink has appeared in it: check it, and try again")),
            opened => opened?,
        };
    }

    Ok(())
}

fn open_or_create(dir: &OwnedFd, name: &Path) -> Result<OwnedFd, Errno> {
    let open = || openat2(dir, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS);
    match open() {
        Err(Errno::NOENT) => mkdirat(dir, name, Mode::from_raw_mode(0o777)).and_then(|()| open()),
        opened => opened,
    }
}

/// Resolves an absolute path, and adds each symlink that it follows to `links`.
fn walk(path: &Path, links: &mut Vec<PathBuf>) -> io::Result<PathBuf> {
    let mut real = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            real.pop();
            continue;
        }

        real.push(component);
        if real == Path::new("/proc/self") || real.starts_with(OWN_DESCRIPTORS) {
            continue;
        }
        let Ok(target) = real.read_link() else { continue };

        links.push(real.clone());
        if links.len() > MAX_SYMLINKS {
            return Err(Errno::LOOP.into());
        }

        real = walk(&real.with_file_name("").join(target), links)?;
    }

    Ok(real)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn follows_only_symlinks_that_stay_in_their_share() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().canonicalize().unwrap().join(name);
        std::fs::create_dir_all(path("share/sub")).unwrap();
        std::fs::create_dir_all(path("share/nova")).unwrap();

        for (link, target) in [
            ("own", "share"),
            ("share/inside", "../own/sub"),
            ("share/out", "sub/../../private"),
            ("share/chain", "out"),
            ("share/key", "nova/key"),
            ("share/environ", "/proc/self/environ"),
            ("share/loop", "loop"),
        ] {
            symlink(target, path(link)).unwrap();
        }

        let shared = SharedPaths {
            paths: [path("share")].into(),
            home: path("share/nova").metadata().ok(),
            ..SharedPaths::default()
        };
        assert_eq!(shared.resolve(&path("own/inside/new")).unwrap(), path("share/sub/new"));
        assert_eq!(shared.resolve(&path("share/../private")).unwrap(), path("private"));

        for name in ["out/new", "chain", "missing/../out", "key", "environ", "loop"] {
            assert!(shared.resolve(&path("own").join(name)).is_err(), "{name}");
        }
    }

    #[test]
    fn path_in_checkout_stays_inside() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().canonicalize().unwrap().join(name);
        std::fs::create_dir_all(path("work")).unwrap();
        std::fs::create_dir_all(path("clone/.git")).unwrap();
        let shared = SharedPaths { work_dir: Some(path("work")), ..SharedPaths::default() };

        for checkout in [path("work"), path("clone")] {
            symlink("../private", checkout.join("out")).unwrap();
            symlink(".", checkout.join("here")).unwrap();

            assert_eq!(shared.resolve(&checkout.join("here/data")).unwrap(), checkout.join("data"));
            assert!(shared.resolve(&checkout.join("out")).is_err());
            assert!(shared.resolve(&checkout.join("here/../private")).is_err());
            assert!(create_missing(&checkout.join("here/new")).is_err());
        }
    }

    #[test]
    fn refuses_state_directory() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedPaths::load(&Home::at(dir.path()).unwrap()).unwrap();

        for prefix in ["", "/proc/self/root", "/missing/.."] {
            let path = format!("{prefix}{}/workloads/new", dir.path().display());
            assert!(shared.resolve(path.as_ref()).is_err(), "{path}");
        }
        assert!(shared.resolve(&dir.path().join("..")).is_ok());
    }
}
