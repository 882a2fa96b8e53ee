//! The files that define a project.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use nova_daemon::files::parent_dir;
use nova_local::home::Home;
use nova_local::shares::{SharedPaths, read_text};

use super::error::FileError;
use super::variables::Variables;
use super::yaml::Yaml;

/// The value of `--file` for standard input.
const STDIN: &str = "-";

/// The files from which the evaluation of a project starts.
#[derive(Clone, Default)]
pub(crate) struct ProjectFiles {
    /// The Compose files, in the order in which they are merged.
    pub(crate) compose: Vec<PathBuf>,
    /// The user's replacements for `.env`.
    pub(crate) env: Vec<PathBuf>,
    /// Whether nova found the Compose files, rather than the user naming them.
    pub(crate) is_discovered: bool,
}

/// A reader that remembers the files of a project.
#[derive(Default)]
pub(crate) struct Sources {
    /// The first Compose file, in its real directory.
    pub(crate) file: PathBuf,
    /// Each in its real directory.
    files: ProjectFiles,
    shared: SharedPaths,
    /// The paths that were passed to [`Self::resolve`].
    requested: RefCell<BTreeSet<PathBuf>>,
    /// The real paths of the files that [`Self::read`] has returned.
    pub(crate) used: RefCell<BTreeSet<PathBuf>>,
}

impl Sources {
    pub(crate) fn new(home: &Home, files: &ProjectFiles) -> Result<Self, FileError> {
        let shared = SharedPaths::load(home)?;
        let mut files = files.clone();
        for file in files.compose.iter_mut().chain(&mut files.env) {
            // The current directory stops counting as a checkout once the project's is entered.
            shared.resolve(file)?;
            *file = shared.resolve(parent_dir(file))?.join(file.file_name().unwrap_or_default());
        }

        Ok(Self { file: files.compose.first().cloned().unwrap_or_default(), files, shared, ..Self::default() })
    }

    /// Enters the directory of the first Compose file, which the paths in all of them are relative to.
    pub(crate) fn enter(home: &Home, files: &ProjectFiles) -> Result<Self, FileError> {
        let sources = Self::new(home, files)?;
        std::env::set_current_dir(sources.dir())?;
        Ok(Self { shared: SharedPaths::load(home)?, ..sources })
    }

    pub(crate) fn dir(&self) -> &Path {
        parent_dir(&self.file)
    }

    pub(crate) fn read_compose_files(&self) -> Result<Vec<Yaml>, FileError> {
        let mut parsed = vec![self.read_compose_file(&self.file)?];
        for file in self.files.compose.iter().skip(1) {
            parsed.push(self.read_compose_file(file).map_err(FileError::reading(file))?);
        }
        Ok(parsed)
    }

    fn read_compose_file(&self, file: &Path) -> Result<Yaml, FileError> {
        let text = if self.files.is_discovered {
            self.read_discovered(file)?
        } else if file.ends_with(STDIN) {
            io::read_to_string(io::stdin())?
        } else {
            self.shared.read(file)?
        };
        Yaml::parse(&text)
    }

    /// Returns the environment of `nova`, with defaults from the user's environment files or from `.env`.
    pub(crate) fn read_variables(&self) -> Result<Variables, FileError> {
        let environment =
            std::env::vars_os().map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let mut variables = Variables::from_host(environment.flatten());

        let mut defaults = BTreeMap::new();
        for file in &self.files.env {
            let text = self.shared.read(file).map_err(FileError::reading(file))?;
            variables.parse_env_file_into(&text, &mut defaults).map_err(FileError::reading(file))?;
        }

        if self.files.env.is_empty() {
            let text = match self.read_discovered(Path::new(".env")) {
                // Python's virtual environments are often directories of this name.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => String::new(),
                text => text.map_err(FileError::reading(".env"))?,
            };
            variables.parse_env_file_into(&text, &mut defaults).map_err(FileError::reading(".env"))?;
        }

        variables.add_defaults(defaults);
        Ok(variables)
    }

    /// Reads an environment file that the project names.
    pub(crate) fn read(&self, path: &Path) -> io::Result<String> {
        let real = self.resolve(path)?;
        let text = self.read_resolved(&real)?;

        self.used.borrow_mut().insert(real);
        Ok(text)
    }

    /// Returns the real path for one that the project names, which may start with `~`.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let path = match (path.strip_prefix("~"), std::env::var_os("HOME")) {
            (Ok(rest), Some(home)) => Path::new(&home).join(rest),
            _ => path.to_owned(),
        };

        let real = self.shared.resolve(&path)?;
        self.requested.borrow_mut().insert(path);
        Ok(real)
    }

    /// Reads a result of [`Self::resolve`]. The caller must ask for the user's approval.
    pub(crate) fn read_resolved(&self, real: &Path) -> io::Result<String> {
        read_text(self.shared.open_resolved(real)?)
    }

    /// Checks the paths of [`Self::resolve`] again, once `shared` includes the project's mounts.
    pub(crate) fn recheck(&self, shared: &SharedPaths) -> io::Result<()> {
        for path in self.requested.borrow().iter() {
            shared.resolve(path)?;
        }

        Ok(())
    }

    /// Reads a file that nova uses because of its name. Any user can create one in a directory such as `/tmp`.
    fn read_discovered(&self, path: &Path) -> io::Result<String> {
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
        let is_author = !self.files.is_discovered && self.file.metadata().is_ok_and(|file| file.uid() == owner);
        if owner == geteuid().as_raw() || owner == 0 || is_sudo_caller || is_author {
            return Ok(());
        }

        Err(io::Error::other(format!(
            "another user (UID {owner}) owns it: remove it, or if you trust that user's project, name its Compose \
             file with --file"
        )))
    }
}
