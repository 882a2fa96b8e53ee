//! The observed state of a pod, as reported to operators and the controller.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::delivery::SocketStatus;
use crate::failure::FailureReason;

/// A pod's lifecycle phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Not running, as desired.
    Stopped,
    /// Waiting for its IP address.
    WaitingForIp,
    /// The guest is booting.
    Starting,
    /// Published as `PENDING`. Waiting for `HEALTHY`, unless the placement itself is pending.
    Pending,
    /// Published as `READY`. Waiting for `SERVING`.
    Ready,
    /// A supervisor has confirmed that it serves the pod.
    Running,
    /// Published as `DRAINING`.
    Draining,
    /// Failed to start, or the guest exited unexpectedly.
    Failed,
}

/// The observed state of a pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PodStatus {
    pub pod_uid: String,
    pub workload: String,
    pub tenant: String,
    pub workload_ip: String,
    /// Current generation, or 0 before the first start.
    pub generation: u64,
    pub phase: Phase,
    /// Human-readable explanation of the phase. May be empty.
    pub reason: String,
    /// The kind of failure, in phase `Failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureReason>,
    /// Outcome of the host socket request, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<SocketStatus>,
    /// Name and PID of each of the pod's processes.
    pub pids: Vec<(String, u32)>,
    /// Directory shared with the supervisor.
    pub shared_dir: PathBuf,
    /// Private directory that holds the pod's logs.
    pub private_dir: PathBuf,
}
