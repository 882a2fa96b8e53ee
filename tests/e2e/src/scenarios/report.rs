//! Human-readable output of the scenarios.

use comfy_table::{Cell, ContentArrangement, Table};

use super::Report;
use crate::lab::files::{A, X};
use crate::lab::isolate::nsenter_command;
use crate::lab::node::{LabNode, step};

const TABLE_WIDTH: u16 = 150;

/// Renders the results as a table.
pub(super) fn render_table(report: &Report) -> String {
    let mut table = Table::new();
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(TABLE_WIDTH);
    table.set_header(["#", "scenario", "expected", "observed", "ok", "s"]);

    for result in &report.scenarios {
        let cells = [result.id.to_string(), result.title.clone(), result.expected.clone(), result.observed.clone()];
        let verdict = if result.ok { "yes" } else { "NO" };
        table.add_row(cells.into_iter().chain([verdict.into(), format!("{:.1}", result.seconds)]).map(Cell::new));
    }

    let passed = report.scenarios.iter().filter(|result| result.ok).count();
    format!("{table}\n{passed} of {} scenarios passed with {} guests", report.scenarios.len(), report.guest)
}

/// Prints example commands for a node that was left running.
pub(super) fn print_example_commands(node: &mut LabNode) -> anyhow::Result<()> {
    if node.phase(A.pod).is_ok_and(|phase| phase != "SERVING") {
        // Scenario 12 drained service-a.
        node.agent_cli(&["restart", A.pod])?;
        step("restarting service-a", || node.wait_until_serving())?;
    }

    let enter = nsenter_command(node.kind);
    let run = node.run_dir.display();
    let lab = std::env::current_exe()?.display().to_string();
    let supervisor = node.artifacts.binary("nova-supervisor").display().to_string();
    let guest = |workload: &str| format!("{enter} {lab} in-guest --run {run} {workload} --");
    eprintln!("\nThe node keeps running until Ctrl-C. Try these in another terminal:");

    for command in [
        format!("{} curl -isS http://{}/v1/orders/42", guest(X.id), A.host()),
        format!("{} curl -isS -X DELETE http://{}/v1/orders/42", guest(X.id), A.host()),
        format!("{enter} {supervisor} connections --socket {run}/node/admin.sock"),
        format!("{enter} tail -n 3 {run}/node/audit.jsonl"),
    ] {
        eprintln!("  {command}");
    }

    Ok(())
}
