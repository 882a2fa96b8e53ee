//! The errors that end the agent.

use std::io;
use std::path::PathBuf;

use tokio::task::JoinError;

use super::isolation::IsolationError;
use super::workloads::WorkloadTableError;
use crate::guest::{DriverError, GuestError};
use crate::host::sockets::SocketError;
use crate::net::flows::FlowError;
use crate::syscalls::SyscallError;

/// An error that prevents the agent from starting, or stops it.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("failed to make the paths in the options absolute")]
    Paths(#[source] io::Error),
    #[error("failed to install the signal handlers")]
    Signals(#[source] io::Error),
    #[error("failed to raise the open file limit")]
    FileLimit(#[source] io::Error),
    /// The diagnostics have been printed to stderr.
    #[error("found {count} error(s) in {path}")]
    InvalidPlacements { count: usize, path: PathBuf },
    #[error("{0} is owned by another user: set --run-dir to a directory that you own")]
    ForeignRunDir(PathBuf),
    #[error("failed to create {0}")]
    CreateDir(PathBuf, #[source] io::Error),
    #[error("failed to create the lock file")]
    LockFile(#[source] io::Error),
    #[error("another nova-agent is running in {0}: stop it with `nova-agent stop --run-dir {0}`")]
    AlreadyRunning(PathBuf),
    #[error("failed to locate the agent executable")]
    CurrentExe(#[source] io::Error),
    #[error("failed to locate {0}")]
    Helper(PathBuf, #[source] io::Error),
    #[error("{0} is missing: set --supervisor-program to the supervisor binary")]
    MissingSupervisor(PathBuf),
    #[error("failed to read the previous agent's state")]
    PreviousState(#[source] io::Error),
    #[error("failed to read IP cooldown state")]
    Cooldowns(#[source] io::Error),
    #[error("failed to load the workload table")]
    WorkloadTable(#[from] WorkloadTableError),
    #[error("the source of placements failed")]
    Source(#[source] JoinError),
    #[error(transparent)]
    Isolation(#[from] IsolationError),
    #[error(transparent)]
    Flows(#[from] FlowError),
    #[error(transparent)]
    Syscalls(#[from] SyscallError),
    #[error(transparent)]
    Drivers(#[from] DriverError),
    #[error(transparent)]
    Images(#[from] GuestError),
    #[error(transparent)]
    Socket(#[from] SocketError),
}
