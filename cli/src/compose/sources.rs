//! The files that define a project.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use nova_daemon::files::parent_dir;
use nova_local::home::Home;
use nova_local::shares::{SharedPaths, read_text};

/// A reader that remembers the files of a project.
#[derive(Default)]
pub(super) struct Sources {
    /// The Compose file, in its real directory.
    pub(super) file: PathBuf,
    /// Whether nova found that file, rather than the user naming it.
    is_discovered: bool,
    shared: SharedPaths,
    /// The paths that were passed to [`Self::read`].
    requested: RefCell<BTreeSet<PathBuf>>,
    /// The real paths of the files that [`Self::read`] has returned.
    pub(super) used: RefCell<BTreeSet<PathBuf>>,
}

impl Sources {
    /// Enters the directory of the Compose file, which all paths in it are relative to.
    pub(super) fn enter(home: &Home, file: &Path, is_discovered: bool) -> anyhow::Result<Self> {
        let dir = SharedPaths::load(home)?.resolve(parent_dir(file))?;
        std::env::set_current_dir(&dir)?;

        let file = dir.join(file.file_name().unwrap_or_default());
        Ok(Self { file, is_discovered, shared: SharedPaths::load(home)?, ..Self::default() })
    }

    pub(super) fn dir(&self) -> &Path {
        parent_dir(&self.file)
    }

    pub(super) fn read_compose_file(&self) -> io::Result<String> {
        if self.is_discovered { self.read_discovered(&self.file) } else { self.shared.read(&self.file) }
    }

    /// Reads a file that the project names.
    pub(super) fn read(&self, path: &Path) -> io::Result<String> {
        let real = self.shared.resolve(path)?;
        let text = read_text(self.shared.open_resolved(&real)?)?;

        self.used.borrow_mut().insert(real);
        self.requested.borrow_mut().insert(path.to_owned());
        Ok(text)
    }

    /// Checks the paths of [`Self::read`] again, once `shared` includes the project's mounts.
    pub(super) fn recheck(&self, shared: &SharedPaths) -> io::Result<()> {
        for path in self.requested.borrow().iter() {
            shared.resolve(path)?;
        }

        Ok(())
    }

    /// Reads a file that nova uses because of its name. Any user can create one in a directory such as `/tmp`.
    pub(super) fn read_discovered(&self, path: &Path) -> io::Result<String> {
        if path.is_dir() {
            return Err(ErrorKind::IsADirectory.into());
        }

        self.check_owner(&path.symlink_metadata()?)?;
        let file = self.shared.open(path)?;
        self.check_owner(&file.metadata()?)?;

        read_text(file)
    }

    /// Accepts the user, root, the caller of sudo, and the owner of a Compose file that the user has named.
    fn check_owner(&self, metadata: &Metadata) -> io::Result<()> {
        let owner = metadata.uid();
        let is_sudo_caller = geteuid().is_root() && std::env::var("SUDO_UID") == Ok(owner.to_string());
        let is_author = !self.is_discovered && self.file.metadata()?.uid() == owner;
        if owner == geteuid().as_raw() || owner == 0 || is_sudo_caller || is_author {
            return Ok(());
        }

        Err(io::Error::other(format!(
            "another user (UID {owner}) owns it: remove it, or if you trust that user's project, name its Compose \
             file with --file"
        )))
    }
}
