//! Grants with `tools=` or `mcp_methods=`.

use std::collections::BTreeSet;

use nova_policy::review::{may_displace, tool_rule_warnings};
use nova_proto::local::{Destination, ExposedPort, Grant, Notes, Scope, Workload, WorkloadRef};

use super::rules_of;
use crate::names::Directory;

/// Returns warnings about the grants that the tool grants of `workload` displace, or that may lead around them.
pub(crate) fn warnings(workload: &Workload, all: &[&Workload]) -> Notes {
    if !workload.grants.iter().any(Grant::is_mcp) {
        return Notes::new();
    }

    let spec = rules_of(workload, &Directory::new(all.iter().copied()));
    let rules = nova_policy::rules::validate("", &spec).unwrap_or_default().rules;

    // Several grants for one server have the same warnings.
    let mut notes = BTreeSet::new();
    for warning in tool_rule_warnings(&rules) {
        notes.insert(format!("warning: {}; {}", warning.message, warning.remedy));
    }
    notes.into_iter().collect()
}

/// Returns whether the tool grant `limit` keeps `other` from applying to its server.
pub fn displaces(limit: &Grant, other: &Grant) -> bool {
    if !limit.is_mcp() || other.is_mcp() {
        return false;
    }

    let name = "app".to_owned();
    let mut grants = vec![limit.clone(), other.clone()];
    // The callee need not exist now, so the caller stands in for it.
    for grant in &mut grants {
        if grant.to == limit.to && matches!(grant.to, Destination::Workload(_)) {
            grant.to = Destination::Workload(WorkloadRef { name: name.clone(), scope: Scope::Own });
        }
    }

    let exposed = vec![ExposedPort { port: limit.port.unwrap_or(1), protocol: "http".to_owned() }];
    let caller = Workload { name, exposed, grants, ..Workload::default() };
    let spec = rules_of(&caller, &Directory::new([&caller]));
    let rules = nova_policy::rules::validate("", &spec).unwrap_or_default().rules;
    rules.iter().any(|tool_rule| rules.iter().any(|other| may_displace(tool_rule, other)))
}
