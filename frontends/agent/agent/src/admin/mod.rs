//! The agent's admin socket: its requests and results, in the envelope of [`nova_proto::admin`].
//!
//! The response is sent once the operation has completed, which can take minutes. That rules out
//! [`nova_daemon::admin::serve`], which limits requests to 30 seconds and to 16 at a time.

pub mod client;
pub mod display;
pub mod server;

use std::collections::BTreeMap;

use nova_proto::phase::{Phase as EndpointPhase, PhaseReason};
use serde::{Deserialize, Serialize};

use crate::guest::Accel;
use crate::history::Event;
use crate::pods::{Phase, PodStatus};
use crate::supervisors::SupervisorStatus;

/// File name of the admin socket in the run directory.
pub const SOCKET_NAME: &str = "novalet.sock";

/// A request on the admin socket.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminRequest {
    /// Returns the [`NodeStatus`].
    Status,
    /// Returns a [`Readiness`](nova_proto::admin::Readiness) with a failed check for each missing prerequisite.
    Ready,
    /// Returns the [`KvmError`](crate::guest::KvmError) that the next microVM would get, if any.
    CheckKvm,
    /// Drains a pod and stops its guest. Returns its [`PodStatus`].
    Drain { pod_uid: String },
    /// Drains a pod and starts a new guest. Returns its [`PodStatus`].
    Restart { pod_uid: String },
    /// Starts a pod in a Kata Containers sandbox. Returns its [`PodStatus`].
    Sandbox {
        pod_uid: String,
        /// Sandbox ID assigned by the container runtime.
        sandbox: String,
    },
    /// Waits until pods reach a phase.
    Wait {
        phase: Phase,
        /// The pod to wait for, or `None` for all pods.
        #[serde(default)]
        pod_uid: Option<String>,
        timeout_ms: u64,
    },
    /// Drains all pods and stops the agent.
    Stop,
}

/// A snapshot of the node's state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeStatus {
    /// PID of the agent.
    pub pid: u32,
    /// Guest backend: `microvm`, `process`, `kata` or `none`.
    pub guests: String,
    /// The best accelerator as of the latest check of KVM. Each pod reports the one that it uses.
    #[serde(default)]
    pub accel: Option<Accel>,
    /// Epoch of the endpoint table.
    pub epoch: u64,
    /// Revision of the endpoint table.
    pub revision: u64,
    /// Supervisors that have connected since the agent started.
    pub slots: Vec<SlotStatus>,
    /// Supervisors managed by the agent.
    #[serde(default)]
    pub supervisors: Vec<SupervisorStatus>,
    pub pods: Vec<PodSummary>,
    /// Addresses in cooldown, with the remaining time in milliseconds.
    pub cooldown: BTreeMap<String, u64>,
    /// Errors in the current placements file. The last valid version stays in effect.
    pub errors: Vec<String>,
    /// Unmet prerequisites for running workloads. The node advertises readiness only while this is empty.
    #[serde(default)]
    pub missing_prerequisites: Vec<String>,
    /// Number of pods whose Unix socket was rejected, by reason.
    #[serde(default)]
    pub sockets_rejected: BTreeMap<String, u64>,
    /// Recent lifecycle events, oldest first.
    pub history: Vec<Event>,
}

/// A supervisor instance.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SlotStatus {
    /// 0 is slot A, 1 is slot B.
    pub slot: u32,
    /// The workload served, if this is a dedicated instance.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub dedicated: String,
    pub instance: String,
    pub version: String,
    /// Policy bundle revision reported in the instance's hello.
    pub bundle_revision: String,
    /// Highest endpoint table revision that the instance has applied.
    pub applied: u64,
    /// Whether the instance is connected.
    pub live: bool,
}

/// A pod's status together with the supervisors' acknowledgements.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PodSummary {
    /// The agent's view.
    #[serde(flatten)]
    pub status: PodStatus,
    /// The supervisors' view.
    pub acks: Vec<SlotAck>,
}

/// A slot's latest acknowledgement for a pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SlotAck {
    pub slot: u32,
    /// The workload served, if this is a dedicated instance.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub dedicated: String,
    /// Whether the instance is connected.
    pub live: bool,
    pub phase: EndpointPhase,
    pub reason: PhaseReason,
    /// Human-readable detail.
    pub message: String,
    pub open_connections: u32,
}
