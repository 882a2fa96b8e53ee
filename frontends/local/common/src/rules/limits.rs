//! Warnings about grants whose limits a wider grant makes ineffective.

use std::collections::BTreeMap;

use nova_local_api::{Grant, Notes, Workload};
use nova_policy::review::ineffective_limits;

use super::mcp;
use super::translate::{RuleOrigin, origins, rules_of};
use crate::names::Directory;

/// A grant and a wider grant or network, as the user wrote them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Overlap {
    wider: String,
    kind: LimitKind,
    narrow: String,
}

/// The kind of a narrow grant. The grants of one kind share a warning.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum LimitKind {
    /// A tool grant for this server.
    Tools(String),
    WithSecret,
    WithoutSecret,
}

/// Returns warnings about the ineffective limits of `workload`, except those that its `previous` version had.
pub fn warnings(workload: &Workload, previous: Option<&Workload>, all: &[&Workload]) -> Notes {
    let mut found = overlaps(workload, all);
    if let Some(previous) = previous {
        let known = overlaps(previous, all);
        found.retain(|overlap, _| !known.contains_key(overlap));
    }

    let found: Vec<_> = found.into_iter().collect();
    let mut notes = Notes::new();
    for group in found.chunk_by(|(left, _), (right, _)| left.wider == right.wider && left.kind == right.kind) {
        let (_, description) = &group[0];
        notes.push(match group.len() - 1 {
            0 => format!("warning: {description}"),
            1 => format!("warning: {description}; the same applies to 1 more grant"),
            more => format!("warning: {description}; the same applies to {more} more grants"),
        });
    }

    notes
}

/// Returns each overlap with its description.
fn overlaps(workload: &Workload, all: &[&Workload]) -> BTreeMap<Overlap, String> {
    if workload.secrets.is_empty() && !workload.grants.iter().any(Grant::is_inspected) {
        return BTreeMap::new();
    }

    let directory = Directory::new(all.iter().copied());
    let origins = origins(workload, &directory);
    let spec = rules_of(workload, &directory);
    let rules = nova_policy::rules::validate("", &spec).unwrap_or_default().rules;

    let mut found = tool_bypasses(workload);
    for limit in ineffective_limits(&rules) {
        let Some(narrow @ RuleOrigin::Grant(grant)) = origins.get(&*limit.narrow.entry.id) else { continue };
        let Some(wider) = origins.get(&*limit.wider.entry.id) else { continue };

        let kind = if grant.is_mcp() {
            LimitKind::Tools(grant.to.to_string())
        } else if limit.narrow.entry.credential.is_empty() {
            LimitKind::WithoutSecret
        } else {
            LimitKind::WithSecret
        };

        let overlap = Overlap { wider: wider.to_string(), kind, narrow: narrow.to_string() };
        let description = limit.describe(&overlap.narrow, &overlap.wider);
        found.insert(overlap, description);
    }

    found
}

/// Finds the grants that may reach the server of a tool grant without naming it.
fn tool_bypasses(workload: &Workload) -> BTreeMap<Overlap, String> {
    let mut found = BTreeMap::new();
    for tool_grant in workload.grants.iter().filter(|grant| grant.is_mcp()) {
        for other in workload.grants.iter().filter(|other| mcp::may_bypass(other, tool_grant)) {
            let wider = RuleOrigin::Grant(other).to_string();
            let narrow = RuleOrigin::Grant(tool_grant).to_string();
            let description = format!(
                "{wider} may reach the server of {narrow} by another name, address or port, where MCP tools are not \
                 checked; make the server require a secret, or allow only named hosts"
            );
            found.insert(Overlap { wider, kind: LimitKind::Tools(tool_grant.to.to_string()), narrow }, description);
        }
    }

    found
}
