//! The observed state of workloads.

use serde::{Deserialize, Serialize};

use crate::{Labels, Workload};

/// A workload and its status.
#[derive(Clone, Serialize, Deserialize)]
pub struct WorkloadInfo {
    /// The record.
    pub workload: Workload,
    /// The current status.
    pub status: WorkloadStatus,
}

/// The status of a workload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadStatus {
    /// The stage of its lifecycle.
    #[serde(flatten)]
    pub state: State,
    /// The number of its latest boot, or 0 before the first.
    pub generation: u64,
    /// Whether the app of that boot has started. It may have exited since.
    pub has_started: bool,
    /// Whether that app has failed after the kernel killed one of its processes for lack of memory.
    #[serde(default)]
    pub is_oom_killed: bool,
    /// Whether that app has reached its time limit.
    #[serde(default)]
    pub is_timed_out: bool,
    /// Restarts by its restart policy since it was last started by a client.
    pub restart_count: u32,
    /// Whether its microVM runs without KVM. `None` while it has no microVM.
    pub is_emulated: Option<bool>,
    /// Why its supervisor does not serve it, or why its app cannot run.
    pub problem: Option<String>,
}

/// The lifecycle state of a workload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum State {
    /// It has never been started.
    #[default]
    Created,
    /// Its rules are being published, or its guest is booting.
    Starting,
    /// Its app is running.
    Running {
        /// Unix milliseconds.
        started_at: u64,
        /// `None` until a health check has reached a verdict.
        is_healthy: Option<bool>,
    },
    /// Its restart policy will start it again.
    Restarting {
        /// `None` if the guest was lost.
        exit_code: Option<u8>,
    },
    /// Its app has ended.
    Exited {
        /// The app's code, or 128 plus the number of a signal.
        exit_code: u8,
        /// Why the app did not start or was killed.
        error: Option<String>,
    },
    /// It was stopped before its app reported an exit code.
    Stopped,
    /// Its guest failed to boot, or was lost.
    Failed {
        /// The cause and the remedy.
        error: String,
    },
}

impl State {
    /// Returns whether the workload has a guest, or will get one by itself.
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Starting | Self::Running { .. } | Self::Restarting { .. })
    }

    /// Returns whether the workload has been started, and is no longer active.
    pub fn is_finished(&self) -> bool {
        matches!(self, Self::Exited { .. } | Self::Stopped | Self::Failed { .. })
    }
}

/// A change to a workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Unix milliseconds.
    pub time: u64,
    /// The workload's pod UID.
    pub id: String,
    /// The workload's name.
    pub name: String,
    /// The workload's labels.
    pub labels: Labels,
    /// The change.
    #[serde(flatten)]
    pub kind: EventKind,
}

/// The kinds of [`Event`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum EventKind {
    /// The record was saved.
    Created,
    /// The app has started.
    Started,
    /// The health check has begun to pass.
    Healthy,
    /// The health check has begun to fail.
    Unhealthy,
    /// A boot has ended.
    Exited {
        /// `None` if the guest ended before its app did.
        exit_code: Option<u8>,
    },
    /// A grant was added.
    Granted,
    /// A grant was removed.
    Revoked,
    /// The record was deleted, and the name is free.
    Removed,
}
