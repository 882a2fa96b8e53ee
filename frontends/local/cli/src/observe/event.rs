//! A network or syscall decision from an audit log. Hosts, paths and program names in it are chosen by a guest.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;

use anyhow::{Context, bail, ensure};
use nova_engine::input::McpMessage;
use nova_local_api::Workload;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::log::{Log, raw_field};
use crate::output::{self, escape};

/// The detail of a request that was forwarded without the app's own credential.
pub(super) const CREDENTIALS_REMOVED: &str = "app_credentials_removed";
const SHORT_ID_LEN: usize = 8;
/// Reasons that the verdict already conveys.
const PLAIN_REASONS: [&str; 7] = ["rule", "connect", "listed", "recorded", "no_grant", "l7_mismatch", "mcp_mismatch"];
/// Reasons that say only that one side went away.
const HANGUP_REASONS: [&str; 4] = ["aborted", "done", "draining", "reset"];
/// Failures of the destination or of the guest's trust in it, which affect any call to it.
const DESTINATION_FAILURES: [&str; 11] = [
    "address_forbidden",
    "callee_unavailable",
    "client_rejected_ca",
    "guest_refused",
    "guest_unreachable",
    "intercept_needs_restart",
    "resolve_failed",
    "upstream_identity",
    "upstream_proxy",
    "upstream_refused",
    "upstream_timeout",
];

#[derive(Debug, Clone)]
pub(super) struct Event(pub(super) Value);

/// The result of a call for the app. The audit log's `deny` and `error` also cover connections that need no attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Allowed,
    Denied,
    /// The call failed before a response.
    Failed,
    /// The server ended a response by closing the connection, or by stalling.
    Closed,
    /// A connection ended without carrying a call.
    Unused,
}

impl Event {
    /// Parses a line. Returns `None` unless it reports a decision that no other record reports.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let event = Self(serde_json::from_str(line).ok()?);
        let is_redundant = match event.text("verdict") {
            "" => true,
            "allow" if event.is_lookup() => false,
            "allow" => matches!(event.text("kind"), "close" | "lost" | "connection") || event.reason() == "connect",
            _ => event.is_hangup(),
        };
        if is_redundant { None } else { Some(event) }
    }

    /// Returns the newest record with this decision ID, or with the only short ID that starts with `id`.
    pub(super) fn find(logs: &[Log], id: &str) -> anyhow::Result<Self> {
        ensure!(!id.is_empty(), "the ID is empty: see `nova observe`");

        let is_full = id.contains('-');
        // A second match shows that a prefix is ambiguous.
        let max_matches = if is_full { 1 } else { 2 };

        let mut found = BTreeMap::new();
        for log in logs {
            log.history(|line| {
                if let Some((full, event)) = Self::parse_matching(line, id, is_full) {
                    found.entry(full.to_owned()).or_insert(event);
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
        let full = raw_field(line, "decision_id").or_else(|| raw_field(line, "id"))?;
        let is_match = if is_full { full == id } else { short_id(full).starts_with(id) };
        if !is_match {
            return None;
        }

        // A prefix only has to be unique among the records that `observe` shows.
        let event = if is_full { Self(serde_json::from_str(line).ok()?) } else { Self::parse(line)? };
        Some((full, event))
    }

    /// Returns the callee's record of the call that has the decision ID `id` on the caller's side.
    pub(super) fn by_call_id(logs: &[Log], id: &str) -> anyhow::Result<Option<Self>> {
        Self::newest(logs, ("call_id", id), |_| true)
    }

    /// Returns the newest event that shows whether this pod can reach the same destination.
    pub(super) fn last_contact(&self, logs: &[Log]) -> anyhow::Result<Option<Self>> {
        self.newest_for_host(logs, |other| {
            let is_same = ["pod_uid", "direction", "dest_port"].iter().all(|field| other.0[field] == self.0[field])
                && other.0["input"]["protocol"] == self.0["input"]["protocol"];
            is_same && (other.text("verdict") == "allow" || other.is_destination_failure())
        })
    }

    /// Returns the newest event for the same host that satisfies `predicate`.
    pub(super) fn newest_for_host(
        &self,
        logs: &[Log],
        predicate: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<Option<Self>> {
        Self::newest(logs, ("dest_host", self.text("dest_host")), predicate)
    }

    /// Returns the newest event that has a field with this value and satisfies `predicate`.
    pub(super) fn newest(
        logs: &[Log],
        (field, value): (&str, &str),
        predicate: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<Option<Self>> {
        let mut found = Vec::new();
        for log in logs {
            log.history(|line| {
                if raw_field(line, field) == Some(value)
                    && let Some(event) = Self::parse(line)
                    && predicate(&event)
                {
                    found.push(event);
                    return ControlFlow::Break(());
                }

                ControlFlow::Continue(())
            })?;
        }

        Ok(found.into_iter().max_by(|a, b| a.text("time").cmp(b.text("time"))))
    }

    /// Returns a string field, or an empty string. It is not escaped.
    pub(super) fn text(&self, field: &str) -> &str {
        self.0[field].as_str().unwrap_or_default()
    }

    pub(super) fn reason(&self) -> &str {
        self.text("reason")
    }

    pub(super) fn is_syscall(&self) -> bool {
        self.0["direction"].is_null()
    }

    fn is_lookup(&self) -> bool {
        self.0["query"].is_string()
    }

    pub(super) fn outcome(&self) -> Outcome {
        // The supervisor answers a failed request with one of these itself.
        let has_response = self.0["status"].as_u64().is_some_and(|status| !(502..=504).contains(&status))
            && self.0["grpc_status"].is_null();
        match (self.text("verdict"), self.reason()) {
            ("deny", "idle_timeout" | "bad_hello") => Outcome::Unused,
            // The guest's own services connect while it starts and stops.
            ("deny", "endpoint_not_ready")
                if self.text("kind") == "connection" && self.text("direction") == "egress" =>
            {
                Outcome::Unused
            }
            ("error", "upstream_closed" | "upstream_timeout") if has_response => Outcome::Closed,
            ("error", "callee_denied") => Outcome::Denied,
            ("error", _) | ("deny", "handshake_timeout") => Outcome::Failed,
            ("deny", _) => Outcome::Denied,
            _ => Outcome::Allowed,
        }
    }

    /// Returns whether the app attempted a call that was denied, or that failed before a response.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self.outcome(), Outcome::Denied | Outcome::Failed)
    }

    pub(super) fn is_hangup(&self) -> bool {
        HANGUP_REASONS.contains(&self.reason())
    }

    /// Returns whether the supervisor that wrote the record refused the call.
    pub(super) fn is_denial(&self) -> bool {
        let is_refused = self.text("verdict") == "deny" && self.outcome() == Outcome::Denied && !self.is_hangup();
        is_refused || self.reason() == "address_forbidden"
    }

    /// Returns whether this is an outbound call that was denied as the user expected.
    pub(super) fn is_ignored_by(&self, workload: &Workload) -> bool {
        let lacks_grant = matches!(self.reason(), "no_grant" | "l7_mismatch");
        lacks_grant && self.text("direction") == "egress" && workload.ignores(self.text("dest_host"))
    }

    /// Returns whether only audit mode allowed the call, which may then have failed.
    pub(super) fn needed_audit_mode(&self) -> bool {
        ["verdict", "reason", "policy_reason"].iter().any(|field| self.text(field) == "would_deny")
    }

    /// Returns whether the server refused a request whose credential was removed. GitHub does so with 404.
    pub(super) fn lacked_credential(&self) -> bool {
        self.text("detail") == CREDENTIALS_REMOVED && matches!(self.0["status"].as_u64(), Some(401 | 403 | 404))
    }

    /// Returns the method that the request asks the server to execute instead of its own.
    pub(super) fn method_override(&self) -> Option<&str> {
        self.0["input"]["method_override"].as_str().filter(|method| *method != self.text("method"))
    }

    /// Returns the destination port as the app knows it. The record has a nominal number for a forwarded port, whose
    /// name ends in the real one, and for a published port, which yields `None`.
    pub(super) fn port(&self) -> Option<u64> {
        let name = if self.text("direction") == "ingress" { self.text("dest_host") } else { "" };
        match name.strip_prefix("forward-").and_then(|name| name.split_once('-')) {
            Some((_, target)) => target.parse().ok(),
            None if name.starts_with("published-") => None,
            None => self.0["dest_port"].as_u64(),
        }
    }

    pub(super) fn is_destination_failure(&self) -> bool {
        self.is_failure() && DESTINATION_FAILURES.contains(&self.reason())
    }

    /// Returns the number of calls that the record stands for.
    pub(super) fn count(&self) -> u64 {
        self.0["count"].as_u64().unwrap_or(1)
    }

    pub(super) fn full_id(&self) -> &str {
        self.text(if self.is_syscall() { "id" } else { "decision_id" })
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
        if !PLAIN_REASONS.contains(&self.reason()) {
            suffix += &format!(" ({})", escape(self.reason()));
        }

        let [before, name, mut after] = self.call_parts();
        let whole = format!("{before}{name}{after}{suffix}");
        if whole.len() <= width {
            return whole;
        }

        let mut before = output::truncate(&before, "OPTIONS as DELETE ".len());
        let mut after_len = after.len().min(":65535/...".len());
        // The tool says more than the method and path, which are always the same.
        if !self.text("mcp_tool").is_empty() && self.text("direction") == "egress" {
            before.clear();
            after = format!(" tool={}", escape(self.text("mcp_tool")));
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

    /// Returns the name and port that the app dialed, or the Service if it dialed an address.
    fn dialed(&self) -> &str {
        let dialed = self.text("dest_dialed");
        if dialed.parse::<SocketAddr>().is_ok() { self.text("dest_service") } else { dialed }
    }

    /// Returns the escaped text before the host or program, its name, and the text after it.
    fn call_parts(&self) -> [String; 3] {
        // For a Kubernetes Service, show what the app dialed instead of the workload behind it.
        let (host, port) = match self.dialed().rsplit_once(':') {
            Some((host, port)) => (host.trim_matches(['[', ']']), port.parse().ok()),
            None => (self.text("dest_host"), self.0["dest_port"].as_u64()),
        };

        let name = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let overridden = self.method_override().map(|method| format!(" as {method}")).unwrap_or_default();
        let mut parts = match (self.text("kind"), self.text("method"), self.text("path")) {
            ("summary" | "dropped", ..) => ["".into(), "calls over the log's limit".into(), "".into()],
            _ if !self.text("program").is_empty() => ["exec ".into(), self.text("program").into(), "".into()],
            _ if !self.text("call").is_empty() => ["syscall ".into(), self.text("call").into(), "".into()],
            (kind, ..) if self.is_syscall() => ["syscall ".into(), format!("supervisor {kind}"), "".into()],
            _ if self.text("direction") == "ingress" => {
                let peer = self.text("peer").rsplit('/').next().filter(|peer| !peer.is_empty());
                let request = match (self.text("method"), self.port()) {
                    ("", Some(port)) => format!(" to :{port}"),
                    (method, _) => format!(" {method}{overridden} {}", self.text("path")),
                };
                let client = match self.0["input"]["peer_pod"]["namespace"].as_str() {
                    Some(namespace) => format!("{} in {namespace}", self.text("src")),
                    None => peer.unwrap_or(self.text("src")).to_owned(),
                };
                ["from ".into(), client, request.trim_end().into()]
            }
            _ if self.is_lookup() => ["dns ".into(), self.text("query").into(), "".into()],
            _ if host.is_empty() => ["".into(), "a connection".into(), "".into()],
            _ if port.is_empty() => ["ping ".into(), name, port],
            _ if self.0["input"]["protocol"] == "udp" => ["udp ".into(), name, port],
            (_, "" | "CONNECT", _) | (_, "SOCKS5", "" | "unparsed") => ["tcp ".into(), name, port],
            (_, method, path) => {
                let default = if self.0["intercepted"] == true { ":443" } else { ":80" };
                let path = if path == "unparsed" { " (invalid path)" } else { path };
                [format!("{method}{overridden} "), name, format!("{}{path}", if port == default { "" } else { &port })]
            }
        };

        match (self.text("mcp_tool"), self.text("mcp_method")) {
            ("", "" | McpMessage::EMPTY) => {}
            ("", method) => parts[2] += &format!(" {method}"),
            (tool, _) => parts[2] += &format!(" tool={tool}"),
        }
        parts.map(|part| escape(&part))
    }
}

/// Hashes a decision ID. The IDs themselves share a long prefix and end in a counter.
fn short_id(full: &str) -> String {
    hex::encode(&Sha256::digest(full)[..SHORT_ID_LEN / 2])
}
