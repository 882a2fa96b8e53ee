//! The error of reading a project's files.

use std::io;
use std::path::PathBuf;

use nova_local::home::StateError;

use super::variables::VariableError;

/// A file of a project that cannot be found, read or merged.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("failed to read {path}: {cause}")]
    Read { path: PathBuf, cause: Box<FileError> },
    #[error("expected a mapping with `services`")]
    NotMapping,
    #[error("COMPOSE_FILE names {file:?}, which is outside this directory: pass it with --file")]
    Outside { file: PathBuf },
    #[error("no compose.yaml in this directory or its parents: name the file with --file")]
    NotFound,
    #[error("both {file} and {other} exist: remove one, or choose with --file")]
    Ambiguous { file: PathBuf, other: PathBuf },
    #[error(transparent)]
    Yaml(#[from] Box<serde_saphyr::Error>),
    #[error(transparent)]
    Variable(#[from] VariableError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl FileError {
    /// Returns a function that adds the path of a file to an error.
    pub(crate) fn reading<E: Into<Self>>(path: impl Into<PathBuf>) -> impl FnOnce(E) -> Self {
        move |cause| Self::Read { path: path.into(), cause: Box::new(cause.into()) }
    }
}
