//! Grants with `tools=` or `mcp_methods=`.

use std::collections::BTreeSet;

use nova_policy::review::tool_rule_warnings;
use nova_policy::spec::McpSpec;
use nova_proto::local::{ExposedPort, Grant, Notes, Workload};

use super::rules_of;
use crate::names::{self, Directory};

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

/// Returns the `mcp` block of a grant's rule.
pub(super) fn block(grant: &Grant) -> Option<McpSpec> {
    let list = |names: &BTreeSet<String>| (!names.is_empty()).then(|| names.iter().cloned().collect());
    grant.is_mcp().then(|| McpSpec { tools: list(&grant.tools), methods: list(&grant.mcp_methods) })
}

/// Returns whether `caller` has a tool grant for a port whose requests are not parsed. That grant yields no rule, so no
/// wider one may either.
pub(super) fn is_unenforceable(caller: &Workload, callee: &Workload, exposed: &ExposedPort) -> bool {
    let is_for_port = |grant: &Grant| {
        grant.is_mcp()
            && grant.port.is_none_or(|port| port == exposed.port)
            && names::is_grant_to(grant, caller, callee)
    };
    exposed.protocol == "tcp" && caller.grants.iter().any(is_for_port)
}
