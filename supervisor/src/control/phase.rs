//! Endpoint phases from `control.proto`, and the closed set of reason codes that accompany them.

use nova_proto::{control as proto, uds};

use crate::reason::Reason;

/// An endpoint's lifecycle phase, as reported to the node agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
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
    Draining,
    /// All connections are closed and all resources released.
    Drained,
    /// The update was rejected and had no effect.
    Rejected,
}

impl Phase {
    /// The name in `control.proto`.
    pub fn as_str(self) -> &'static str {
        self.to_proto().as_str_name()
    }

    pub(crate) fn to_proto(self) -> proto::Phase {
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
        }
    }
}

/// The reason for an endpoint's phase, used as the `reason` field of a status and as a metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum PhaseReason {
    #[strum(serialize = "")]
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
    Socket(uds::UdsRejectReason),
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
    /// The audit log cannot be written, so every request is denied.
    AuditUnavailable,
    /// The last health check failed for this reason.
    App(Reason),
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
}

impl PhaseReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Socket(reason) => reason.as_str(),
            Self::App(reason) => reason.as_str(),
            _ => self.into(),
        }
    }

    /// Returns whether the endpoint is unexpectedly not serving as specified.
    pub(crate) fn needs_attention(self) -> bool {
        use PhaseReason::{DrainTimeout, Normal, Requested, Shutdown, Superseded, WaitingForReady};
        !matches!(self, Normal | WaitingForReady | Requested | Superseded | Shutdown | DrainTimeout)
    }

    pub(crate) fn is_for_other_instance(self) -> bool {
        matches!(self, Self::DedicatedNotHere | Self::OnlyOneWorkload)
    }

    /// Returns the phase to report for an update rejected with this reason.
    pub fn phase(self) -> Phase {
        if self == Self::WaitingForBackend { Phase::Waiting } else { Phase::Rejected }
    }
}
