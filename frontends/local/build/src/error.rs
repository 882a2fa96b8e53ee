//! The errors of a build.

use std::io;

use nova_daemon::error_chain::BoxError;
use nova_daemon::terminal::escape;
use nova_local::client::console::ConsoleError;
use nova_local::files::OpenError;
use nova_local::hints;
use nova_local::home::StateError;
use nova_local_client::emulation::EmulationError;
use nova_local_client::{CreateError, LifecycleError};
use nova_proto::container::InvalidMessageError;
use nova_registry::{ImageError, NameError, PullError, describe};

use crate::context::ContextError;
use crate::dockerfile::ScanError;

/// Selects the image of the builder.
pub(crate) const IMAGE_VARIABLE: &str = "NOVA_BUILDER_IMAGE";

/// A failed build. Each message includes its cause, and is safe to print.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("cannot build on {name}: {cause}")]
    BaseImage { name: String, cause: io::Error },
    #[error(
        "the Dockerfile, a build argument or a label contains the value of the secret {variable}, which the image \
         would keep: remove it, and read the placeholder from {variable}"
    )]
    SecretInInputs { variable: String },
    #[error("{}", describe(.0))]
    Step(StepError),
    /// The error of the function that the caller has passed for base images.
    #[error(transparent)]
    Resolve(BoxError),
    #[error(transparent)]
    Builder(#[from] BuilderError),
    #[error(transparent)]
    State(#[from] StateError),
}

/// A failed step of a build. It may quote the context or the builder, so [`BuildError`] escapes it.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error("cannot build the Dockerfile: {0}")]
    Dockerfile(ScanError),
    #[error("cannot build the Dockerfile: {0}")]
    BaseName(NameError),
    #[error("failed to copy the base images: {0}")]
    CopyBases(BuilderError),
    #[error("failed to copy the build context (.dockerignore leaves files out): {0}")]
    CopyContext(BuilderError),
    #[error("the build failed: {0}")]
    Run(BuilderError),
    #[error("failed to save the image: {0}")]
    Save(BuilderError),
    #[error("failed to import the built image: {0}")]
    Import(ImageError),
    #[error(transparent)]
    Context(#[from] ContextError),
    #[error(transparent)]
    Builder(#[from] BuilderError),
}

/// A failure of the workload that runs a build, or of a command in it.
#[derive(Debug, thiserror::Error)]
pub enum BuilderError {
    #[error("the build was cancelled, because its output is closed: {0}")]
    Cancelled(io::Error),
    #[error("the builder image, which {IMAGE_VARIABLE} selects, is unavailable: {cause}")]
    Image { cause: PullError },
    #[error("failed to start the builder: {cause}")]
    Start { cause: Box<BuilderError> },
    #[error("failed to prepare the builder; check {IMAGE_VARIABLE}, or delete its volume: {cause}")]
    Prepare { cause: Box<BuilderError> },
    #[error("{}", escape(.0))]
    Guest(String),
    #[error("the builder ran out of memory: raise its limit with --memory")]
    OutOfMemory,
    #[error("exit code {code}")]
    Exit { code: u8 },
    #[error("{name} uses the volume {volume}: {}", hints::remove_first(.name))]
    CacheInUse { name: String, volume: String },
    #[error("the build arguments and labels are too long: {0}")]
    RequestTooLong(InvalidMessageError),
    #[error(transparent)]
    InvalidResponse(InvalidMessageError),
    #[error("the builder was stopped: {0}")]
    Unreachable(io::Error),
    #[error("the builder was stopped")]
    Stopped,
    #[error(transparent)]
    Emulation(#[from] EmulationError),
    #[error(transparent)]
    Create(#[from] CreateError),
    #[error(transparent)]
    Lifecycle(#[from] LifecycleError),
    #[error(transparent)]
    Files(#[from] OpenError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Node(#[from] nova_local_api::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<ConsoleError> for BuilderError {
    fn from(error: ConsoleError) -> Self {
        match error {
            ConsoleError::Connect(cause) | ConsoleError::Send(cause) => Self::Unreachable(cause),
            ConsoleError::Encode(cause) => Self::RequestTooLong(cause),
            ConsoleError::Parse(cause) => Self::InvalidResponse(cause),
            ConsoleError::Closed => Self::Stopped,
        }
    }
}
