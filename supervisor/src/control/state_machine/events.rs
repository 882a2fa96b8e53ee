//! Inputs and outputs of the endpoint state machine.

use std::sync::Arc;

use nova_audit::Reason;
use nova_proto::phase::{Phase, PhaseReason};
use tokio::time::Instant;

use crate::endpoint::{EndpointSpec, EndpointStage};
use crate::net::routes::RouteError;

/// The state that the control service wants an endpoint to reach.
#[derive(Debug, Clone)]
pub(crate) struct DesiredState {
    /// The latest spec from the endpoint source.
    pub spec: Arc<EndpointSpec>,
    /// Set when the endpoint must terminate. Never cleared, but a drain may escalate to an abort.
    pub stop: Option<StopMode>,
    /// Whether the guest is lost and has not reconnected.
    pub suspended: bool,
}

/// How an endpoint terminates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopMode {
    /// Let open connections finish.
    Drain(PhaseReason),
    /// Close open connections immediately.
    Abort(PhaseReason),
}

/// A failure to open ports or the guest socket, as reported to the node agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OpenError {
    pub reason: PhaseReason,
    /// Human-readable description, including the remedy.
    pub message: String,
}

/// The first port that failed its health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PortCheckError {
    pub port: u16,
    pub reason: Reason,
    /// Whether at least one other port passed its check.
    pub others_healthy: bool,
    /// Further detail and a remedy, or empty if none is known.
    pub remedy: &'static str,
}

impl PortCheckError {
    /// The failure of an endpoint whose guest has not been reached.
    pub(crate) const NO_GUEST: Self =
        Self { port: 0, reason: Reason::GuestUnreachable, others_healthy: false, remedy: "" };

    pub(crate) fn phase_reason(self) -> PhaseReason {
        match self.reason {
            Reason::GuestUnreachable => PhaseReason::GuestUnreachable,
            Reason::UpstreamTimeout => PhaseReason::UpstreamTimeout,
            Reason::LimitConnections => PhaseReason::LimitConnections,
            _ => PhaseReason::GuestRefused,
        }
    }
}

/// The state of an endpoint's SVID at the identity source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SvidStatus {
    Ready {
        /// The reason a newer SVID was rejected, if one was.
        rejected: Option<String>,
    },
    /// No SVID has been issued yet, for the given reason.
    Missing(String),
    /// The workload is no longer entitled to an SVID.
    Revoked(String),
}

impl SvidStatus {
    /// Returns the reason the latest SVID is missing or was rejected.
    pub(super) fn error(&self) -> Option<&str> {
        match self {
            Self::Ready { rejected } => rejected.as_deref(),
            Self::Missing(reason) | Self::Revoked(reason) => Some(reason),
        }
    }
}

#[derive(Debug)]
pub(crate) enum Event {
    Desired(DesiredState),
    /// An update from the identity source. The first is the result of [`Action::WatchSvid`].
    Svid(SvidStatus),
    /// A new bundle is active, or this instance has gained or lost the ability to authorize requests.
    Policy,
    /// Result of [`Action::Open`].
    Opened(Result<(), OpenError>),
    /// Result of [`Action::AddRoute`]. No address is held after a failure.
    Routed(Result<(), RouteError>),
    /// Result of [`Action::FetchCredentials`].
    CredentialsFetched,
    /// Result of [`Action::Check`].
    Checked {
        result: Result<(), PortCheckError>,
        /// Whether the guest's VMM has exited.
        is_gone: bool,
    },
    /// The guest has connected for the first time.
    GuestConnected,
    /// Result of [`Action::ReleaseRoute`].
    Released,
    /// The other instance has started or stopped serving this address. Sent only after `Advertise(false)`.
    OtherInstance(bool),
    /// The time returned by `next_timeout` has been reached.
    Timeout,
}

/// The conditions at the time an event is handled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Conditions {
    pub time: Instant,
    /// The origin to which all endpoints align their health checks.
    pub epoch: Instant,
    /// Whether an unexpired SVID is installed.
    pub has_svid: bool,
    /// Whether the active bundle contains the workload.
    pub is_in_policy: bool,
    /// Whether this instance can authorize requests, as opposed to denying all of them.
    pub can_authorize: bool,
    /// Whether the other instance has the address table, and this one does not yet.
    pub lags_peer: bool,
    pub open_connections: usize,
    /// Whether no connections are open or about to be counted.
    pub is_idle: bool,
}

impl Conditions {
    /// Returns whether the conditions that [`Event::Policy`] announces are the same as in `other`.
    pub(crate) fn has_same_policy(&self, other: &Self) -> bool {
        self.is_in_policy == other.is_in_policy
            && self.can_authorize == other.can_authorize
            && self.lags_peer == other.lags_peer
    }
}

/// An effect for the driver to execute.
///
/// A synchronous action is always the last of its batch, and its result must be the next event. An asynchronous action
/// delivers its result later.
#[derive(Debug, Clone)]
pub(crate) enum Action {
    /// Publishes a stage to the data plane.
    Stage(EndpointStage),
    /// Reports a status to the node agent and the admin socket.
    Report(Phase, PhaseReason, String),
    /// Closes removed ports, binds new ones and opens the guest acceptor if needed. Synchronous.
    Open {
        spec: Arc<EndpointSpec>,
        /// Whether to start listening on all bound ports.
        listen: bool,
    },
    CloseGuest,
    /// Sets whether a lost guest may reconnect.
    AwaitGuest(bool),
    /// Notifies the control service that the guest is lost.
    GuestLost,
    /// Starts a new SVID subscription. Synchronous.
    WatchSvid,
    /// Makes the addresses local. Asynchronous, and never cancelled.
    AddRoute,
    /// Waits for the initial credential fetch. Asynchronous.
    FetchCredentials,
    /// Runs the health checks in this spec. Asynchronous.
    Check(Arc<EndpointSpec>),
    /// Advertises to the other instance whether this one is serving. If it is not, watches whether the other is.
    Advertise(bool),
    /// Stops listening, so that new clients go to the other instance. Open connections continue.
    HandOver,
    /// Listens again even though clients cannot be served, since an error response is better than none.
    ResumeListening(Arc<EndpointSpec>),
    /// Cancels the pending health check or credential fetch.
    CancelPending,
    /// Discards the SVID and pod CA, stops listening, and stops watching the SVID and the other instance.
    ReleaseResources,
    /// Removes the route to the addresses. Asynchronous.
    ReleaseRoute,
    /// Reports that all resources are released, with the reason and the number of aborted connections.
    Drained(PhaseReason, usize),
}
