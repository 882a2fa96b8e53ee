//! The result of a chaos run.

use serde::{Deserialize, Serialize};

use super::clients::RequestCounts;
use super::history::FaultCounts;
use super::trends::Trend;

/// The result of a run, with invariant violations grouped by category.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// Seed that reproduces the run.
    pub seed: u64,
    /// Duration of fault injection, in seconds.
    pub seconds: u64,
    /// The requests whose clients reported a result. An app's client dies with its guest.
    pub requests: RequestCounts,
    /// The faults that were injected.
    pub faults: FaultCounts,
    /// Number of bundles published.
    pub bundles: usize,
    /// The daemons' use of resources. Empty if they were killed.
    pub trends: Vec<Trend>,
    /// Requests with a missing or unexplained outcome at the client.
    pub outcomes: Vec<String>,
    /// Missing and duplicate audit records, and breaks in the audit chain.
    pub records: Vec<String>,
    /// Requests on which the upstreams and the audit logs disagree.
    pub agreement: Vec<String>,
    /// Resources that leaked, relative to the idle node.
    pub leaks: Vec<String>,
}
