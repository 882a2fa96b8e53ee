//! The identity of a pod sandbox that a container runtime has created.

use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::children::ProcessRecord;

/// A running pod sandbox. It serves one boot: if that fails, the container runtime must create another sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// The ID assigned by the container runtime.
    pub id: String,
    pub kind: SandboxKind,
    /// The pause process or the VMM, with which the sandbox ends.
    process: ProcessRecord,
}

/// The isolation of a [`Sandbox`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SandboxKind {
    /// A Kata Containers VM.
    Kata,
    /// Namespaces on the node's kernel.
    Runc {
        /// Path of the pod's network namespace.
        netns: PathBuf,
        /// The pod's cgroup, relative to the root of each hierarchy.
        cgroup_parent: PathBuf,
    },
}

impl Sandbox {
    /// Describes the sandbox whose main process is `pid`. Returns `None` if that process has exited.
    pub fn new(id: String, kind: SandboxKind, pid: u32) -> Option<Self> {
        let process = ProcessRecord::from_pid("sandbox", pid, PathBuf::new())?;
        Some(Self { id, kind, process })
    }

    /// Returns the PID of the main process.
    pub fn pid(&self) -> u32 {
        self.process.pid
    }

    pub fn is_running(&self) -> bool {
        self.process.is_running()
    }

    /// Kills the main process, after which the kubelet stops the containers and creates another sandbox.
    pub fn destroy(&self) {
        if self.is_running() {
            let _ = kill(Pid::from_raw(self.process.pid.cast_signed()), Signal::SIGKILL);
        }
    }
}
