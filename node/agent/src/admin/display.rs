//! Human-readable output for `nova-agent status`.

use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;

use super::{NodeStatus, SlotAck};
use crate::delivery::SocketStatus;

/// Formats the node status as a table followed by notes.
pub fn format_status(status: &NodeStatus) -> String {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    table.set_header(["pod", "workload", "address", "gen", "phase", "supervisor status", "reason"]);
    for pod in &status.pods {
        let phase = format!("{:?}", pod.status.phase).to_lowercase();
        let acks: Vec<String> = pod.acks.iter().map(format_ack).collect();
        table.add_row([
            pod.status.pod_uid.clone(),
            format!("{}.{}", pod.status.workload, pod.status.tenant),
            pod.status.workload_ip.clone(),
            pod.status.generation.to_string(),
            phase,
            acks.join("; "),
            pod.status.reason.clone(),
        ]);
    }
    let mut lines = vec![table.to_string()];
    for pod in &status.pods {
        let problem = pod.status.socket.as_ref().and_then(SocketStatus::rejection_message);
        lines.extend(problem.map(|problem| format!("{} is {problem}", pod.status.pod_uid)));
    }
    for slot in &status.slots {
        let state = if slot.live { "connected" } else { "disconnected" };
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
    lines.join("\n")
}

fn format_ack(ack: &SlotAck) -> String {
    let phase = if ack.phase.is_empty() { "no status yet" } else { &ack.phase };
    let detail = [ack.reason.as_str(), ack.message.as_str()].into_iter().filter(|part| !part.is_empty());
    let detail = detail.collect::<Vec<_>>().join(": ");
    if detail.is_empty() { format!("{}: {phase}", ack.slot) } else { format!("{}: {phase} ({detail})", ack.slot) }
}
