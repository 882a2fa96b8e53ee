//! Reduces audit records to distinct calls, and keeps track of the gaps in the log.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use nova_audit::{DetailCode, Phase, Reason, RecordKind};
use nova_engine::input::Input;
use serde_json::json;

use super::paths;
use super::record_log::RecordLog;
use super::report::Report;
use crate::observe::event::Event;
use crate::observe::manifest::Ends;
use crate::observe::{mcp, proposal};

/// Name of the suggested Policy.
pub(super) const POLICY_NAME: &str = "suggested";
/// The reason why a tunnel to an inspected host gets no rule.
pub(super) const LIFTS_LIMITS: &str = "a rule for the whole port would lift the existing limits on its requests";
/// Maximum distinct calls of each workload, so that one workload cannot displace the others.
const MAX_CALLS: usize = 10_000;
/// Maximum length of a path in a suggestion, in bytes.
const MAX_PATH_LEN: usize = 256;
const DAMAGED: &str = "records are truncated, damaged or from another release";

/// The calls that differ at most in the IDs in their paths.
pub(super) struct Call {
    /// The newest record.
    pub(super) event: Event,
    pub(super) input: Input,
    /// The number of `open` records less the number of ends, or `None` if no stream was ever opened.
    open_streams: Option<i64>,
    /// Whether the log has an MCP message for the same destination.
    is_to_mcp_server: bool,
}

/// The distinct calls of a log.
#[derive(Default)]
pub(super) struct CallLog {
    by_workload: BTreeMap<String, BTreeMap<String, Call>>,
    gaps: BTreeSet<String>,
    /// The number of unusable records, by cause.
    skipped: BTreeMap<&'static str, u64>,
}

impl RecordLog for CallLog {
    const AGENT_OPTION: &'static str = "--complete";

    fn parse(&mut self, line: &str) -> Option<Event> {
        let event = Event::from_line(line);
        if event.is_none() {
            self.skip(DAMAGED, 1);
        }
        event
    }

    fn add(&mut self, event: Event) {
        if event.is_syscall() {
            return;
        }
        if event.network().call_kind() == Some(RecordKind::Summary) {
            return self.skip("calls exceeded the log's rate limit, and were only counted", event.count());
        }
        if event.network().kind == RecordKind::Lost {
            self.add_gap("a supervisor crashed, which loses its latest records".to_owned());
        }

        match event.input() {
            // Any rule for a host allows its lookups.
            Ok(Some(input)) if input.is_lookup() => {}
            Ok(Some(input)) if input.is_for(event.tenant(), event.workload()) => self.insert(event, input),
            Ok(None) if event.is_failure() && !event.is_hangup() => {
                self.skip("calls were rejected before any rule applied, as for an invalid or overlong path", 1);
            }
            Ok(None) => {}
            Ok(Some(_)) | Err(_) => self.skip(DAMAGED, 1),
        }
    }

    fn gaps(&mut self) -> &mut BTreeSet<String> {
        &mut self.gaps
    }
}

impl CallLog {
    /// Returns the namespaces of the Services that were called.
    pub(super) fn service_namespaces(&self) -> BTreeSet<&str> {
        let calls = self.by_workload.values().flat_map(BTreeMap::values);
        let services = calls.filter_map(|call| Ends::of(&call.event, &call.input).service);
        services.map(|service| service.namespace).collect()
    }

    /// Returns the calls, and a report of the gaps.
    pub(super) fn finish(self) -> (Vec<Call>, Report) {
        let mut incomplete = self.gaps;
        incomplete.extend(self.skipped.iter().map(|(cause, count)| format!("{count} {cause}")));

        let mut calls: Vec<_> = self.by_workload.into_values().flat_map(BTreeMap::into_values).collect();
        let messages = calls.iter().filter(|call| call.input.mcp_method().is_some());
        let mcp_servers: BTreeSet<_> = messages.map(|call| mcp::server_key(&call.event)).collect();
        for call in &mut calls {
            call.is_to_mcp_server = mcp_servers.contains(&mcp::server_key(&call.event));
        }

        (calls, Report { incomplete, ..Report::default() })
    }

    fn insert(&mut self, event: Event, input: Input) {
        let key = key(&event, &input);
        let calls = self.by_workload.entry(input.workload().to_owned()).or_default();
        if calls.len() >= MAX_CALLS && !calls.contains_key(&key) {
            return self.add_gap(format!("only {MAX_CALLS} distinct calls of {} were read", input.workload()));
        }

        let first = || Call { event: event.clone(), input: input.clone(), open_streams: None, is_to_mcp_server: false };
        let call = calls.entry(key).or_insert_with(first);
        match event.network().call_kind() {
            _ if event.network().is_http_exchange() => {}
            // These streams have both opened and closed.
            Some(RecordKind::Close) if event.network().is_repeat_summary() => _ = call.open_streams.get_or_insert(0),
            Some(RecordKind::Open) => *call.open_streams.get_or_insert(0) += 1,
            Some(RecordKind::Close | RecordKind::Lost) => *call.open_streams.get_or_insert(0) -= 1,
            _ => {}
        }

        if event.time() > call.event.time() {
            call.event = event;
            call.input = input;
        }
    }

    fn skip(&mut self, cause: &'static str, count: u64) {
        let total = self.skipped.entry(cause).or_default();
        *total = total.saturating_add(count);
    }
}

impl Call {
    pub(super) fn is_request(&self) -> bool {
        self.input.phase() == Phase::Request
    }

    /// Returns whether uninspected bytes were exchanged.
    pub(super) fn is_tunnel(&self) -> bool {
        !self.is_request() && self.open_streams.is_some()
    }

    pub(super) fn is_to_workload(&self) -> bool {
        self.input.dest_host().is_none_or(|host| host.ends_with(".nova"))
    }

    pub(super) fn is_open(&self) -> bool {
        self.open_streams.is_some_and(|count| count > 0)
    }

    pub(super) fn was_denied(&self) -> bool {
        self.event.is_denial()
    }

    /// Returns whether a rule allowed the call, even if it then failed.
    pub(super) fn had_rule(&self) -> bool {
        !self.event.needed_audit_mode() && !self.was_denied() && self.event.reason() != Some(Reason::NameForbidden)
    }

    /// Refuses the calls that need the user's own decision.
    pub(super) fn check_routine(&self) -> anyhow::Result<()> {
        let reason = self.event.reason_label();
        match self.event.reason() {
            Some(Reason::NeedsOpaqueGrant) => bail!(LIFTS_LIMITS),
            Some(Reason::AddressForbidden) => bail!("it led to a private or reserved address"),
            Some(Reason::NameForbidden) => bail!("its wildcard does not extend to this name"),
            _ if self.event.detail() == Some(DetailCode::PlaceholderRule) => {
                bail!("it is allowed, but not with its secret")
            }
            Some(Reason::Ceiling) => bail!("a PolicyCeiling forbids the destination"),
            _ => ensure!(proposal::lacks_grant(&self.event), "it failed with {reason}, not for lack of a rule"),
        }

        ensure!(self.input.path().is_none_or(|path| path.len() <= MAX_PATH_LEN), "its path is too long");
        ensure!(self.input.phase() != Phase::Connect || self.was_denied(), "no request on this connection has ended");

        if self.is_to_mcp_server {
            mcp::check_other_path(&self.input)?;
        }
        Ok(())
    }
}

fn key(event: &Event, input: &Input) -> String {
    let mut fields = json!(input);
    // Not `*`, which a path can also contain literally.
    fields["path"] = json!(input.path().map(|path| paths::replace_ids(path, "0")));
    if input.peer().is_some() {
        fields["src_ip"].take();
    }

    let record = event.network();
    // A passing failure, such as a Service without endpoints, must not hide the calls that worked.
    let cause = if event.is_denial() { [record.reason.as_str(), record.detail.as_str()] } else { ["", ""] };
    // Nor must an earlier suggestion, which the user may have deleted since.
    let was_suggested = record.rule.split("--").next() == Some(POLICY_NAME);
    // As `null`, a missing Service sorts last.
    let service = Some(&record.dest_service).filter(|service| !service.is_empty());
    json!([fields, service, record.dest_port, cause, was_suggested]).to_string()
}
