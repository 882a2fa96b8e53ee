//! The directory that holds all of nova's state.
//!
//! | Path | Contents |
//! |---|---|
//! | `images/`, `volumes/`, `containers/` | The node agent's state directory |
//! | `workloads/` | One [record](crate::records) per workload |
//! | `workspaces/` | The workloads' copies of repositories |
//! | `profiles/` | Approved syscall profiles, by image |
//! | `shares.json` | Paths that were [shared](crate::shares) |
//! | `declared-volumes/` | The names that were given to `nova volume create` |
//! | `trash/` | Files that are [being deleted](crate::trash) |
//! | `node/` | Keys, secrets, configuration, the bundle and the daemons' logs |
//! | `run/`, `guests/` | The node agent's run directory and guest root |

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use nova_daemon::files::{self, FileMode, ReplaceOptions};
use nova_images::store::ImageStore;
use nova_launcher::Role;
use serde::de::DeserializeOwned;

use crate::host::{HostError, file_system};

/// Overrides the location.
pub const VARIABLE: &str = "NOVA_HOME";
/// Leaves room for the longest socket path below it within the 107 bytes of `sun_path`.
const MAX_PATH_LEN: usize = 60;

/// The state directory.
#[derive(Debug, Clone)]
pub struct Home(PathBuf);

/// A directory cannot be the state directory.
#[derive(Debug, thiserror::Error)]
pub enum HomeError {
    #[error("no state directory: set NOVA_HOME")]
    NoLocation,
    #[error(
        "{dir} can be modified by other users: run `chmod go-w` on it, or set NOVA_HOME to a directory that you own"
    )]
    NotPrivate { dir: PathBuf },
    #[error("{dir} cannot hold sockets: set NOVA_HOME to a path of at most {MAX_PATH_LEN} bytes, without `,` or `{{`")]
    InvalidPath { dir: PathBuf },
    #[error("{0}: {remedy}", remedy = file_system::REMEDY)]
    Unsuitable(file_system::UnsuitableError),
    #[error("failed to create {dir}; set NOVA_HOME to a directory that you own: {cause}")]
    Create { dir: PathBuf, cause: io::Error },
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A failure to read or change the files in the state directory.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("failed to {action} {path}: {cause}")]
    File { action: &'static str, path: PathBuf, cause: io::Error },
    #[error("failed to read {path}; repair or delete the file: {cause}")]
    Unreadable { path: PathBuf, cause: io::Error },
    #[error("{damage}")]
    DamagedRecord { damage: String },
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl StateError {
    /// Returns a function that adds the verb `action` and the path to an I/O error.
    pub fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File { action, path: path.to_owned(), cause }
    }
}

impl Home {
    /// Opens the directory, creating it on first use.
    pub fn open() -> Result<Self, HomeError> {
        Self::at(&Self::locate()?)
    }

    /// Returns the path of the directory, which may not exist.
    pub fn locate() -> Result<PathBuf, HomeError> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(dir) = variable(VARIABLE) {
            return Ok(dir);
        }
        if geteuid().is_root() {
            return Ok("/var/lib/nova".into());
        }
        if let Some(dir) = variable("XDG_DATA_HOME") {
            return Ok(dir.join("nova"));
        }

        let dir = variable("HOME").ok_or(HomeError::NoLocation)?;
        Ok(dir.join(".local/share/nova"))
    }

    /// Like [`Self::open`], for a given directory. Fails unless only this user can change it.
    pub fn at(dir: &Path) -> Result<Self, HomeError> {
        file_system::check(dir).map_err(HomeError::Unsuitable)?;

        // The packaged daemons run as other users, and keep their state below the default of root.
        let mode = if geteuid().is_root() { 0o711 } else { 0o700 };
        DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(dir)
            .map_err(|cause| HomeError::Create { dir: dir.to_owned(), cause })?;
        let dir = dir.canonicalize().map_err(|cause| HomeError::Create { dir: dir.to_owned(), cause })?;

        let metadata = fs::metadata(&dir)?;
        if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
            return Err(HomeError::NotPrivate { dir });
        }
        if !dir.to_str().is_some_and(|path| path.len() <= MAX_PATH_LEN && !path.contains([',', '{'])) {
            return Err(HomeError::InvalidPath { dir });
        }

        for private in ["workloads", "profiles", "node"] {
            create_private_dir(&dir.join(private))?;
        }

        Ok(Self(dir))
    }

    /// Returns its real path.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Returns the absolute form of a path in it.
    pub fn join(&self, path: impl AsRef<Path>) -> PathBuf {
        self.0.join(path)
    }

    /// Returns the path of the [API](nova_local_api) socket, which no jail or share contains.
    pub fn api_socket(&self) -> PathBuf {
        self.join("node/api.sock")
    }

    /// Returns the store in `images/`.
    pub fn images(&self) -> ImageStore {
        ImageStore::new(&self.join("images"))
    }

    /// Returns the directory of a pod's writable layer, log, status and console socket.
    pub fn container_dir(&self, pod_uid: &str) -> PathBuf {
        self.join("containers").join(pod_uid)
    }

    /// Returns the empty file that marks a container directory which only a copy of files has created.
    pub fn unstarted_marker(&self, pod_uid: &str) -> PathBuf {
        self.container_dir(pod_uid).join("unstarted")
    }

    /// Returns whether a pod's files show that it has been started.
    pub fn was_started(&self, pod_uid: &str) -> bool {
        self.container_dir(pod_uid).exists() && !self.unstarted_marker(pod_uid).exists()
    }

    /// Reads a JSON file, or returns the default if there is none.
    pub fn read_json<T: DeserializeOwned + Default>(&self, name: &str) -> Result<T, StateError> {
        let path = self.join(name);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
            Err(cause) => Err(StateError::Unreadable { path, cause }),
            Ok(text) => {
                serde_json::from_slice(&text).map_err(|cause| StateError::Unreadable { path, cause: cause.into() })
            }
        }
    }
}

/// Creates a directory and its missing parents, with mode 0700.
pub fn create_private_dir(dir: &Path) -> Result<(), StateError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(StateError::file("create", dir))
}

/// Creates a directory for a supervisor's jail.
pub fn create_supervisor_dir(dir: &Path) -> Result<(), StateError> {
    create_private_dir(dir)?;
    give_to_supervisors(dir)
}

/// Makes the supervisors' user the owner of `path` and its contents. Only on a root node do they have their own user.
pub fn give_to_supervisors(path: &Path) -> Result<(), StateError> {
    let Some(user) = Role::Supervisor.default_user() else { return Ok(()) };

    let metadata = path.symlink_metadata().map_err(StateError::file("change the owner of", path))?;
    if metadata.uid() == user {
        return Ok(());
    }

    // The directory comes last, so that no supervisor can change it meanwhile.
    if metadata.is_dir() {
        for entry in fs::read_dir(path).map_err(StateError::file("change the owner of", path))? {
            give_to_supervisors(&entry?.path())?;
        }
    }
    lchown(path, Some(user), Some(user)).map_err(StateError::file("change the owner of", path))
}

/// Atomically and durably replaces `path` with a file of mode 0600, which belongs to the supervisors if its directory
/// does. Returns whether the contents changed.
pub fn write_private(path: &Path, contents: &[u8]) -> Result<bool, StateError> {
    if fs::read(path).is_ok_and(|current| current == contents) {
        return Ok(false);
    }

    let dir_owner = files::parent_dir(path).metadata().ok().map(|dir| dir.uid());
    let user = Role::Supervisor.default_user().filter(|user| Some(*user) == dir_owner);

    let options = ReplaceOptions { mode: FileMode::Exact(0o600), owner: user.zip(user), ..Default::default() };
    files::replace(path, contents, options).map_err(StateError::file("write", path))?;
    Ok(true)
}
