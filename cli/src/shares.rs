//! The host paths that guests may have written to, and safe access to files in them.
//!
//! A path stays on record after its workload is removed, because the guest's files and symlinks stay too.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use crate::home::{Home, StateLock};

const RECORD: &str = "shares.json";
/// Linux's `MAXSYMLINKS`.
const MAX_SYMLINKS: usize = 40;

/// The directories and files that have ever been shared writable.
#[derive(Default)]
pub(crate) struct SharedPaths {
    paths: BTreeSet<PathBuf>,
    /// The state directory, which is hidden in every share.
    home: PathBuf,
}

impl SharedPaths {
    pub(crate) fn load(home: &Home) -> anyhow::Result<Self> {
        Ok(Self { paths: home.read_json(RECORD)?, home: home.dir().to_owned() })
    }

    /// Records more real paths.
    pub(crate) fn add(
        mut self,
        home: &Home,
        lock: &StateLock,
        paths: impl IntoIterator<Item = PathBuf>,
    ) -> anyhow::Result<()> {
        self.paths.extend(paths);
        home.write_json(lock, RECORD, &self.paths)
    }

    /// Returns whether a guest may have written the file at `path`.
    pub(crate) fn contains(&self, path: &Path) -> io::Result<bool> {
        let real = self.resolve(path)?;
        Ok(self.containing(&real).next().is_some())
    }

    /// Opens a file for reading, without following a symlink that [`Self::resolve`] has not checked.
    pub(crate) fn open(&self, path: &Path) -> io::Result<File> {
        let real = self.resolve(path)?;
        if self.containing(&real).next().is_none() {
            return File::open(real);
        }

        // A planted FIFO must not block.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        Ok(openat2(CWD, real, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into())
    }

    pub(crate) fn read(&self, path: &Path) -> io::Result<String> {
        io::read_to_string(self.open(path)?)
    }

    /// Returns the real path of a file, which need not exist.
    ///
    /// # Errors
    /// Fails if a symlink in a share leads to something that the share does not expose.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.walk(&std::path::absolute(path)?, &mut 0)
    }

    fn walk(&self, path: &Path, symlinks: &mut usize) -> io::Result<PathBuf> {
        let mut real = PathBuf::new();
        for component in path.components() {
            if component == Component::ParentDir {
                real.pop();
                continue;
            }

            real.push(component);

            // The links in /proc, to which /dev/stdin leads, may name pipes.
            if real.starts_with("/proc") {
                continue;
            }
            let Ok(target) = real.read_link() else { continue };

            *symlinks += 1;
            if *symlinks > MAX_SYMLINKS {
                return Err(rustix::io::Errno::LOOP.into());
            }

            let target = self.walk(&real.with_file_name("").join(target), symlinks)?;
            if self.containing(&real).any(|share| !target.starts_with(share) || target.starts_with(&self.home)) {
                return Err(io::Error::other(format!(
                    "a workload may have planted the symlink {}, which leads out of its share: delete it, or if you \
                     created it, use its target {}",
                    real.display(),
                    target.display()
                )));
            }

            real = target;
        }

        Ok(real)
    }

    fn containing(&self, real: &Path) -> impl Iterator<Item = &PathBuf> {
        self.paths.iter().filter(move |share| real.starts_with(share))
    }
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

        let shared = SharedPaths { paths: [path("share")].into(), home: path("share/nova") };
        assert_eq!(shared.resolve(&path("own/inside/new")).unwrap(), path("share/sub/new"));
        assert_eq!(shared.resolve(&path("share/../private")).unwrap(), path("private"));

        for name in ["out/new", "chain", "missing/../out", "key", "environ", "loop"] {
            assert!(shared.resolve(&path("own").join(name)).is_err(), "{name}");
        }
    }
}
