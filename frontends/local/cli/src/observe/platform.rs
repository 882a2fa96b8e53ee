//! `nova why` on a platform's node, and on the collected logs of several nodes.

use std::slice;
use std::time::Duration;

use anyhow::{anyhow, bail};
use nova_audit::{DetailCode, Field, Outcome, Reason};
use nova_daemon::audit::LogReader;
use serde_json::json;

use super::event::Event;
use super::files::LogFiles;
use super::remedy::{Deployment, explanation};
use super::why::{self, WhyArgs};
use crate::output::{self, escape};

/// The records of one call.
struct Ends {
    /// The record that the user asked for.
    own: Event,
    /// One for each log that has one. A retry can reach several nodes, and a hostile node can claim any call.
    others: Vec<OtherEnd>,
}

/// The record of the workload at the other end.
enum OtherEnd {
    Caller(Event),
    Callee(Event),
    /// A handshake ends before the callee learns the call's ID, so this may be the record of a similar call.
    CalleeHandshake(Event),
}

pub(crate) fn why_in_files(files: &LogFiles, args: &WhyArgs) -> anyhow::Result<()> {
    let logs = files.open()?;
    let event = Event::find(&logs, &args.id).map_err(|error| {
        anyhow!(
            "{error:#} (searched {}; if the call came from another node, add that node's log with --log, and run \
             `nova doctor` here)",
            files.describe()
        )
    })?;

    check_unique(&logs, &event)?;
    output::print(&explain(&logs, &event, args.json)?)
}

/// Returns the output of `nova why`. Only the supervisors have the bundles, so it makes no forecast.
pub(super) fn explain(logs: &[LogReader], event: &Event, is_json: bool) -> anyhow::Result<String> {
    let mut ends = Ends { own: event.clone(), others: Vec::new() };
    for log in logs {
        ends.others.extend(other_end(slice::from_ref(log), event)?);
    }

    if is_json { Ok(serde_json::to_string_pretty(&ends.to_json())? + "\n") } else { Ok(ends.to_text()) }
}

/// Fails if another log has a different record with the same ID. A hostile node can write any ID to its own log.
fn check_unique(logs: &[LogReader], event: &Event) -> anyhow::Result<()> {
    for log in logs.iter().filter(|log| Some(log.path()) != event.log()) {
        let differs = |other: &Event| other.record() != event.record();

        if let Some(other) = Event::newest(slice::from_ref(log), Field::DecisionId, event.full_id(), differs)? {
            bail!(
                "{} and {} have different records with this ID, so one is forged or an earlier copy: pass each alone \
                 with --log",
                log_path(event),
                log_path(&other)
            );
        }
    }
    Ok(())
}

fn other_end(logs: &[LogReader], event: &Event) -> anyhow::Result<Option<OtherEnd>> {
    if let Some(id) = event.call_id() {
        return Ok(Event::newest(logs, Field::DecisionId, id, Event::is_outbound)?.map(OtherEnd::Caller));
    }

    let record = event.network();
    match record.callee().filter(|_| record.is_handshake_refused_by_callee()) {
        Some((tenant, name)) => {
            let is_similar = |other: &Event| other.tenant() == tenant && is_refusal_of(other, event);
            Ok(Event::newest(logs, Field::Workload, name, is_similar)?.map(OtherEnd::CalleeHandshake))
        }
        None => Ok(why::callee_record(logs, event)?.map(OtherEnd::Callee)),
    }
}

/// Returns whether `inbound` is a handshake that failed in a way that would give the caller's record `outbound`.
fn is_refusal_of(inbound: &Event, outbound: &Event) -> bool {
    let record = inbound.network();
    if !inbound.is_inbound() || record.dest_port != outbound.network().dest_port {
        return false;
    }

    match outbound.detail() {
        Some(DetailCode::RefusedHandshake) => inbound.detail() == Some(DetailCode::NoSvid),
        Some(DetailCode::RefusedValidity) => {
            let caller = format!("/t/{}/w/{}", outbound.tenant(), outbound.workload());
            let is_other_leaf = |name: &str| name.starts_with("spiffe://") && !name.ends_with(&caller);
            let certificate = record.certificate.as_ref();
            inbound.reason() == Some(Reason::PeerExpired) && certificate.is_some_and(|it| !is_other_leaf(&it.name))
        }
        _ => matches!(inbound.reason(), Some(Reason::PeerUntrusted | Reason::PeerRevoked)),
    }
}

impl Ends {
    /// Returns the record whose policy decision `nova-supervisor replay` should show, if one was denied.
    fn denied(&self) -> Option<&Event> {
        let is_denied = |event: &&Event| {
            let record = event.network();
            event.outcome() == Outcome::Denied && record.input_hash.is_some() && !record.is_refused_by_callee()
        };
        std::iter::once(&self.own).chain(self.others.iter().map(OtherEnd::event)).find(is_denied)
    }

    fn advice(&self) -> Option<String> {
        // The command is meant for a root shell, and the ID comes from a node that may be hostile.
        let id = self.denied()?.full_id();
        let is_valid = id.split('-').all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_hexdigit()));
        is_valid.then(|| format!("nova-supervisor replay {id}"))
    }

    fn to_json(&self) -> serde_json::Value {
        let own = &self.own;
        let others: Vec<_> = self.others.iter().map(OtherEnd::to_json).collect();

        json!({
            "short_id": own.id(), "call": own.call(), "cause": explanation(own, Deployment::Platform),
            "log": log_path(own), "record": own.to_json(), "other_ends": others, "replay": self.advice(),
        })
    }

    fn to_text(&self) -> String {
        let mut text = describe(&self.own);
        for other in &self.others {
            let heading = match other {
                OtherEnd::Caller(_) => "The caller's record of the same call:",
                OtherEnd::Callee(_) => "The callee's record of the same call:",
                OtherEnd::CalleeHandshake(_) => "The callee's latest handshake that failed in this way:",
            };
            text += &format!("\n{heading}\n{}", describe(other.event()));
        }

        let Some((denied, advice)) = self.denied().zip(self.advice()) else {
            return output::wrap(text.trim_end()) + "\n";
        };
        text += &format!("\nTo see which check failed, run this on the node of {}:", escape(&denied.workload_key()));
        format!("{}\n  {advice}\n", output::wrap(&text))
    }
}

impl OtherEnd {
    fn to_json(&self) -> serde_json::Value {
        let event = self.event();
        let (end, is_same_call) = match self {
            Self::Caller(_) => ("caller", true),
            Self::Callee(_) => ("callee", true),
            Self::CalleeHandshake(_) => ("callee", false),
        };

        json!({
            "end": end, "same_call": is_same_call, "short_id": event.id(),
            "cause": explanation(event, Deployment::Platform), "log": log_path(event), "record": event.to_json(),
        })
    }

    fn event(&self) -> &Event {
        match self {
            Self::Caller(event) | Self::Callee(event) | Self::CalleeHandshake(event) => event,
        }
    }
}

/// Describes one record in complete lines.
fn describe(event: &Event) -> String {
    let record = event.network();
    let mut lines = vec![why::heading(event, &event.workload_key())];
    if event.log().is_some() {
        lines.push(format!("  pod {}, in {}", escape(event.pod_uid()), log_path(event)));
    }

    lines.push(explanation(event, Deployment::Platform));
    if let Some(status) = event.server_error() {
        lines.push(format!("The server itself responded with {status}."));
    }
    if !record.dest_skipped.is_empty() {
        lines.extend(record.describe_addresses().iter().map(|line| escape(line)));
    }

    if let Some((sent, total)) = record.sent_after_us.zip(record.duration_us).filter(|_| record.count.is_none()) {
        let [sent, total] = [sent, total].map(Duration::from_micros);
        lines.push(format!("The request was sent on after {sent:.1?}, and ended after {total:.1?}."));
    }
    if !record.trace_id.is_empty() {
        lines.push(format!("The trace ID is {}.", escape(&record.trace_id)));
    }

    lines.iter().flat_map(|line| [line, "\n"]).collect()
}

fn log_path(event: &Event) -> String {
    escape(&event.log().map(|path| path.display().to_string()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::Value;

    use super::*;
    use crate::observe::tests::{to_event, with};

    fn request(id: &str, direction: &str, fields: &Value) -> Value {
        let record = json!({
            "time": "2026-01-31T12:00:00.000000Z", "kind": "request", "decision_id": id, "direction": direction,
            "tenant": "t", "workload": "api", "dest_addr": "10.0.0.2:80", "verdict": "allow", "reason": "rule",
        });
        with(record, fields)
    }

    /// Explains `own` with one log for each of `others`.
    fn why(own: &Value, others: &[Value]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let mut logs = Vec::new();
        for (index, record) in others.iter().enumerate() {
            let path = dir.path().join(format!("{index}.jsonl"));
            fs::write(&path, format!("{record}\n")).unwrap();
            logs.push(LogReader::open(path).unwrap());
        }
        explain(&logs, &to_event(own), false).unwrap()
    }

    #[test]
    fn forged_record_hides_nothing() {
        let real = request("b-1", "ingress", &json!({"call_id": "a-1"}));
        let denial = json!({
            "time": "2026-01-31T12:00:09.000000Z", "call_id": "a-1", "workload": "evil", "verdict": "deny",
            "reason": "no_grant", "input_hash": "0".repeat(32),
        });
        let own = request("a-1", "egress", &json!({}));

        let text = why(&own, &[real.clone(), request("c-1", "ingress", &denial)]);
        assert!(text.contains("0.jsonl") && text.contains("Denied: t/evil") && text.contains("replay c-1"), "{text}");

        let text = why(&own, &[real, request("c-1; reboot", "ingress", &denial)]);
        assert!(text.contains("Denied: t/evil") && !text.contains("reboot"), "{text}");
    }

    #[test]
    fn shows_server_error() {
        let own = request("a-1", "egress", &json!({"status": 503}));
        assert!(why(&own, &[]).contains("The server itself responded with status 503."));
        assert!(to_event(&own).brief(80).ends_with("(status 503)"));
    }
}
