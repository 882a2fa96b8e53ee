//! The errors before a project's services start. Each message includes its cause.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use nova_build::BuildError;
use nova_local::home::StateError;
use nova_local::host::ports::ListenError;
use nova_local::rules::RuleError;
use nova_local::secret::SecretError;
use nova_local::shares::ShareError;
use nova_local::volume::VolumeError;
use nova_local_client::emulation::EmulationError;
use nova_local_client::limits::LimitError;
use nova_local_client::{CreateError, DraftError, InvalidWorkloadError, LifecycleError};
use nova_registry::{NameError, PullError};

use crate::file::document::DocumentError;
use crate::file::error::FileError;
use crate::file::variables::VariableError;

const BUILD_REMEDY: &str = "If calls were denied, grant them with `nova up --build-preset NAME` or `--build-allow \
                            GRANT`, or in the service's `x-nova.build`.";

/// A failure to plan, prepare or remove a project.
#[derive(Debug, thiserror::Error)]
pub enum ComposeError {
    #[error("cannot use {file}: {cause}")]
    Project { file: PathBuf, cause: Box<ProjectError> },
    #[error("cannot start service {key}: {cause}")]
    Listen { key: String, cause: ListenError },
    #[error("cannot start service {key}: {owner} already publishes {address}; choose another port")]
    PortConflict { key: String, owner: String, address: SocketAddr },
    #[error("the services' images are built from each other: change a FROM")]
    BuildCycle,
    #[error("the base image was not approved")]
    UnapprovedBase,
    #[error("failed to build service {service}: {cause}\n{BUILD_REMEDY}")]
    Build { service: String, cause: Box<BuildError> },
    #[error("external volumes are missing: remove `external`, or run\n  nova volume create {}", .missing.join(" "))]
    MissingVolumes { missing: Vec<String> },
    #[error("cannot wait for {key} to be healthy: add a `healthcheck` to it, or use `service_started`")]
    NoHealthcheck { key: String },
    #[error(transparent)]
    Discovery(#[from] FileError),
    #[error(transparent)]
    Name(#[from] ProjectError),
    #[error(transparent)]
    ImageName(#[from] NameError),
    #[error(transparent)]
    Pull(#[from] PullError),
    #[error(transparent)]
    HiddenSecret(#[from] BuildError),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(transparent)]
    Emulation(#[from] EmulationError),
    #[error(transparent)]
    Create(#[from] CreateError),
    #[error(transparent)]
    Lifecycle(#[from] LifecycleError),
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Node(#[from] nova_local_api::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A project whose files do not describe services that can run.
#[derive(Debug, thiserror::Error)]
pub enum ProjectError {
    #[error("invalid project name {name:?}: pass -p with a-z, 0-9, - and _")]
    InvalidName { name: String },
    #[error("invalid `name`: {cause}")]
    NameVariable { cause: VariableError },
    #[error("no service is enabled: name one, or pass --profile")]
    NothingEnabled,
    #[error("there is no service {key:?}")]
    UnknownService { key: String },
    #[error("`depends_on` has a cycle among {}: remove a dependency", .keys.join(", "))]
    DependencyCycle { keys: Vec<String> },
    #[error("all names for {service} are taken: set `container_name`")]
    NamesTaken { service: String },
    #[error("a remote context is not supported; clone it, and name the copy")]
    RemoteContext,
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Document(#[from] DocumentError),
    #[error(transparent)]
    Draft(#[from] DraftError),
    #[error(transparent)]
    Workload(#[from] InvalidWorkloadError),
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    Share(#[from] ShareError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ComposeError {
    /// Returns a function that adds the project's first file to an error.
    pub(crate) fn in_project<E: Into<ProjectError>>(file: &Path) -> impl FnOnce(E) -> Self {
        move |cause| Self::Project { file: file.to_owned(), cause: Box::new(cause.into()) }
    }
}
