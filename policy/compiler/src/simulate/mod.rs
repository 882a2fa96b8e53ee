//! Replays audit records against proposed rules, and groups the calls whose decision would change.
//!
//! Records are untrusted and are read one at a time. Memory does not grow with their number or variety.

mod judge;
mod usage;

use std::collections::{BTreeMap, BTreeSet};

use nova_audit::{LogRecord, NetworkRecord, OpenCalls, Phase, Record, RecordKind};
use nova_daemon::report::Report;
use nova_daemon::terminal::escape;
use nova_engine::data::NodeData;
use nova_engine::input::Input;
use nova_engine::site::SitePolicy;
use nova_model::Table;
use serde::{Serialize, Serializer};

use self::judge::Comparison;
pub use self::judge::Unjudged;
pub use self::usage::{RuleUsage, Timestamp, Usage};
use crate::compile::Compiled;
use crate::rules::RuleSet;

/// Maximum number of groups per kind of change. Further calls are only counted.
const MAX_GROUPS: usize = 10_000;
const MAX_EXAMPLE_PATHS: usize = 3;
/// Maximum characters kept from a field of a record.
const MAX_FIELD_LEN: usize = 256;

/// A replay in progress.
pub struct Simulation {
    policy: NodeData,
    site: SitePolicy,
    open_calls: OpenCalls,
    outcome: Outcome,
}

/// The result of a replay. All of its text is printable ASCII.
#[derive(Debug, Default, Serialize)]
pub struct Outcome {
    /// Number of lines read.
    pub records: u64,
    /// Number of calls with the same decision as before.
    pub unchanged: u64,
    /// Calls that the policy allowed, and the proposed rules deny.
    pub newly_denied: Changes,
    /// Calls that the policy denied, and the proposed rules allow.
    pub newly_allowed: Changes,
    /// Calls that could not be compared, by cause.
    pub unjudged: BTreeMap<Unjudged, Tally>,
    /// The calls that each proposed rule allows.
    pub usage: Usage,
}

/// The calls whose decision changes in one way.
#[derive(Debug, Default, Serialize)]
pub struct Changes {
    /// Number of calls, including those that did not fit in `groups`.
    pub count: u64,
    /// The calls, grouped by everything but their path.
    #[serde(serialize_with = "serialize_groups")]
    pub groups: BTreeMap<Call, Tally>,
}

/// The common properties of a group of calls.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Call {
    /// The calling workload, peer identity or address.
    pub from: String,
    /// The host and port for egress, or the workload and port name for ingress.
    pub to: String,
    /// The end that decided: `egress` or `ingress`.
    pub direction: &'static str,
    /// The HTTP method, or `connection`, `stream`, `udp`, `ping` or `lookup`.
    pub operation: String,
    /// The reason for the denial, or for a newly allowed call, the reason that it had.
    pub reason: String,
    /// The rule that allowed or would allow the call. Empty for a connection.
    pub rule: String,
}

/// A number of calls, with examples.
#[derive(Debug, Default, Serialize)]
pub struct Tally {
    /// Number of calls.
    pub count: u64,
    /// The decision ID of the first call. Empty if the record has none.
    pub example_id: String,
    /// The first few distinct request paths.
    pub example_paths: BTreeSet<String>,
}

impl Simulation {
    /// Compiles `rules` for all workloads, wherever they run. Also returns the mismatches between rules and workloads.
    pub fn new(rules: &RuleSet, table: Table, site: SitePolicy) -> (Self, Report) {
        let (policy, mismatches) = Compiled::for_all_nodes(rules, table);
        let outcome = Outcome { usage: Usage::new(rules), ..Outcome::default() };
        (Self { policy, site, open_calls: OpenCalls::default(), outcome }, mismatches)
    }

    /// Replays one line of an audit log.
    pub fn replay(&mut self, line: &[u8]) {
        self.outcome.records += 1;
        let record: NetworkRecord = serde_json::from_slice(line).unwrap_or_default();
        let Some(kind) = record.call_kind() else {
            match Record::parse(line) {
                Ok(Record::Log(LogRecord::Rotated { .. } | LogRecord::Deleted { .. })) => {}
                Ok(Record::Log(LogRecord::Discarded { count, .. })) => self.skip(Unjudged::Unreadable, &record, count),
                _ => self.skip(Unjudged::Unreadable, &record, 1),
            }
            return;
        };

        match kind {
            RecordKind::Summary => self.skip(Unjudged::Summarized, &record, record.count.unwrap_or(1)),
            // A guest's connection to the proxy is not a call. Each request on it has its own record.
            RecordKind::Connection if record.is_guest_link() && record.phase.is_absent() => {}
            _ if self.open_calls.is_duplicate(&record) => {}
            _ => self.judge(&record),
        }
    }

    /// Ends the replay.
    pub fn finish(self) -> Outcome {
        self.outcome
    }

    fn judge(&mut self, record: &NetworkRecord) {
        let count = record.count.unwrap_or(1);
        let Comparison { input, was_allowed, proposed } = match judge::compare(&self.policy, &mut self.site, record) {
            Ok(comparison) => comparison,
            Err(cause) => {
                // A rule must not look unused because its calls cannot be decided again.
                self.outcome.usage.add(&record.rule, record);
                return self.skip(cause, record, count);
            }
        };

        self.outcome.usage.add(if proposed.allow { &proposed.rule_id } else { "" }, record);

        if was_allowed == proposed.allow {
            self.outcome.unchanged = self.outcome.unchanged.saturating_add(count);
            return;
        }

        if proposed.allow && input.phase() == Phase::Connect && !input.is_lookup() {
            self.skip(Unjudged::UnseenRequests, record, count);
        }

        let (changes, call) = if was_allowed {
            (&mut self.outcome.newly_denied, Call::new(&input, proposed.reason.as_str(), &record.rule))
        } else {
            (&mut self.outcome.newly_allowed, Call::new(&input, record.reason.as_str(), &proposed.rule_id))
        };

        changes.count = changes.count.saturating_add(count);
        if changes.groups.len() < MAX_GROUPS || changes.groups.contains_key(&call) {
            changes.groups.entry(call).or_default().add(record, count, input.path());
        }
    }

    fn skip(&mut self, cause: Unjudged, record: &NetworkRecord, count: u64) {
        self.outcome.unjudged.entry(cause).or_default().add(record, count, None);
    }
}

impl Call {
    fn new(input: &Input, reason: &str, rule: &str) -> Self {
        let (from, to) = match (input.dest_host(), input.dest_port()) {
            (Some(host), Some(port)) if host.contains(':') => (input.workload(), format!("[{host}]:{port}")),
            (Some(host), Some(port)) => (input.workload(), format!("{host}:{port}")),
            (Some(host), None) => (input.workload(), host.to_owned()),
            (None, _) => (caller(input), format!("{}:{}", input.workload(), input.port().unwrap_or_default())),
        };

        let operation = input.method().unwrap_or(match input.phase() {
            _ if input.icmp().is_some() => "ping",
            _ if input.is_udp() => "udp",
            _ if input.is_lookup() => "lookup",
            Phase::Opaque => "stream",
            Phase::Connect | Phase::Request => "connection",
        });

        let [from, to, operation, reason, rule] = [from, &to, operation, reason, rule].map(sanitize);
        Self { from, to, direction: input.direction().as_str(), operation, reason, rule }
    }
}

impl Tally {
    fn add(&mut self, record: &NetworkRecord, count: u64, path: Option<&str>) {
        self.count = self.count.saturating_add(count);
        if self.example_id.is_empty() {
            self.example_id = sanitize(record.id());
        }
        if self.example_paths.len() < MAX_EXAMPLE_PATHS {
            self.example_paths.extend(path.map(sanitize));
        }
    }
}

/// Returns the most specific name of an ingress client.
fn caller(input: &Input) -> &str {
    let subject = input.token().and_then(|token| token.subject.as_deref());
    let dns_name = input.peer_dns().first().map(|name| &**name);
    subject.or(input.peer()).or(dns_name).or(input.peer_cn()).or(input.src_ip()).unwrap_or_default()
}

/// Escapes and truncates text from a record.
fn sanitize(text: &str) -> String {
    let mut text = escape(&text[..text.floor_char_boundary(MAX_FIELD_LEN)]);
    text.truncate(MAX_FIELD_LEN);
    text
}

fn serialize_groups<S: Serializer>(groups: &BTreeMap<Call, Tally>, serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Group<'a> {
        #[serde(flatten)]
        call: &'a Call,
        #[serde(flatten)]
        tally: &'a Tally,
    }
    serializer.collect_seq(groups.iter().map(|(call, tally)| Group { call, tally }))
}
