//! A network or syscall decision from an audit log. Hosts, paths and program names in it are chosen by a guest.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context, bail, ensure};
use nova_audit::{
    Code, DetailCode, Direction, Field, NetworkRecord, Outcome, Reason, Record, RecordKind, SyscallEvent, SyscallKind,
    SyscallReason, Verdict,
};
use nova_daemon::audit::LogReader;
use nova_engine::input::{AuditInputError, Input, McpMessage};
use nova_local_api::Workload;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::output::{self, escape};

const SHORT_ID_LEN: usize = 8;
/// Failures of the destination or of the guest's trust in it, which affect any call to it.
const DESTINATION_FAILURES: [Reason; 11] = [
    Reason::AddressForbidden,
    Reason::CalleeUnavailable,
    Reason::ClientRejectedCa,
    Reason::GuestRefused,
    Reason::GuestUnreachable,
    Reason::InterceptNeedsRestart,
    Reason::ResolveFailed,
    Reason::UpstreamIdentity,
    Reason::UpstreamProxy,
    Reason::UpstreamRefused,
    Reason::UpstreamTimeout,
];

/// An audit record, which may also stand for the repetitions of its call.
#[derive(Debug, Clone)]
pub(super) struct Event {
    record: Record,
    /// The record as it was written, with any fields that this release does not know.
    line: String,
    count: u64,
    /// The time of the latest call.
    time: String,
    /// The log in which a search has found it.
    log: Option<PathBuf>,
}

impl Event {
    /// Parses a line of any kind. Returns `None` if it is damaged.
    pub(super) fn from_line(line: &str) -> Option<Self> {
        let record = Record::parse(line).ok()?;

        // A forged count must not overflow the sums.
        let count = record.count().min(u32::MAX.into());
        Some(Self { line: line.to_owned(), count, time: record.time().to_owned(), record, log: None })
    }

    /// Parses a line. Returns `None` unless it reports a decision that no other record reports.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let event = Self::from_line(line)?;
        if event.network().is_in_progress() {
            return None;
        }

        let is_end = match event.network().call_kind() {
            // It takes the place of the `request` record.
            Some(RecordKind::Lost) if event.network().is_http_exchange() => false,
            // A summary of streams also replaces their `open` records.
            Some(RecordKind::Close) => !event.network().is_repeat_summary(),
            kind => matches!(kind, Some(RecordKind::Lost | RecordKind::Connection)),
        };

        let is_redundant = match event.record.verdict() {
            Code::Absent => true,
            Code::Known(Verdict::Allow) if event.is_lookup() => false,
            Code::Known(Verdict::Allow) => is_end || event.reason() == Some(Reason::Connect),
            _ => event.is_hangup(),
        };
        if is_redundant { None } else { Some(event) }
    }

    /// Returns the newest record with this decision ID, or with the only short ID that starts with `id`.
    pub(super) fn find(logs: &[LogReader], id: &str) -> anyhow::Result<Self> {
        ensure!(!id.is_empty(), "the ID is empty: see `nova observe`");

        let is_full = id.contains('-');
        // A second match shows that a prefix is ambiguous.
        let max_matches = if is_full { 1 } else { 2 };

        let mut found = BTreeMap::new();
        for log in logs {
            log.history(|line| {
                if let Some((full, event)) = Self::parse_matching(line, id, is_full) {
                    found.entry(full.to_owned()).or_insert(event.found_in(log));
                }

                if found.len() >= max_matches { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }

        match (found.pop_first(), found.pop_first()) {
            (Some((_, event)), None) => Ok(event),
            (Some((first, _)), Some((second, _))) => {
                bail!("{id:?} matches several decisions: give more digits, or a full ID such as {first} or {second}")
            }
            _ => Self::by_call_id(logs, id)?
                .with_context(|| format!("no decision {id:?} in the audit logs: see `nova observe`")),
        }
    }

    /// Returns the decision ID and the record of `line` if it matches `id`, a full ID or the prefix of a short one.
    fn parse_matching<'a>(line: &'a str, id: &str, is_full: bool) -> Option<(&'a str, Self)> {
        let full = decision_id(line)?;
        let is_match = if is_full { full == id } else { short_id(full).starts_with(id) };
        if !is_match {
            return None;
        }

        // A prefix only has to be unique among the records that `observe` shows.
        let event = if is_full { Self::from_line(line)? } else { Self::parse(line)? };
        Some((full, event))
    }

    /// Returns the callee's record of the call that has the decision ID `id` on the caller's side.
    pub(super) fn by_call_id(logs: &[LogReader], id: &str) -> anyhow::Result<Option<Self>> {
        Self::newest(logs, Field::CallId, id, |_| true)
    }

    /// Returns the newest event that shows whether this pod can reach the same destination.
    pub(super) fn last_contact(&self, logs: &[LogReader]) -> anyhow::Result<Option<Self>> {
        let own = self.network();
        self.newest_for_host(logs, |other| {
            let record = other.network();
            let is_same = record.pod_uid == own.pod_uid
                && record.direction == own.direction
                && record.dest_port == own.dest_port
                && record.protocol() == own.protocol();
            is_same && (other.verdict() == Some(Verdict::Allow) || other.is_destination_failure())
        })
    }

    /// Returns the newest event for the same host that satisfies `predicate`.
    pub(super) fn newest_for_host(
        &self,
        logs: &[LogReader],
        predicate: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<Option<Self>> {
        Self::newest(logs, Field::DestHost, &self.network().dest_host, predicate)
    }

    /// Returns the newest event that has a field with this value and satisfies `predicate`.
    pub(super) fn newest(
        logs: &[LogReader],
        field: Field,
        value: &str,
        predicate: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<Option<Self>> {
        let mut found = Vec::new();
        for log in logs {
            log.history(|line| {
                if field.peek(line) == Some(value)
                    && let Some(event) = Self::parse(line)
                    && predicate(&event)
                {
                    found.push(event.found_in(log));
                    return ControlFlow::Break(());
                }

                ControlFlow::Continue(())
            })?;
        }

        Ok(found.into_iter().max_by(|a, b| a.time().cmp(b.time())))
    }

    fn found_in(self, log: &LogReader) -> Self {
        Self { log: Some(log.path().to_owned()), ..self }
    }

    /// Returns the path of the log in which a search has found the record.
    pub(super) fn log(&self) -> Option<&Path> {
        self.log.as_deref()
    }

    /// Returns the workload as `tenant/name`.
    pub(super) fn workload_key(&self) -> String {
        format!("{}/{}", self.tenant(), self.workload())
    }

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// Returns the fields of a network call. They are all empty for any other record.
    pub(super) fn network(&self) -> &NetworkRecord {
        static EMPTY: LazyLock<NetworkRecord> = LazyLock::new(NetworkRecord::default);
        match &self.record {
            Record::Network(record) => record,
            Record::Syscall(_) | Record::Log(_) => &EMPTY,
        }
    }

    pub(super) fn syscall(&self) -> Option<&SyscallEvent> {
        match &self.record {
            Record::Syscall(record) => Some(&record.event),
            Record::Network(_) | Record::Log(_) => None,
        }
    }

    /// Returns the record as it was written, for `--json`.
    pub(super) fn to_json(&self) -> Map<String, Value> {
        serde_json::from_str(&self.line).unwrap_or_default()
    }

    /// Returns the policy's input, or `None` if no policy was evaluated.
    pub(super) fn input(&self) -> Result<Option<Input>, AuditInputError> {
        Input::from_audit_record(self.network())
    }

    /// Counts `other` as a repetition of this call.
    pub(super) fn add_repetition(&mut self, other: &Self) {
        self.count += other.count;
        if other.time > self.time {
            self.time.clone_from(&other.time);
        }
    }

    /// Treats the call as if the app had not dialed a Kubernetes Service.
    pub(super) fn forget_service(&mut self) {
        if let Record::Network(record) = &mut self.record {
            record.dest_service.clear();
        }
    }

    pub(super) fn time(&self) -> &str {
        &self.time
    }

    pub(super) fn tenant(&self) -> &str {
        self.record.tenant()
    }

    pub(super) fn workload(&self) -> &str {
        self.record.workload()
    }

    pub(super) fn pod_uid(&self) -> &str {
        self.record.pod_uid()
    }

    pub(super) fn verdict(&self) -> Option<Verdict> {
        self.record.verdict().known()
    }

    /// Returns the reason of a network call, if this release knows it.
    pub(super) fn reason(&self) -> Option<Reason> {
        self.network().reason.known()
    }

    pub(super) fn reason_label(&self) -> &str {
        self.record.reason_label()
    }

    pub(super) fn detail(&self) -> Option<DetailCode> {
        self.network().detail_code()
    }

    pub(super) fn is_syscall(&self) -> bool {
        self.syscall().is_some()
    }

    pub(super) fn is_inbound(&self) -> bool {
        self.network().direction == Direction::Ingress
    }

    pub(super) fn is_outbound(&self) -> bool {
        self.network().direction == Direction::Egress
    }

    /// Returns the caller's decision ID if this is the callee's record of a call between workloads.
    pub(super) fn call_id(&self) -> Option<&str> {
        Some(self.network().call_id.as_str()).filter(|id| !id.is_empty())
    }

    /// Returns whether this is the callee's record of calls between workloads. A summary has no call ID to show that.
    pub(super) fn is_from_workload(&self) -> bool {
        let record = self.network();
        let has_local_peer = self.is_inbound() && !record.peer.is_empty() && record.peer_ca.is_empty();
        self.call_id().is_some() || (record.is_repeat_summary() && has_local_peer)
    }

    fn is_lookup(&self) -> bool {
        !self.network().query.is_empty()
    }

    pub(super) fn outcome(&self) -> Outcome {
        self.record.outcome().unwrap_or(Outcome::Unused)
    }

    /// Returns whether the app attempted a call that was denied, or that failed before a response.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self.outcome(), Outcome::Denied | Outcome::Failed)
    }

    pub(super) fn is_hangup(&self) -> bool {
        self.reason().is_some_and(Reason::is_hangup)
    }

    /// Returns whether the supervisor that wrote the record refused the call.
    pub(super) fn is_denial(&self) -> bool {
        let is_refused =
            self.verdict() == Some(Verdict::Deny) && self.outcome() == Outcome::Denied && !self.is_hangup();
        is_refused || self.reason() == Some(Reason::AddressForbidden)
    }

    /// Returns whether this is an outbound call that was denied as the user expected.
    pub(super) fn is_ignored_by(&self, workload: &Workload) -> bool {
        let lacks_grant = matches!(self.reason(), Some(Reason::NoGrant | Reason::L7Mismatch));
        lacks_grant && self.is_outbound() && workload.ignores(&self.network().dest_host)
    }

    /// Returns whether only audit mode allowed the call, which may then have failed.
    pub(super) fn needed_audit_mode(&self) -> bool {
        let record = self.network();
        record.verdict == Verdict::WouldDeny
            || record.reason == Reason::WouldDeny
            || record.policy_reason == Reason::WouldDeny
    }

    /// Returns whether the server refused a request whose credential was removed. GitHub does so with 404.
    pub(super) fn lacked_credential(&self) -> bool {
        self.detail() == Some(DetailCode::AppCredentialsRemoved)
            && matches!(self.network().status, Some(401 | 403 | 404))
    }

    /// Returns the destination port as the app knows it. The record has a nominal number for a forwarded port, whose
    /// name ends in the real one, and for a published port, which yields `None`.
    pub(super) fn port(&self) -> Option<u16> {
        let name = if self.is_inbound() { self.network().dest_host.as_str() } else { "" };
        match name.strip_prefix("forward-").and_then(|name| name.split_once('-')) {
            Some((_, target)) => target.parse().ok(),
            None if name.starts_with("published-") => None,
            None => self.network().dest_port,
        }
    }

    pub(super) fn is_destination_failure(&self) -> bool {
        self.is_failure() && self.reason().is_some_and(|reason| DESTINATION_FAILURES.contains(&reason))
    }

    /// Returns the number of calls that the record stands for.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn full_id(&self) -> &str {
        self.record.id()
    }

    /// Returns the short ID, or `-` for a record that only counts calls.
    pub(super) fn id(&self) -> String {
        if self.full_id().is_empty() { "-".to_owned() } else { short_id(self.full_id()) }
    }

    /// Describes the call in full.
    pub(super) fn call(&self) -> String {
        self.call_parts().concat()
    }

    /// Describes the call, its count and any unusual reason in `width` columns.
    pub(super) fn brief(&self, width: usize) -> String {
        let mut suffix = String::new();
        if self.count() > 1 {
            suffix += &format!(" x{}", self.count());
        }
        if !self.has_plain_reason() {
            suffix += &format!(" ({})", escape(self.reason_label()));
        } else if let Some(status) = self.server_error() {
            suffix += &format!(" ({status})");
        }

        let [before, name, mut after] = self.call_parts();
        let whole = format!("{before}{name}{after}{suffix}");
        if whole.len() <= width {
            return whole;
        }

        let mut before = output::truncate(&before, "OPTIONS as DELETE ".len());
        let mut after_len = after.len().min(":65535/...".len());
        // The tool says more than the method and path, which are always the same.
        if !self.network().mcp_tool.is_empty() && self.is_outbound() {
            before.clear();
            after = format!(" tool={}", escape(&self.network().mcp_tool));
            after_len = after.len().min(width / 2);
        }

        let spare = width.saturating_sub(before.len() + name.len() + after_len);
        suffix = if suffix.len() > spare && spare < " (abc...".len() {
            String::new()
        } else {
            output::truncate(&suffix, spare)
        };

        // The end of a host name says who owns it, so a long one loses its start.
        let excess = (before.len() + name.len() + after_len).saturating_sub(width);
        let name = if excess == 0 { name } else { format!("...{}", &name[name.len().min(excess + 3)..]) };
        output::truncate(&format!("{before}{name}{after}"), width.saturating_sub(suffix.len())) + &suffix
    }

    /// Returns whether the verdict already conveys the reason.
    /// Returns the status with which the server reported an error of its own.
    pub(super) fn server_error(&self) -> Option<String> {
        let record = self.network();
        match (self.outcome(), record.status, record.grpc_status) {
            (Outcome::Allowed, _, Some(status @ 1..)) => Some(format!("gRPC status {status}")),
            (Outcome::Allowed, Some(status @ 500..), _) => Some(format!("status {status}")),
            _ => None,
        }
    }

    fn has_plain_reason(&self) -> bool {
        match self.syscall() {
            Some(event) => matches!(event.reason.known(), Some(SyscallReason::Listed | SyscallReason::Recorded)),
            None => matches!(
                self.reason(),
                Some(Reason::Rule | Reason::Connect | Reason::NoGrant | Reason::L7Mismatch | Reason::McpMismatch)
            ),
        }
    }

    /// Returns the escaped text before the host or program, its name, and the text after it.
    fn call_parts(&self) -> [String; 3] {
        let record = self.network();
        let is_count = record.call_kind() == Some(RecordKind::Summary)
            || self.syscall().is_some_and(|event| event.kind == SyscallKind::Dropped);
        let mut parts = match self.syscall() {
            _ if is_count => ["".into(), "calls over the log's limit".into(), "".into()],
            Some(event) => syscall_parts(event),
            None if self.is_inbound() => inbound_parts(record, self.port()),
            None if self.is_lookup() => ["dns ".into(), record.query.clone(), "".into()],
            None => outbound_parts(record),
        };

        match (record.mcp_tool.as_str(), record.mcp_method.as_str()) {
            ("", "" | McpMessage::EMPTY) => {}
            ("", method) => parts[2] += &format!(" {method}"),
            (tool, _) => parts[2] += &format!(" tool={tool}"),
        }
        parts.map(|part| escape(&part))
    }
}

/// Returns the decision ID of a line without parsing it.
pub(super) fn decision_id(line: &str) -> Option<&str> {
    Field::DecisionId.peek(line).or_else(|| Field::Id.peek(line))
}

/// Returns whether a line has the verdict of a denied or failed call, without parsing it.
pub(super) fn may_be_failure(line: &str) -> bool {
    matches!(Field::Verdict.peek_code(line), Some(Verdict::Deny | Verdict::Error))
}

fn syscall_parts(event: &SyscallEvent) -> [String; 3] {
    match (event.program(), event.call.as_str()) {
        ("", "") => ["syscall ".into(), format!("supervisor {}", event.kind), "".into()],
        ("", call) => ["syscall ".into(), call.into(), "".into()],
        (program, _) => ["exec ".into(), program.into(), "".into()],
    }
}

fn inbound_parts(record: &NetworkRecord, port: Option<u16>) -> [String; 3] {
    let request = match port {
        Some(port) if record.method.is_empty() => format!(" to :{port}"),
        _ => format!(" {} {}", describe_method(record), record.path),
    };

    let peer = record.peer.rsplit('/').next().filter(|peer| !peer.is_empty());
    let client = match record.peer_namespace() {
        Some(namespace) => format!("{} in {namespace}", record.src),
        None => peer.unwrap_or(&record.src).to_owned(),
    };

    ["from ".into(), client, request.trim_end().into()]
}

fn outbound_parts(record: &NetworkRecord) -> [String; 3] {
    // For a Kubernetes Service, show what the app dialed instead of the workload behind it.
    let (host, port) = match dialed(record).rsplit_once(':') {
        Some((host, port)) => (host.trim_matches(['[', ']']), port.parse().ok()),
        None => (record.dest_host.as_str(), record.dest_port),
    };

    let name = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    match (record.method.as_str(), record.path.as_str()) {
        _ if host.is_empty() => ["".into(), "a connection".into(), "".into()],
        _ if port.is_empty() => ["ping ".into(), name, port],
        _ if record.is_udp() => ["udp ".into(), name, port],
        ("" | "CONNECT", _) | ("SOCKS5", "" | NetworkRecord::UNPARSED_PATH) => ["tcp ".into(), name, port],
        (_, path) => {
            let default = if record.intercepted { ":443" } else { ":80" };
            let port = if port == default { "" } else { &port };
            let path = if path == NetworkRecord::UNPARSED_PATH { " (invalid path)" } else { path };
            [describe_method(record) + " ", name, format!("{port}{path}")]
        }
    }
}

/// Returns the name and port that the app dialed, or the Service if it dialed an address.
fn dialed(record: &NetworkRecord) -> &str {
    if record.dest_dialed.parse::<SocketAddr>().is_ok() { &record.dest_service } else { &record.dest_dialed }
}

fn describe_method(record: &NetworkRecord) -> String {
    match record.method_override() {
        Some(other) => format!("{} as {other}", record.method),
        None => record.method.clone(),
    }
}

/// Hashes a decision ID. The IDs themselves share a long prefix and end in a counter.
fn short_id(full: &str) -> String {
    hex::encode(&Sha256::digest(full)[..SHORT_ID_LEN / 2])
}
