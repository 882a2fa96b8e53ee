//! The result of a chaos run, and the criteria by which it passes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::causes::Cause;
use super::history::FaultCounts;
use super::trends::{Trend, TrendSummary};

/// Number of problems of each kind that are described.
const MAX_EXAMPLES: usize = 10;
/// The average rate of successful requests that a soak run must reach, per second.
const MIN_SOAK_RATE: u64 = 1_000;

/// The result of a run.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// Seed that reproduces the run.
    pub seed: u64,
    /// Duration of fault injection, in seconds.
    pub seconds: u64,
    /// The calls whose clients reported a result.
    pub calls: CallCounts,
    /// The faults that were injected.
    pub faults: FaultCounts,
    /// Number of bundles published.
    pub bundles: usize,
    /// The size of the audit logs.
    pub audit: AuditCounts,
    /// The daemons' use of resources. Empty if they were killed.
    pub trends: Vec<TrendSummary>,
    /// The run has passed if none of them has a problem.
    pub criteria: Vec<Criterion>,
}

/// Numbers of requests and byte streams, by their outcome at the client.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct CallCounts {
    /// The successful requests of each client.
    pub succeeded: BTreeMap<String, u64>,
    /// The complete byte streams, by the ID of their rule.
    pub streams: BTreeMap<String, u64>,
    /// The successes during which no fault would have explained a failure.
    pub succeeded_without_fault: u64,
    /// Denials of requests that no rule ever allows.
    pub denied: u64,
    /// The failures that a fault explains.
    pub failed: BTreeMap<Cause, u64>,
    /// The other failures.
    pub unexplained: u64,
    /// Rounds of requests and streams without a result, because their client was stopped with its pod.
    pub killed_clients: u64,
}

/// The size of the audit logs of both supervisors.
#[derive(Debug, Default, Clone, Copy, Serialize, Deserialize)]
pub struct AuditCounts {
    /// Number of records.
    pub records: u64,
    /// Number of files that were rotated and verified.
    pub rotated_files: u64,
}

/// A property that a run must have.
#[derive(Debug, Serialize, Deserialize)]
pub struct Criterion {
    /// The property.
    pub name: String,
    /// Its violations.
    pub problems: Problems,
}

/// Violations of one kind.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct Problems {
    /// Their number.
    pub count: u64,
    /// Descriptions of the first ones.
    pub examples: Vec<String>,
}

/// Everything that the checks have found.
#[derive(Debug, Default, Clone)]
pub(super) struct Findings {
    pub(super) calls: CallCounts,
    /// Calls that hung, were corrupted or have no result, and clients that never got their expected result.
    pub(super) outcomes: Problems,
    /// Failed calls that no fault explains.
    pub(super) unexplained: Problems,
    /// Missing and duplicate audit records, and breaks in the audit chain.
    pub(super) records: Problems,
    /// Denials without a record. Summary records may account for them.
    pub(super) unlogged_denials: Problems,
    /// Requests on which the upstreams and the audit logs disagree.
    pub(super) agreement: Problems,
}

impl Report {
    /// Returns whether every criterion is met.
    pub fn has_passed(&self) -> bool {
        self.criteria.iter().all(|criterion| criterion.problems.count == 0)
    }
}

impl Findings {
    /// Returns the criteria of every run. `leaks` are the resources that the idle node has gained.
    pub(super) fn criteria(&self, leaks: Vec<String>) -> Vec<Criterion> {
        vec![
            Criterion::new("No call hangs or is corrupted, and no forbidden one succeeds", self.outcomes.clone()),
            Criterion::new("Every call is audited once, and the hash chains are intact", self.records.clone()),
            Criterion::new("The upstreams and the audit logs agree", self.agreement.clone()),
            Criterion::new("The idle node holds no more than before", leaks.into_iter().collect()),
        ]
    }

    /// Returns the additional criteria of a soak run. They depend on timing, and so on optimized programs and a machine
    /// that does nothing else.
    pub(super) fn soak_criteria(&self, seconds: u64, trends: &[Trend]) -> Vec<Criterion> {
        let rate = self.calls.succeeded.values().sum::<u64>() / seconds.max(1);
        let too_slow = (rate < MIN_SOAK_RATE).then(|| format!("only {rate} per second"));
        let rate_name = format!("At least {MIN_SOAK_RATE} requests succeed per second, on average");

        let mut growing: Problems = trends.iter().filter(|trend| !trend.levels_off()).map(Trend::to_string).collect();
        if trends.is_empty() {
            growing.add_with(|| "no resource usage was sampled".to_owned());
        }

        vec![
            Criterion::new(&rate_name, too_slow.into_iter().collect()),
            Criterion::new("An injected fault or a revocation explains every failed call", self.unexplained.clone()),
            Criterion::new("Memory, descriptors and tasks level off", growing),
        ]
    }

    /// Returns the number of problems that the audit logs could shed light on.
    pub(super) fn problem_count(&self) -> u64 {
        self.outcomes.count + self.unexplained.count + self.records.count + self.agreement.count
    }
}

impl Criterion {
    fn new(name: &str, problems: Problems) -> Self {
        Self { name: name.to_owned(), problems }
    }
}

impl Problems {
    /// Counts a problem, and calls `describe` if it is one of the first.
    pub(super) fn add_with(&mut self, describe: impl FnOnce() -> String) {
        self.count += 1;
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(describe());
        }
    }

    pub(super) fn append(&mut self, other: Self) {
        self.count += other.count;
        self.examples.extend(other.examples);
        self.examples.truncate(MAX_EXAMPLES);
    }
}

impl FromIterator<String> for Problems {
    fn from_iter<I: IntoIterator<Item = String>>(descriptions: I) -> Self {
        let mut problems = Self::default();
        for description in descriptions {
            problems.add_with(|| description);
        }
        problems
    }
}
