//! Human-readable output for `nova-agent status`.

use std::io::{IsTerminal, stdout};

use comfy_table::presets::{NOTHING, UTF8_BORDERS_ONLY};
use comfy_table::{ContentArrangement, Table};
use nova_proto::phase::Phase;

use super::{NodeStatus, PodSummary, SlotAck};
use crate::guest::Accel;
use crate::pods::SocketStatus;

/// Maximum width of the output, in columns.
const MAX_WIDTH: u16 = 80;

/// Formats the node status as a table followed by notes. The table has borders only if stdout is a terminal.
pub fn format_status(status: &NodeStatus) -> String {
    let style = if stdout().is_terminal() { UTF8_BORDERS_ONLY } else { NOTHING };
    let mut table = Table::new();
    table.load_style(style).set_content_arrangement(ContentArrangement::Dynamic).set_width(MAX_WIDTH);
    table.set_header(["pod", "workload", "address", "gen", "phase"]);

    let mut lines = Vec::new();
    for PodSummary { status: pod, acks } in &status.pods {
        let uid = &pod.pod_uid;
        let workload = format!("{}.{}", pod.workload, pod.tenant);
        let phase = format!("{:?}", pod.phase).to_lowercase();
        table.add_row([uid, &workload, &pod.workload_ip, &pod.generation.to_string(), &phase]);

        if !pod.reason.is_empty() {
            lines.push(format!("{uid}: {}", pod.reason));
        }
        if pod.accel == Some(Accel::Tcg) {
            lines.push(format!("{uid} is emulated, which is not a security boundary"));
        }

        lines.extend(acks.iter().map(|ack| format!("{uid} in supervisor slot {}", format_ack(ack))));
        let problem = pod.socket.as_ref().and_then(SocketStatus::rejection_message);
        lines.extend(problem.map(|problem| format!("{uid} is {problem}")));
    }

    for slot in &status.slots {
        let state = if slot.live { "connected" } else { "disconnected" };
        // A dedicated supervisor receives only some revisions.
        if !slot.dedicated.is_empty() {
            lines.push(format!("supervisor of {}: {state}", slot.dedicated));
            continue;
        }

        let instance = if slot.instance.is_empty() { "has not connected to this agent yet" } else { &slot.instance };
        lines.push(format!(
            "supervisor slot {} ({instance}): {state}, applied {} of {}",
            slot.slot, slot.applied, status.revision
        ));
    }

    lines.extend(status.supervisors.iter().map(|supervisor| match supervisor.pid {
        0 => format!("supervisor {} is not running: {}", supervisor.name, supervisor.reason),
        pid => {
            format!("supervisor {} is running as PID {pid}, restarted {} times", supervisor.name, supervisor.restarts)
        }
    }));

    if status.slots.is_empty() {
        lines.push("no supervisor has connected yet".to_owned());
    }

    lines.extend(
        status.cooldown.iter().map(|(ip, remaining)| format!("address {ip} is in cooldown for {remaining} ms")),
    );
    lines.extend(status.missing_prerequisites.iter().map(|missing| format!("cannot run workloads: {missing}")));
    lines.extend(status.errors.iter().map(|diagnostic| format!("placements: {diagnostic}")));
    lines.iter().fold(table.trim_fmt(), |text, line| text + "\n" + &wrap(line))
}

/// Wraps `text` to [`MAX_WIDTH`], indenting continuation lines.
fn wrap(text: &str) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_content_arrangement(ContentArrangement::Dynamic).set_width(MAX_WIDTH - 2);
    table.add_row([text]).lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>().join("\n  ")
}

fn format_ack(ack: &SlotAck) -> String {
    let phase = if ack.phase == Phase::Unknown { "no status yet" } else { ack.phase.as_str() };
    let detail = [ack.reason.as_str(), ack.message.as_str()].into_iter().filter(|part| !part.is_empty());
    let detail = detail.collect::<Vec<_>>().join(": ");
    if detail.is_empty() { format!("{}: {phase}", ack.slot) } else { format!("{}: {phase} ({detail})", ack.slot) }
}
