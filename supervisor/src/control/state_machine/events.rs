//! What the life of an endpoint hears, and what it says.

use std::sync::Arc;

use tokio::time::Instant;

use crate::control::why::{Phase, PhaseReason};
use crate::endpoint::{EndpointSpec, EndpointStage};
use crate::reason::Reason;

/// What the service wants of an endpoint now.
#[derive(Debug, Clone)]
pub struct DesiredState {
    /// The endpoint as its source ordered it.
    pub spec: Arc<EndpointSpec>,
    /// Set once, when the endpoint shall end; a cut may follow a drain.
    pub stop: Option<StopMode>,
    /// Its guest is lost, and not back.
    pub suspended: bool,
}

/// How an endpoint ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Open connections may finish.
    Drain(PhaseReason),
    /// Open connections are cut.
    Abort(PhaseReason),
}

/// What failed, as novalet is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenError {
    /// The reason.
    pub reason: PhaseReason,
    /// The reason in words, and what to do.
    pub message: String,
}

/// The first port that failed its check, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckFailure {
    /// Its number.
    pub port: u16,
    /// What went wrong.
    pub reason: Reason,
    /// Another port is well.
    pub others_healthy: bool,
    /// What more is known of it, and what to do; empty if nothing is.
    pub remedy: &'static str,
}

/// What the identity source has for an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SvidStatus {
    /// An SVID, which is in force.
    Ready {
        /// Why a newer one is not.
        rejected: Option<String>,
    },
    /// None yet, and why.
    Missing(String),
    /// None any more: the workload has no right to it.
    Revoked(String),
}

impl SvidStatus {
    /// Why the source's newest SVID is not in force.
    pub(super) fn error(&self) -> Option<&str> {
        match self {
            Self::Ready { rejected } => rejected.as_deref(),
            Self::Missing(reason) | Self::Revoked(reason) => Some(reason),
        }
    }
}

/// Something that happened.
#[derive(Debug)]
pub enum Event {
    /// The service wants something else.
    Desired(DesiredState),
    /// What the identity source has now. The first one answers [`Step::FollowSvid`].
    Svid(SvidStatus),
    /// Another bundle is active, or this instance decides calls again or no more.
    Policy,
    /// Answers [`Step::Open`].
    Opened(Result<(), OpenError>),
    /// Answers [`Step::AddRoute`]. After a failure no address is held.
    Routed(Result<(), String>),
    /// Answers [`Step::AskCredentials`].
    CredentialsFetched,
    /// Answers [`Step::Check`].
    Checked {
        /// The first port whose check failed.
        result: Result<(), CheckFailure>,
        /// The guest's VMM does not run any more.
        is_gone: bool,
    },
    /// Answers [`Step::ReleaseRoute`].
    Released,
    /// The other instance has begun to serve the callers of the address, or has ceased to. Only after [`Step::Share`] with `false`.
    OtherInstance(bool),
    /// It is as late as `Life::wakes` said.
    Timeout,
}

/// What is true when an event is taken.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// The time.
    pub time: Instant,
    /// An SVID is in force, and not over.
    pub has_svid: bool,
    /// The active bundle knows the workload.
    pub is_in_policy: bool,
    /// This instance decides calls, and does not refuse every one.
    pub can_authorize: bool,
    /// Connections that are open.
    pub open_connections: usize,
    /// Nothing is open, and nobody holds connections that are not counted yet.
    pub is_idle: bool,
}

/// Something to do. What says that it is answered comes last among its steps, and its event is the next one.
#[derive(Debug, Clone)]
pub enum Action {
    /// Let the data plane see this stage.
    Stage(EndpointStage),
    /// Tell novalet and operators.
    Report(Phase, PhaseReason, String),
    /// Close the ports that are not ordered, bind those that are new, and open the guest's acceptor if it is not. Answered.
    Open {
        /// What is ordered.
        spec: Arc<EndpointSpec>,
        /// Listen on everything that is bound.
        listen: bool,
    },
    /// Close the guest's acceptor.
    CloseGuest,
    /// Whether a lost guest may show that it is back.
    AwaitGuest(bool),
    /// Tell the service that the guest is lost.
    GuestLost,
    /// Follow the SVID, from now on with a new subscription. Answered.
    WatchSvid,
    /// Make the addresses local. Answered later, also if nobody waits for it any more.
    AddRoute,
    /// Wait for the first answers about the credentials. Answered later.
    FetchCredentials,
    /// Check the app as this order says. Answered later.
    Check(Arc<EndpointSpec>),
    /// Tell the other instance whether callers are served here. If they are not, follow whether it serves them.
    Advertise(bool),
    /// Leave new callers to the other instance: stop listening. What is open goes on.
    HandOver,
    /// Listen again, although callers cannot be served: an answer that says why is better than none.
    ResumeListening(Arc<EndpointSpec>),
    /// Nobody waits for the answer about credentials or app any more.
    CancelPending,
    /// Forget SVID and CA, stop listening, and stop following the SVID and the other instance.
    ReleaseResources,
    /// The addresses are not ours any more. Answered later.
    ReleaseRoute,
    /// Nothing is held any more: tell why it ended, and how many connections were cut.
    Drained(PhaseReason, usize),
}
