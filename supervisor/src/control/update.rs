//! Validated updates from an endpoint source.

use std::fmt;

use nova_proto::ids::PodUid;
use nova_proto::phase::PhaseReason;

use crate::endpoint::EndpointSpec;

/// Identifies one generation of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EndpointKey {
    pub pod: PodUid,
    pub generation: u64,
}

impl EndpointKey {
    pub(crate) fn from_spec(endpoint: &EndpointSpec) -> Self {
        Self { pod: endpoint.pod_uid.clone(), generation: endpoint.generation }
    }
}

impl fmt::Display for EndpointKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} generation {}", self.pod, self.generation)
    }
}

/// One endpoint of an update: its spec, or the reason it was rejected.
pub type EndpointResult = Result<EndpointSpec, EndpointError>;

/// A change requested by the endpoint source.
#[derive(Debug, Clone)]
pub enum Update {
    /// The complete set of endpoints. Any endpoint not listed is removed.
    Snapshot {
        /// A newer epoch resets generations.
        epoch: u64,
        rows: Vec<EndpointResult>,
    },
    /// Adds or changes one endpoint.
    Upsert(Box<EndpointResult>),
    Remove(EndpointKey),
}

/// A rejected endpoint. It leaves the table unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("endpoint {pod:?} generation {generation}: {}: {message}", reason.as_str())]
pub struct EndpointError {
    /// The pod UID as sent, which may itself be invalid.
    pub pod: String,
    /// The generation as sent.
    pub generation: u64,
    /// Reason code of the first error.
    pub reason: PhaseReason,
    /// Human-readable messages of all errors.
    pub message: String,
}

impl EndpointError {
    pub(super) fn new(spec: &EndpointSpec, reason: PhaseReason, message: String) -> Self {
        Self { pod: spec.pod_uid.to_string(), generation: spec.generation, reason, message }
    }
}
