//! Formats admin responses as human-readable tables.

use nova_daemon::admin::format_readiness;
use nova_daemon::terminal::{cell, table};
use nova_proto::admin::syscalls::{EndpointProfile, ReadyView};
use serde::Deserialize;
use serde_json::Value;

use crate::admin::{Denial, Denials, Replay, ReplayOutcome};
use crate::approval::HeldCall;

type FormatResult = Result<String, serde_json::Error>;

pub(crate) fn ready(response: &Value) -> FormatResult {
    let view = ReadyView::deserialize(response)?;
    Ok(format_readiness(&view.node, &view.readiness, ""))
}

pub(crate) fn profiles(response: &Value) -> FormatResult {
    let header = ["workload", "pod", "connected", "serial", "since", "approved by", "image", "profile"];
    let rows = Vec::<EndpointProfile>::deserialize(response)?.into_iter().map(profile_row).collect();
    Ok(table(header, rows, "the endpoints file has no endpoints for this node"))
}

fn profile_row(row: EndpointProfile) -> [String; 8] {
    let EndpointProfile { tenant, workload, image, pod_uid, connected, profile } = row;
    let image = image.map(|image| image.to_string()).unwrap_or_default();
    let [serial, since, approvals, sha256] = match profile {
        Some(active) => [active.serial.to_string(), active.since, active.approvals.join(", "), active.sha256],
        None => ["none".to_owned(), String::new(), String::new(), String::new()],
    };

    let workload = format!("{workload}.{tenant}");
    let connected = yes_no(connected);
    [workload, pod_uid, connected, serial, since, approvals, short_hash(&image), short_hash(&sha256)]
}

pub(crate) fn denials(response: &Value) -> FormatResult {
    let Denials { denials, propose } = Denials::deserialize(response)?;
    let row = |Denial { last, workload, tenant, call, program, reason, count, id }: Denial| {
        [last, format!("{workload}.{tenant}"), call, program, reason, count.to_string(), id]
    };
    let header = ["last", "workload", "call", "program", "reason", "count", "id"];
    let mut text = table(header, denials.into_iter().map(row).collect(), "no denials");
    text += "\nShowing denials since this supervisor started; see the audit log for older ones.\n";

    if !propose.is_empty() {
        text += "\nto propose a profile that allows them:\n";
    }

    for command in propose {
        text += &format!("  {}\n", cell(command));
    }

    Ok(text)
}

pub(crate) fn waiting(response: &Value) -> FormatResult {
    let header = ["id", "since", "workload", "call", "program", "reason"];
    let rows = Vec::<HeldCall>::deserialize(response)?.into_iter().map(waiting_row).collect();
    Ok(table(header, rows, "no syscalls are awaiting approval"))
}

fn waiting_row(HeldCall { id, since, workload, tenant, event }: HeldCall) -> [String; 6] {
    [
        id.to_string(),
        since,
        format!("{workload}.{tenant}"),
        event.call.clone(),
        event.program().to_owned(),
        event.reason.to_string(),
    ]
}

pub(crate) fn verdict(response: &Value) -> FormatResult {
    Ok(if *response == Value::Bool(true) { "allowed\n" } else { "denied\n" }.to_owned())
}

pub(crate) fn replay(response: &Value) -> FormatResult {
    let Replay { workload, tenant, call, program, then, now } = Replay::deserialize(response)?;
    let row = |when: &str, outcome: ReplayOutcome| {
        [when.to_owned(), outcome.verdict, outcome.reason, short_hash(&outcome.profile)]
    };
    let heading = format!("{}: {} {}\n", cell(format!("{workload}.{tenant}")), cell(call), cell(program));
    Ok(heading + &table(["when", "verdict", "reason", "profile"], vec![row("then", then), row("now", now)], ""))
}

fn yes_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

/// Abbreviates a hash. `--json` prints it in full.
fn short_hash(hash: &str) -> String {
    hash.trim_start_matches("sha256:").chars().take(12).collect()
}
