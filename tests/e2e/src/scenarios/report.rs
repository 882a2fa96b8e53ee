//! Human-readable output of the scenarios.

use comfy_table::{Cell, ContentArrangement, Table};

use super::Report;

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
