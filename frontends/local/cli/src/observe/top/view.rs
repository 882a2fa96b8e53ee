//! Draws the screen. All variable text is reduced to printable ASCII, so one byte takes one cell.

use nova_audit::Outcome;
use nova_local_api::State;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Line;
use ratatui::widgets::{List, ListState, Paragraph};

use super::model::{WINDOW_SECS, unix_second};
use super::{Dialog, Row, Source, Top};
use crate::observe::event::Event;
use crate::output::{self, escape, truncate};
use crate::ps;

const MIN_WIDTH: u16 = 40;
const MIN_HEIGHT: u16 = 8;
const NAME_WIDTH: usize = 14;
const STATUS_WIDTH: usize = 12;

pub(super) fn draw(frame: &mut Frame<'_>, top: &mut Top) {
    let area = frame.area();
    if area.width < MIN_WIDTH || area.height < MIN_HEIGHT {
        if let Some(dialog) = &mut top.dialog {
            dialog.is_end_visible = false;
        }
        return frame.render_widget(Paragraph::new(format!("Too small\nNeeds {MIN_WIDTH}x{MIN_HEIGHT}\nq quit")), area);
    }

    let [title, body, keys] =
        Layout::vertical([Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)]).areas(area);
    let node = if top.is_node_running { "" } else { "   the node is not running" };
    let plural = if top.rows.len() == 1 { "" } else { "s" };
    let window = top.past_end().map_or(format!("last {WINDOW_SECS} s"), |end| format!("{WINDOW_SECS} s until {end}"));
    let summary = format!("   {} workload{plural}   {window}", top.rows.len());
    frame.render_widget(Line::from(vec!["nova top".bold(), node.red(), summary.into()]), title);

    let help: &[_] = match &mut top.dialog {
        Some(dialog) => {
            draw_dialog(frame, body, dialog);
            match (dialog.is_end_visible, dialog.pending.is_some()) {
                (false, _) => &[("Down", "more"), ("Esc", "back")],
                (true, true) => &[("y", "add this rule"), ("n", "cancel")],
                (true, false) => &[("Esc", "back")],
            }
        }
        None => {
            draw_tables(frame, body, top);
            match top.source {
                Source::Local(_) => {
                    &[("q", "quit"), ("w", "why"), ("a", "allow"), ("Up/Down", "select"), ("Esc", "follow newest")]
                }
                Source::Files(_) => &[("q", "quit"), ("w", "why"), ("Up/Down", "select"), ("Esc", "follow newest")],
            }
        }
    };

    let help = help.iter().flat_map(|(key, action)| [key.cyan().bold(), format!(" {action}   ").into()]);
    frame.render_widget(Line::from_iter(help), keys);
}

fn draw_tables(frame: &mut Frame<'_>, area: Rect, top: &Top) {
    let width = usize::from(area.width);
    let header = |text: String| Line::from(format!("{text:width$}").reversed());
    let status = if matches!(top.source, Source::Local(_)) { "STATUS" } else { "" };
    let columns = ["WORKLOAD", status, "IN/S", "OK", "OUT/S", "OK", "P50", "P99", "DENIED", "FAILED"];
    let mut lines = vec![header(workload_columns(columns))];

    let room = usize::from(area.height / 2) - 1;
    let shown = if top.rows.len() > room { room - 1 } else { room };
    lines.extend(top.rows.iter().take(shown).map(workload_line));
    if top.rows.len() > shown {
        lines.push(format!("and {} more: see `nova top --json`", top.rows.len() - shown).into());
    }

    lines.push(Line::default());
    lines.push(header(denial_columns("ID", "AGE", "WORKLOAD", "RESULT") + "CALL"));

    let height = u16::try_from(lines.len()).unwrap_or(area.height);
    let [tables, list] = Layout::vertical([Constraint::Length(height), Constraint::Fill(1)]).areas(area);
    frame.render_widget(Paragraph::new(lines), tables);

    if top.model.denials.is_empty() {
        return frame.render_widget("  No denied or failed calls.", list);
    }

    let selected = top.model.selected_index();
    let denials = top.model.denials.iter().enumerate();
    let denials = denials
        .map(|(index, denial)| denial_line(&denial.event, &top.name_of(&denial.event), selected == Some(index), width));
    frame.render_stateful_widget(List::new(denials), list, &mut ListState::default().with_selected(selected));
}

fn workload_line(Row { name, state, stats }: &Row) -> Line<'static> {
    let rate = |rate: f64| format!("{rate:.0$}", if rate < 100.0 { 1 } else { 0 });
    let cells = [
        truncate(&escape(name), if state.is_some() { NAME_WIDTH } else { NAME_WIDTH + STATUS_WIDTH }),
        state.as_ref().map(format_state).unwrap_or_default(),
        rate(stats.inbound_per_s),
        format_percent(stats.inbound_success_percent),
        rate(stats.outbound_per_s),
        format_percent(stats.outbound_success_percent),
        format_duration(stats.p50_us),
        format_duration(stats.p99_us),
        stats.denied.to_string(),
        stats.failed.to_string(),
    ];

    let line = Line::from(workload_columns(cells.each_ref().map(String::as_str)));
    if stats.denied + stats.failed > 0 || stats.requests.has_failures() { line.yellow() } else { line }
}

/// Shortens the status of `nova ps` to fit its column.
fn format_state(state: &State) -> String {
    match state {
        State::Running { is_healthy: Some(true), .. } => "healthy".to_owned(),
        State::Running { is_healthy: Some(false), .. } => "unhealthy".to_owned(),
        State::Restarting { .. } => "restarting".to_owned(),
        _ => ps::describe(state),
    }
}

/// Rounds down, so that 100% means that no request failed.
fn format_percent(percent: Option<f64>) -> String {
    match percent {
        None => "-".to_owned(),
        Some(percent) => format!("{}%", percent.floor()),
    }
}

fn format_duration(micros: Option<u64>) -> String {
    match micros {
        None => "-".to_owned(),
        Some(micros @ ..10_000) => format!("{:.1}ms", micros as f64 / 1e3),
        Some(micros @ ..10_000_000) => format!("{}ms", micros / 1000),
        Some(micros) => format!("{}s", micros / 1_000_000),
    }
}

fn workload_columns(cells: [&str; 10]) -> String {
    let [name, status, inbound, inbound_ok, outbound, outbound_ok, p50, p99, denied, failed] = cells;
    let rates = format!("{inbound:>5} {inbound_ok:>4} {outbound:>5} {outbound_ok:>4}");

    // Without a status, the name may take its column.
    let workload = format!("{name:NAME_WIDTH$} {status}");
    let width = NAME_WIDTH + 1 + STATUS_WIDTH;
    format!("  {workload:width$} {rates} {p50:>6} {p99:>6} {denied:>6} {failed:>6}")
}

fn denial_line(event: &Event, name: &str, is_selected: bool, width: usize) -> Line<'static> {
    let age = output::age(unix_second(event.time()) * 1000);
    let is_denied = event.outcome() == Outcome::Denied;
    let mut start = denial_columns(&event.id(), &age, &escape(name), if is_denied { "deny" } else { "error" });
    let call = event.brief(width.saturating_sub(start.len()));

    start.replace_range(..1, if is_selected { ">" } else { " " });
    let result = start.split_off(start.len() - "RESULT ".len());
    let line = Line::from(vec![start.into(), if is_denied { result.red() } else { result.yellow() }, call.into()]);
    if is_selected { line.cyan().bold() } else { line }
}

fn denial_columns(id: &str, age: &str, name: &str, result: &str) -> String {
    format!("  {id:8} {age:>3} {:NAME_WIDTH$} {result:6} ", truncate(name, NAME_WIDTH))
}

/// Breaks long lines instead of clipping them, so that no part of a proposed rule is hidden.
fn draw_dialog(frame: &mut Frame<'_>, area: Rect, dialog: &mut Dialog) {
    let mut lines = vec![Line::default()];
    for line in dialog.text.lines().map(escape) {
        let parts = line.as_bytes().chunks(area.width.into());
        lines.extend(parts.map(|part| Line::from(String::from_utf8_lossy(part).into_owned())));
    }

    let last = lines.len().saturating_sub(area.height.into());
    dialog.scroll = dialog.scroll.min(last);
    dialog.is_end_visible = dialog.scroll == last;
    frame.render_widget(Paragraph::new(lines.split_off(dialog.scroll)), area);
}
