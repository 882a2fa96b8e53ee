//! Endpoint phases from `control.proto`, and the closed set of reason codes that accompany them.

#![allow(missing_docs, reason = "a field or variant has a comment unless that would restate its name")]

use std::fmt;

use serde::{Deserialize, Serialize};

#[cfg(feature = "grpc")]
use crate::control as proto;
use crate::uds::UdsRejectReason;

/// An endpoint's lifecycle phase, as reported to the node agent.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, strum::IntoStaticStr, strum::EnumString,
)]
#[serde(from = "String", into = "&str")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum Phase {
    /// The supervisor is waiting for a prerequisite.
    Waiting,
    /// The SVID is installed. The app can make outbound calls once its addresses are local.
    SvidReady,
    /// All ports accept connections.
    Listening,
    /// The app passes its health checks and the policy bundle contains the workload.
    Healthy,
    Serving,
    Unhealthy,
    /// Open connections are being allowed to finish.
    #[strum(serialize = "DRAINING_NOW")]
    Draining,
    /// All connections are closed and all resources released.
    Drained,
    /// The update was rejected and had no effect.
    Rejected,
    /// No phase has been reported yet, or it belongs to a later release.
    #[default]
    #[strum(serialize = "")]
    Unknown,
}

impl Phase {
    /// Returns the name in `control.proto`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    #[cfg(feature = "grpc")]
    pub fn to_proto(self) -> proto::Phase {
        match self {
            Self::Waiting => proto::Phase::Waiting,
            Self::SvidReady => proto::Phase::SvidReady,
            Self::Listening => proto::Phase::Listening,
            Self::Healthy => proto::Phase::Healthy,
            Self::Serving => proto::Phase::Serving,
            Self::Unhealthy => proto::Phase::Unhealthy,
            Self::Draining => proto::Phase::DrainingNow,
            Self::Drained => proto::Phase::Drained,
            Self::Rejected => proto::Phase::Rejected,
            Self::Unknown => proto::Phase::default(),
        }
    }
}

#[cfg(feature = "grpc")]
impl From<proto::Phase> for Phase {
    fn from(phase: proto::Phase) -> Self {
        phase.as_str_name().parse().unwrap_or_default()
    }
}

impl From<String> for Phase {
    fn from(name: String) -> Self {
        name.parse().unwrap_or_default()
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The reason for an endpoint's phase, used as the `reason` field of a status and as a metric label.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Hash,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    strum::EnumString,
    strum::VariantNames,
)]
#[serde(from = "String", into = "String")]
#[strum(serialize_all = "snake_case")]
pub enum PhaseReason {
    #[strum(serialize = "")]
    #[default]
    Normal,
    BadPodUid,
    BadWorkload,
    /// The SPIFFE ID is invalid or belongs to another workload.
    BadSpiffeId,
    /// The IP is malformed or cannot be assigned to a workload.
    BadIp,
    /// The CID is reserved.
    BadCid,
    /// The socket file is not a single path segment.
    BadSocket,
    /// A port's number, name or options are invalid.
    BadPort,
    /// A port has no valid target, or has two.
    BadTarget,
    /// Two ports share a number or a name.
    DuplicatePort,
    /// The boot token is not 16 bytes, or is all zeros.
    BadToken,
    BadDependency,
    /// A credential name is invalid, or there are too many.
    BadCredential,
    BadImage,
    BadHealthCheck,
    /// The state is unknown to this build.
    BadState,
    /// The isolation is neither `shared` nor `dedicated`.
    UnknownIsolation,
    /// A dedicated endpoint was sent to the shared supervisor.
    DedicatedNotHere,
    /// This instance is dedicated to one workload, and the endpoint is not one of its dedicated pods.
    OnlyOneWorkload,
    UnsupportedMode,
    UnsupportedProtocol,
    /// The app's Unix socket cannot be reached.
    #[strum(disabled)]
    Socket(UdsRejectReason),
    /// A limit is out of range or inconsistent.
    BadLimit,
    UnsupportedFeature,
    /// A newer generation is known.
    OlderGeneration,
    IpInUse,
    CidInUse,
    /// The update changes a field that requires a new generation.
    ImmutableField,
    /// The endpoint is draining and cannot serve again in this generation.
    DrainingAlready,
    /// READY cannot revert to PENDING.
    InvalidTransition,
    /// The spec has no backend yet.
    WaitingForBackend,
    BindFailed,
    GuestSocketFailed,
    WaitingForSvid,
    SvidTimeout,
    SvidExpired,
    /// The latest SVID is unusable. The previous one is used until it expires.
    SvidNotRenewed,
    /// The address is not local to the supervisor.
    RouteMissing,
    /// There is no active bundle that contains the workload.
    WaitingForPolicy,
    /// The other instance has the node agent's address table, and this one does not yet.
    WaitingForAddresses,
    /// The audit log cannot be written, so every request is denied.
    AuditUnavailable,
    /// The app refused or failed the last health check.
    GuestRefused,
    /// The last health check did not reach the guest.
    GuestUnreachable,
    /// The last health check timed out.
    UpstreamTimeout,
    /// The app was too busy to accept the last health check.
    LimitConnections,
    /// The node agent has not set READY.
    WaitingForReady,
    /// The guest's presence connection was lost.
    PresenceLost,
    /// The source requested the drain or removal.
    #[strum(serialize = "ordered")]
    Requested,
    /// A newer generation has replaced the endpoint.
    Superseded,
    Shutdown,
    /// Connections were aborted at the drain timeout.
    DrainTimeout,
    Internal,
    /// A reason of a later release.
    Unknown,
}

impl PhaseReason {
    /// Decodes the `reason` field of a status.
    pub fn from_code(code: &str) -> Self {
        match UdsRejectReason::ALL.into_iter().find(|reason| reason.as_str() == code) {
            Some(reason) => Self::Socket(reason),
            None => code.parse().unwrap_or(Self::Unknown),
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Socket(reason) => reason.as_str(),
            _ => self.into(),
        }
    }

    /// Returns whether the endpoint is unexpectedly not serving as specified.
    pub fn needs_attention(self) -> bool {
        use PhaseReason::{DrainTimeout, Normal, Requested, Shutdown, Superseded, WaitingForReady};
        !matches!(self, Normal | WaitingForReady | Requested | Superseded | Shutdown | DrainTimeout)
    }

    pub fn is_for_other_instance(self) -> bool {
        matches!(self, Self::DedicatedNotHere | Self::OnlyOneWorkload)
    }

    /// Returns the phase to report for an update rejected with this reason.
    pub fn phase(self) -> Phase {
        if self == Self::WaitingForBackend { Phase::Waiting } else { Phase::Rejected }
    }
}

impl From<String> for PhaseReason {
    fn from(code: String) -> Self {
        Self::from_code(&code)
    }
}

impl From<PhaseReason> for String {
    fn from(reason: PhaseReason) -> Self {
        reason.as_str().to_owned()
    }
}

impl fmt::Display for PhaseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_round_trip() {
        for code in ["", "ordered", "svid_timeout", "path_too_long"] {
            let reason: PhaseReason = serde_json::from_value(code.into()).unwrap();
            assert_eq!(serde_json::to_value(reason).unwrap(), code);
        }
    }

    #[test]
    #[cfg(feature = "grpc")]
    fn phases_match_the_control_protocol() {
        for phase in (0..32).filter_map(|number| proto::Phase::try_from(number).ok()) {
            assert_eq!(Phase::from(phase).to_proto(), phase);
        }
    }
}
