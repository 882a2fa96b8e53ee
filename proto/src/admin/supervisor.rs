//! Requests and responses of the network supervisor's admin socket.

#![allow(missing_docs, reason = "a field or variant has a comment unless that would restate its name")]

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ProblemCode, Readiness};
use crate::guest::Dependency;
use crate::phase::{Phase, PhaseReason};

/// An admin request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Returns the name of this instance.
    Instance,
    /// Lists the endpoints.
    Endpoints,
    /// Lists the ready addresses that the endpoint source has sent, by workload.
    Replicas,
    /// Derives a workload's fixed dependencies from the active policy. The workload needs no endpoint.
    Dependencies {
        /// The workload, as `tenant/name`.
        workload: String,
    },
    /// Lists open connections, and requests that have been in progress for a second.
    Connections,
    /// Reports the active bundle and recent load errors.
    Policy,
    /// Reports whether the node can serve.
    Ready,
    /// Waits until every call that has ended is in the audit log, and returns whether that succeeded.
    FlushAudit,
    /// Returns all counters and gauges.
    Metrics,
    /// Evaluates an input against the active policy, and reports which check of which rule failed.
    Explain {
        /// A canonical decision input.
        input: Value,
    },
    /// Explains a call given in query syntax, at each of its ends that is on this node.
    ExplainPair {
        /// For example, `x -> service-a GET /v1/orders`.
        pair: String,
        /// The revision to evaluate. Defaults to the active one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<String>,
    },
    /// Inspects the Unix socket of a pod's app, and tries to connect to it.
    ExplainSocket { pod: String },
    /// Evaluates an input against the active policy.
    Decide {
        /// A canonical decision input.
        input: Value,
    },
    /// Re-evaluates a recorded input against both its original revision and the active one.
    Replay {
        /// The ID from an audit record or from the `x-nova-decision-id` header.
        decision_id: String,
    },
}

/// An entry in the response to [`Request::Endpoints`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointView {
    /// The workload ID. Empty for a rejected update.
    pub workload: String,
    pub tenant: String,
    pub pod_uid: String,
    pub generation: u64,
    /// The endpoint's addresses, separated by spaces.
    pub ip: String,
    /// How the guest is reached.
    pub backend: String,
    /// The data-plane stage, such as `serving` or `draining`.
    pub stage: String,
    /// The phase last reported to novalet.
    pub phase: Phase,
    /// The reason code last reported to novalet.
    pub reason: PhaseReason,
    /// A human-readable description of `reason`.
    pub message: String,
    /// Each port as `name:port/mode/protocol`.
    pub ports: Vec<String>,
    pub connections: usize,
    pub max_connections: usize,
    /// Memory held by the connections, in bytes.
    pub memory: usize,
    /// Seconds until the SVID expires. `None` if there is no SVID.
    pub svid_ttl_seconds: Option<u64>,
    /// Prerequisites for egress that this instance is missing.
    pub lacks: Vec<Prerequisite>,
    /// The recent effects of its audit budget.
    pub audit_budget: AuditBudgetView,
}

/// The effects that an endpoint's audit budget has had in the last ten seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditBudgetView {
    /// Whether repeated calls were counted instead of logged.
    pub is_summarized: bool,
    /// Whether calls were delayed.
    pub is_throttled: bool,
}

/// A prerequisite for an endpoint's outbound calls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Prerequisite {
    /// `guest`: the guest has connected to this instance.
    Guest,
    /// `credential:<name>`: the credential has a value.
    Credential(String),
    /// A prerequisite of a later release.
    Other(String),
}

impl fmt::Display for Prerequisite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Guest => f.write_str("guest"),
            Self::Credential(name) => write!(f, "credential:{name}"),
            Self::Other(code) => f.write_str(code),
        }
    }
}

impl From<String> for Prerequisite {
    fn from(code: String) -> Self {
        match code.strip_prefix("credential:") {
            Some(name) => Self::Credential(name.to_owned()),
            None if code == "guest" => Self::Guest,
            None => Self::Other(code),
        }
    }
}

impl From<Prerequisite> for String {
    fn from(prerequisite: Prerequisite) -> Self {
        prerequisite.to_string()
    }
}

/// An entry in the response to [`Request::Replicas`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicasView {
    /// The workload, as `tenant/name`.
    pub workload: String,
    pub addresses: Vec<std::net::IpAddr>,
}

/// The response to [`Request::Dependencies`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependenciesView {
    /// The list for both the endpoint and its guest, ordered by address and port.
    pub dependencies: Vec<Dependency>,
    pub skipped: Vec<SkippedDestination>,
}

/// A destination of an egress rule that cannot be a fixed dependency.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SkippedDestination {
    /// The rule's ID.
    pub rule: String,
    /// A host, a wildcard or an address range.
    pub host: String,
    /// `None` for pings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    pub reason: SkipReason,
}

/// The reason why a destination cannot be a fixed dependency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum SkipReason {
    Wildcard,
    /// An address or a range, which a hosts file cannot redirect.
    Address,
    Udp,
    Icmp,
    /// A ceiling forbids the destination.
    Denied,
    /// The list is full, or the name is too long.
    Limit,
    /// A reason of a later release.
    #[serde(other)]
    Other,
}

/// The response to [`Request::ExplainSocket`]. Unknown fields are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketView {
    pub pod_uid: String,
    pub workload: String,
    /// The socket that the pod requested, as `<volume>/<file>`.
    pub delivery: String,
    /// The socket's path on the node.
    pub path: String,
    /// The file system type and mount flags of its directory, as seen by the supervisor.
    pub mount: String,
    /// The result of a test connection: `connected`, or the failure reason.
    pub dial: String,
    /// An explanation and remedy for the failure. Empty on success.
    pub remedy: String,
    /// The phase last reported to novalet.
    pub phase: Phase,
    /// The reason code last reported to novalet, or the reason why the pod has no socket.
    pub reason: PhaseReason,
    /// A human-readable description of `reason`.
    pub message: String,
}

/// An entry in the response to [`Request::Connections`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionView {
    /// The ID of the connection or request in the audit log.
    pub decision_id: String,
    /// `ingress` or `egress`.
    pub direction: String,
    pub workload: String,
    pub tenant: String,
    pub peer: String,
    /// Port name or destination. For a request, its method, destination and path.
    pub target: String,
    pub age_ms: u64,
}

/// The response to [`Request::Ready`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyView {
    pub node: String,
    #[serde(flatten)]
    pub readiness: Readiness,
    pub connections: BudgetView,
    pub memory: MemoryView,
    pub identity: IdentityView,
}

/// The state of the identity source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityView {
    /// The configured value of `[identity] source`.
    pub source: String,
    pub trust_domain: String,
    /// Seconds since the source last confirmed the trust bundles, or since it started if it never has.
    pub roots_age_seconds: u64,
}

/// The process-wide connection budget and its usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetView {
    /// Maximum number of connections, derived from the open file limit.
    pub budget: usize,
    /// Open connections across all endpoints.
    pub open: usize,
    /// Connections reserved for each endpoint.
    pub guaranteed: usize,
    /// Size of the pool that endpoints share beyond their reservations.
    pub shared: usize,
    pub shared_open: usize,
}

/// Memory usage of connections, in bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryView {
    /// The limit for all connections combined.
    pub budget: usize,
    /// Current usage.
    pub held: usize,
}

/// The response to [`Request::Policy`]: the active bundle and recent failures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyView {
    /// Revision of the active bundle. If `None`, everything is denied.
    pub revision: Option<String>,
    pub serial: Option<u64>,
    /// The engine that evaluates the active bundle: `regorus` or `opa-wasm`.
    pub engine: Option<String>,
    /// Activation time, in RFC 3339 format.
    pub activated: Option<String>,
    /// Expiry time, or `None` if the bundle never expires.
    pub expires: Option<String>,
    /// End of the grace period, after which everything is denied.
    pub denies_at: Option<String>,
    /// Whether the active bundle is still valid, but overdue for renewal.
    pub expires_soon: bool,
    /// Whether the active bundle is past its expiry.
    pub stale: bool,
    /// The most recent rejection, unless the feed has recovered since.
    pub last_error: Option<BundleErrorView>,
    /// Number of rejections since startup, by reason code.
    pub failures: BTreeMap<String, u64>,
}

/// The most recent bundle rejection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleErrorView {
    #[serde(default)]
    pub code: ProblemCode,
    /// The precise cause, which is also a metric label.
    pub reason: String,
    /// A human-readable message with a remedy.
    pub message: String,
    /// The time of the first occurrence, in RFC 3339 format.
    pub time: String,
}

/// A policy decision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionView {
    /// The policy revision that made the decision.
    pub revision: String,
    /// `allow`, `deny` or `would_deny`. In [`ReplayView::now`], `unknown` if the policy does not determine the outcome.
    pub verdict: String,
    pub reason: String,
    /// ID of the deciding rule. Empty if there is none.
    pub rule: String,
    /// Name of the credential to inject. Empty if there is none.
    pub credential: String,
}

/// A policy decision with its explanation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplanationView {
    #[serde(flatten)]
    pub decision: DecisionView,
    /// The workload's rules, candidates first.
    pub rules: Vec<RuleView>,
    /// Number of rules omitted to limit the response size.
    pub omitted: usize,
    /// A change that would allow the input. For an allowed one, any caveats.
    pub hint: String,
}

/// The explanation for one end of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndView {
    pub input: Value,
    pub explanation: ExplanationView,
    /// Set if the call has another end, which is a workload on another node and may still deny it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<UncheckedEnd>,
}

/// The end of a call between workloads that is not in a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UncheckedEnd {
    /// The caller, as `tenant/name`.
    Caller(String),
    /// The callee, as `tenant/name`.
    Callee(String),
}

impl fmt::Display for UncheckedEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (end, workload) = match self {
            Self::Caller(workload) => ("caller", workload),
            Self::Callee(workload) => ("callee", workload),
        };
        write!(f, "the {end} {workload} was not checked, and its node may deny the call")
    }
}

/// The evaluation of one rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleView {
    pub rule: String,
    /// Whether the rule applies to this caller and destination.
    pub candidate: bool,
    pub audit: bool,
    /// The rule's checks, in evaluation order.
    pub tests: Vec<TestView>,
}

/// One check of a rule against the input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestView {
    /// The attribute checked, such as `peer`, `method` or `path`.
    pub test: String,
    pub expected: String,
    pub actual: String,
    pub ok: bool,
}

/// The response to [`Request::Replay`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayView {
    pub decision_id: String,
    pub time: String,
    pub recorded: DecisionView,
    /// The recorded reason, explained in sentences. Empty in the response of an older supervisor.
    #[serde(default)]
    pub cause: String,
    pub input: Value,
    /// The decision under the original revision. `None` if the node no longer has it; see `notes`.
    pub then: Option<ExplanationView>,
    /// The expected outcome under the active revision. `None` if no policy is active.
    pub now: Option<ExplanationView>,
    /// Caveats for interpreting the result.
    pub notes: Vec<String>,
}
