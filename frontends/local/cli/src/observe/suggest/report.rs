//! The limits of a suggestion, for its reader.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;

use crate::observe::event::Event;
use crate::output::{self, escape};

/// Maximum lines of each kind in the text output.
const MAX_LISTED: usize = 20;
/// Maximum characters of a call on a narrow terminal.
const MAX_CALL_LEN: usize = 120;

/// The account of the distinct calls in a log.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    /// Calls that the compiled suggestion allows.
    pub(super) covered: usize,
    /// Calls that existing rules allowed.
    pub(super) already_allowed: usize,
    /// Connections that are left out in favour of the requests to their destination.
    pub(super) superseded: usize,
    pub(super) not_covered: Vec<UncoveredCall>,
    /// The reasons why calls may be missing from the log.
    pub(super) incomplete: BTreeSet<String>,
    pub(super) notes: BTreeSet<String>,
    /// Risks of the flags of a local workload. All are printed, so that it cannot crowd them out.
    pub(super) warnings: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct UncoveredCall {
    id: String,
    workload: String,
    pub(super) call: String,
    pub(super) reason: String,
}

impl Report {
    pub(super) fn add_uncovered(&mut self, event: &Event, reason: String) {
        let workload = event.workload().to_owned();
        self.not_covered.push(UncoveredCall { id: event.id(), workload, call: event.call(), reason });
    }

    /// Returns the report as lines of printable ASCII.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "Distinct calls: {} covered, {} not covered, {} already allowed.",
            self.covered,
            self.not_covered.len(),
            self.already_allowed
        )];

        let uncovered = self.not_covered.iter().map(|UncoveredCall { id, workload, call, reason }| {
            format!("{id} {workload}: {}: {reason}", output::truncate(call, MAX_CALL_LEN.max(output::note_limit())))
        });
        lines.extend(section("Incomplete log", self.incomplete.iter()));
        lines.extend(section("Not covered", uncovered));
        lines.extend(section("Note", self.notes.iter()));
        lines.extend(self.warnings.iter().map(|warning| format!("Warning: {}.", escape(warning))));
        lines
    }
}

/// Formats untrusted text as a YAML comment.
pub(super) fn comment(indent: &str, text: &str) -> String {
    let first = format!("{indent}# ");
    let later = format!("{indent}#   ");
    textwrap::fill(&escape(text), output::wrap_options().initial_indent(&first).subsequent_indent(&later)) + "\n"
}

/// Prints JSON as ASCII. `serde_json` does not escape C1 controls or bidirectional overrides.
pub(super) fn print_json(value: &Value) -> anyhow::Result<()> {
    let mut text = String::new();
    for unit in serde_json::to_string_pretty(value)?.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ ..=b'~') => text.push(byte.into()),
            _ => text += &format!("\\u{unit:04x}"),
        }
    }

    output::print(&(text + "\n"))
}

fn section(title: &str, entries: impl ExactSizeIterator<Item = impl AsRef<str>>) -> Vec<String> {
    let omitted = entries.len().saturating_sub(MAX_LISTED);
    let mut lines: Vec<_> =
        entries.take(MAX_LISTED).map(|entry| format!("{title}: {}.", escape(entry.as_ref()))).collect();
    if omitted > 0 {
        lines.push(format!("{title}: {omitted} more, which --json lists."));
    }
    lines
}
