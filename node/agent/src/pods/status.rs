//! What a pod does, for operators and for whoever placed it.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::delivery::SocketStatus;
use crate::failure::FailureReason;

/// Where a pod is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Nothing of it runs, and nothing should.
    Stopped,
    /// Waits for its address.
    WaitingForIp,
    /// Its guest starts.
    Starting,
    /// Told `PENDING`; waits for `HEALTHY`, or is to stay so.
    Pending,
    /// Told `READY`; waits for `SERVING`.
    Ready,
    /// Proven to serve.
    Running,
    /// Told `DRAINING`.
    Draining,
    /// Could not start, or its guest ended by itself.
    Failed,
}

/// What a pod does, for the operator.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PodStatus {
    /// Key of the pod.
    pub pod_uid: String,
    /// Its workload.
    pub workload: String,
    /// Tenant of the workload.
    pub tenant: String,
    /// Its address.
    pub workload_ip: String,
    /// Its generation; 0 before the first start.
    pub generation: u64,
    /// Where it is in its life.
    pub phase: Phase,
    /// Why, where that needs a word.
    pub reason: String,
    /// What it failed of, when it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureReason>,
    /// What became of the socket on the node that it was to serve on, if anybody asked for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<SocketStatus>,
    /// Its processes: name and process id.
    pub pids: Vec<(String, u32)>,
    /// Folder that it shares with the supervisor.
    pub shared_folder: PathBuf,
    /// Folder with its logs.
    pub own_folder: PathBuf,
}
