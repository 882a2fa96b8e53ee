//! Describes a change to a syscall profile for its reviewer, on the local node or in a cluster.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use nova_profile::{Change, ChangeKind, Profile, compare};

use crate::output;

pub(crate) fn additions(active: Option<&Profile>, next: &Profile) -> Vec<Change> {
    compare(active, next).into_iter().filter(|change| change.added).collect()
}

/// Summarizes permissions for review, leaving out hashes and syscall arguments unless they are a risk.
pub(crate) fn describe(changes: &[Change]) -> String {
    let names = |kind| changes.iter().filter(|change| change.kind == kind).map(short_name).collect::<BTreeSet<_>>();
    let (basic, mut calls): (Vec<_>, Vec<_>) =
        names(ChangeKind::Call).into_iter().partition(|call| nova_profile::is_baseline(call));
    if !basic.is_empty() {
        calls.push(format!("{} basic ones", basic.len()));
    }

    let programs = names(ChangeKind::Program);
    let paths = names(ChangeKind::Execute).difference(&programs).cloned().collect();
    let mut text = String::new();
    for (title, items) in
        [("Programs", Vec::from_iter(programs)), ("Loaders and directories", paths), ("Syscalls", calls)]
    {
        if !items.is_empty() {
            let _ = writeln!(text, "  {title}: {}", items.join(", "));
        }
    }

    text + &section("Risks", changes.iter().filter(|change| !change.risk.is_empty()).map(describe_risk))
}

fn describe_risk(change: &Change) -> String {
    let subject = if change.kind == ChangeKind::Call { change.description.clone() } else { short_name(change) };
    format!("{subject}: {}", change.risk)
}

/// Names a permission without its hash or syscall arguments.
fn short_name(change: &Change) -> String {
    match change.kind {
        ChangeKind::Call => change.description.split('(').next().unwrap_or_default().to_owned(),
        ChangeKind::Program => output::escape(change.description.rsplit_once(' ').unwrap_or_default().0),
        ChangeKind::Execute => output::escape(&change.description),
    }
}

pub(crate) fn section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let lines: String = lines.map(|line| format!("  {}\n", output::escape(&line))).collect();
    if lines.is_empty() { lines } else { format!("{title}:\n{lines}") }
}
