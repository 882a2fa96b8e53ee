//! Requests of the syscall supervisor's admin socket, and the responses that other components read.

#![allow(missing_docs, reason = "a field or variant has a comment unless that would restate its name")]

use serde::{Deserialize, Serialize};

use super::Readiness;
use crate::ids::{ImageDigest, TenantId, WorkloadId};

/// A request on the admin socket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Reports whether the node can decide syscalls.
    Ready,
    /// Checks the watched files at once, like `SIGHUP`. Responds without waiting for the result.
    Reload,
    /// Returns counters and gauges.
    Metrics,
    /// Lists endpoints and their profiles.
    Profiles,
    /// Lists denied syscalls.
    Denials,
    /// Lists syscalls held for approval.
    Waiting,
    /// Allows or denies a held syscall.
    Word {
        /// The ID reported by `Waiting`.
        id: u64,
        allow: bool,
    },
    /// Re-evaluates a recorded syscall.
    Replay {
        /// The ID of its audit record.
        id: String,
    },
}

/// The response to [`Request::Ready`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ReadyView {
    pub node: String,
    #[serde(flatten)]
    pub readiness: Readiness,
}

/// An entry in the response to [`Request::Profiles`].
#[derive(Debug, Serialize, Deserialize)]
pub struct EndpointProfile {
    pub tenant: TenantId,
    pub workload: WorkloadId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageDigest>,
    pub pod_uid: String,
    pub connected: bool,
    /// Without a profile, only syscalls that the seccomp filter allows outright succeed.
    pub profile: Option<ActiveProfile>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ActiveProfile {
    pub sha256: String,
    pub serial: u64,
    pub approvals: Vec<String>,
    pub since: String,
}
