//! The errors of copies and fetches. Each message includes its cause.

use std::num::ParseIntError;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use nova_local::home::StateError;
use nova_local::host::HostError;
use nova_local_api::{Error, ErrorCode};

/// A failure to copy a repository, or to fetch from the copy.
#[derive(Debug, thiserror::Error)]
pub enum RepoError {
    #[error("failed to copy {path:?}: {cause}")]
    Copy { path: PathBuf, cause: io::Error },
    #[error("it was not run with --repo: copy its files with `nova cp`")]
    NoWorkspace,
    #[error("its objects were refused: {cause}")]
    ObjectsRefused { cause: Box<RepoError> },
    #[error("its history is incomplete in this repository: {cause}")]
    IncompleteHistory { cause: Box<RepoError> },
    #[error("failed to read your Git configuration: {cause}")]
    UserConfig { cause: Box<RepoError> },
    #[error("its includes form a cycle")]
    IncludeCycle,
    #[error("failed to read {path:?}: {cause}")]
    Read { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Origin(#[from] OriginError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Git(#[from] GitError),
    #[error(transparent)]
    InvalidSize(#[from] ParseIntError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The user's repository is unusable or unsafe.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    #[error("the index has the invalid path {path:?}: run `git reset`")]
    InvalidIndexPath { path: PathBuf },
    #[error("{dir:?} has no {name}: run `git init` in {root:?}")]
    Incomplete { dir: PathBuf, name: &'static str, root: PathBuf },
    #[error("{dot_git:?} names no Git directory")]
    NoGitDir { dot_git: PathBuf },
    #[error("failed to find the Git directory {target:?}: {cause}")]
    MissingGitDir { target: PathBuf, cause: io::Error },
    #[error("{path:?} belongs neither to you nor to the owner of {root:?}: use your own clone")]
    ForeignOwner { path: PathBuf, root: PathBuf },
    #[error(
        "{link:?} refers to other files, and an archive or a workload may have planted it: use a new clone from the \
         project's server"
    )]
    Planted { link: PathBuf },
    #[error("{path} is no longer a repository: name another with --repo")]
    Gone { path: PathBuf },
    #[error("the disk of {root} is full: free some space, or name a clone on another disk with --repo")]
    DiskFull { root: PathBuf },
    #[error("{path} is not a directory")]
    NotDirectory { path: PathBuf },
    #[error("{path} is not in a Git working tree: run `git init` there")]
    NoWorkingTree { path: PathBuf },
    #[error("{root} is not UTF-8: rename it")]
    NotUtf8 { root: PathBuf },
    #[error("{real:?} has no tracked files: run `git init` there, or name the repository {root:?}")]
    Untracked { real: PathBuf, root: PathBuf },
    #[error(
        "the repository's core.excludesFile names {file:?}, which is outside it: unset that, and add the patterns \
         that you need to .git/info/exclude"
    )]
    ExternalExcludes { file: PathBuf },
    #[error("the repository sets core.attributesFile: unset that, and use .git/info/attributes")]
    AttributesFile,
    #[error(
        "the repository's configuration includes {file:?}, whose ignore patterns would not apply: remove that \
         include, and if the file is yours, add it to your global configuration with includeIf"
    )]
    SkippedInclude { file: PathBuf },
    #[error("the Git setting {key:?} has an unsupported value: unset it")]
    UnsupportedSetting { key: String },
    #[error("{program} cannot read it (to use another Git, set NOVA_PATH to its directory): {cause}")]
    Unreadable { program: PathBuf, cause: Box<RepoError> },
}

/// A guest has made its repository unreadable.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("{quoted_path} is a FIFO, which Git cannot read")]
    Fifo { quoted_path: String },
    #[error("it contains a FIFO")]
    FifoInGitDir,
    #[error("it refers to another directory")]
    ForeignGitDir,
    #[error("it has more than {max} new branches, tags and stashes")]
    TooManyTips { max: usize },
}

/// A Git command has failed, or its output is invalid.
#[derive(Debug, thiserror::Error)]
pub enum GitError {
    #[error("{name} is missing: install it")]
    Missing { name: String },
    #[error("failed to start the jail of git: {cause}")]
    Spawn { cause: io::Error },
    #[error("the disk is nearly full")]
    DiskFull,
    #[error("git did not finish within {limit:?}")]
    Timeout { limit: Duration },
    #[error("failed to read the output of git: {cause}")]
    Output { cause: io::Error },
    #[error("git listed an invalid index entry")]
    InvalidIndexEntry,
    #[error("invalid Git object ID")]
    InvalidObjectId,
    #[error("failed to run git; install it: {cause}")]
    Run { cause: io::Error },
    /// `message` is the end of the error output, which may quote a guest, with control characters escaped.
    #[error("git: {message}")]
    Failed { code: Option<i32>, message: String },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Removing a workload would, or might, delete work that the user has not fetched.
#[derive(Debug, thiserror::Error)]
pub struct UnfetchedError {
    pub(crate) name: String,
    pub(crate) work: UnfetchedWork,
}

#[derive(Debug)]
pub(crate) enum UnfetchedWork {
    Changes,
    /// The description of a part that no fetch includes.
    Omitted(String),
    Unknown(Box<RepoError>),
}

impl GitError {
    pub(crate) fn is_no_result(&self) -> bool {
        matches!(self, Self::Failed { code: Some(1), .. })
    }
}

impl fmt::Display for UnfetchedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.work {
            UnfetchedWork::Changes => write!(f, "{name} has unfetched work: run `nova fetch {name}`")?,
            UnfetchedWork::Omitted(part) => write!(f, "`nova fetch {name}` leaves out {part}: save it with `nova cp`")?,
            UnfetchedWork::Unknown(cause) => {
                write!(f, "{name} may have unfetched work ({cause}): save it with `nova cp`")?
            }
        }

        write!(f, ", or delete it with `nova rm --discard {name}`")
    }
}

impl From<UnfetchedError> for Error {
    fn from(error: UnfetchedError) -> Self {
        Self::new(ErrorCode::FailedPrecondition, error)
    }
}
