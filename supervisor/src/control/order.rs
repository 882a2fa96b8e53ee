//! What a source wants, as validated values.

use std::fmt;

use nova_proto::ids::PodUid;

use super::why::PhaseReason;
use crate::endpoint::EndpointSpec;

/// One generation of one pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EndpointKey {
    /// The pod.
    pub pod: PodUid,
    /// Its generation.
    pub generation: u64,
}

impl EndpointKey {
    /// The key of an endpoint.
    #[must_use]
    pub fn from_spec(endpoint: &EndpointSpec) -> Self {
        Self { pod: endpoint.pod_uid.clone(), generation: endpoint.generation }
    }
}

impl fmt::Display for EndpointKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} generation {}", self.pod, self.generation)
    }
}

/// One endpoint of an update: what it shall be, or why it cannot.
pub type EndpointResult = Result<EndpointSpec, Rejection>;

/// A change that a source asks for.
#[derive(Debug, Clone)]
pub enum Update {
    /// All endpoints there are; what is missing goes.
    Snapshot {
        /// A newer epoch resets generations.
        epoch: u64,
        /// The endpoints.
        rows: Vec<EndpointResult>,
    },
    /// One endpoint is new or changed.
    Upsert(Box<EndpointResult>),
    /// One endpoint goes.
    Remove(EndpointKey),
}

/// Why an endpoint of an update is refused. It changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("endpoint {pod:?} generation {generation}: {}: {message}", reason.as_str())]
pub struct Rejection {
    /// The pod uid as sent; it may itself be what is wrong.
    pub pod: String,
    /// The generation as sent.
    pub generation: u64,
    /// The first mistake.
    pub reason: PhaseReason,
    /// All mistakes, for people.
    pub message: String,
}
