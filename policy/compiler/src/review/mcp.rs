//! Reviews tool rules. They displace wider rules, so losing one can widen access.
//!
//! A tool rule that is not in force therefore leaves a *reservation*: a disabled copy that still displaces.
//!
//! | The tool rule | Its reservation ends |
//! |---|---|
//! | Is held, suspended or invalid, or has lost its credential | When the rule is in force, or removed |
//! | Was removed or moved | When it displaces no rule in force, or with an approval |

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use nova_daemon::report::Diagnostic;
use nova_engine::condition::{McpEntry, WEB_PORTS};
use nova_engine::data::DISABLED;

use super::grant::Grant;
use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind, sha256};
use super::scope;
use crate::rules::{Destination, HostPattern, Proposal, Rule};

/// Maximum number of reservations that are kept only because their file is incomplete.
const MAX_UNCERTAIN: usize = 1_000;
/// Maximum number of a tenant's tool rules that get warnings. Each is compared with all of its rules.
const MAX_CHECKED_RULES: usize = 64;

/// The disabled copies to compile with the rules in force, and the approvals that would end them.
pub(super) struct Reservations {
    pub(super) rules: Vec<Arc<Rule>>,
    pub(super) held: Vec<Held>,
}

/// Returns warnings about the rules that tool rules displace, and about those that may lead around them.
pub fn tool_rule_warnings(rules: &[Arc<Rule>]) -> Vec<Diagnostic> {
    let mut by_tenant = BTreeMap::<_, Vec<&Rule>>::new();
    for rule in rules {
        by_tenant.entry(&rule.tenant).or_default().push(rule);
    }

    let mut warnings = Vec::new();
    for rules in by_tenant.values() {
        for tool_rule in rules.iter().filter(|rule| rule.entry.mcp.is_some()).take(MAX_CHECKED_RULES) {
            let server = server_name(&tool_rule.to);
            let has_same_port = |other: &Rule| other.to.workload_port().is_none() || scope::overlaps(tool_rule, other);
            if let Some(other) = rules.iter().find(|other| has_same_port(other) && may_displace(tool_rule, other)) {
                let message =
                    format!("rule {} does not apply to {server}, where MCP tools are limited", other.entry.id);
                warnings.push(tool_rule.diagnostic(message, "allow its other paths by name, if needed".to_owned()));
            }

            if let Some(other) = rules.iter().find(|other| may_lead_around(tool_rule, other)) {
                let message = format!(
                    "rule {} may reach {server} by another name or address, where MCP tools are not checked",
                    other.entry.id
                );
                let remedy = "make the server require a secret that nova injects, or allow only named hosts";
                warnings.push(tool_rule.diagnostic(message, remedy.to_owned()));
            }
        }
    }

    warnings
}

/// Updates `known`, the tool rules that are in force or still reserved.
pub(super) fn step(
    known: &mut Vec<Arc<Grant>>,
    in_force: &[Arc<Grant>],
    proposed: &[Arc<Grant>],
    proposal: &Proposal,
    accepted: &Accepted,
) -> Reservations {
    let active: Vec<_> = tool_rules(in_force).collect();
    let active_ids: HashSet<_> = active.iter().map(|grant| &grant.id).collect();
    let active_sources: HashSet<_> = active.iter().map(|grant| &grant.declaration.source).collect();
    let is_replaced = |grant: &Grant| {
        active_sources.contains(&grant.declaration.source)
            || active.iter().any(|other| reserves_all_of(&other.rule, &grant.rule))
    };

    let waiting = tool_rules(proposed).filter(|grant| !is_replaced(grant)).map(|grant| &grant.rule);
    let pending: Vec<_> = waiting.chain(&proposal.unresolved_tool_rules).collect();
    let mut reservations =
        Reservations { rules: pending.iter().map(|rule| reservation(rule)).collect(), held: Vec::new() };

    known.retain(|grant| !is_replaced(grant));
    known.retain(|grant| {
        if pending.iter().any(|other| reserves_all_of(other, &grant.rule)) {
            return true;
        }

        let is_invalid = !active_ids.contains(&grant.id) && proposal.is_unknown(&grant.id, &grant.declaration);
        let is_uncertain =
            proposal.incomplete.contains(&grant.declaration.file) && reservations.rules.len() < MAX_UNCERTAIN;
        if !is_invalid && !is_uncertain {
            let Some(held) = hold_removal(grant, in_force, accepted) else { return false };
            reservations.held.push(held);
        }

        reservations.rules.push(reservation(&grant.rule));
        true
    });

    known.extend(active.into_iter().cloned());
    reservations
}

/// Returns reservations for the tool rules that a held change keeps off some port. `rules` are those of `in_force`.
pub(super) fn reserve_held_ports(in_force: &[Arc<Grant>], rules: &[Arc<Rule>]) -> Vec<Arc<Rule>> {
    let excluded =
        in_force.iter().zip(rules).filter(|(grant, rule)| grant.is_tool_rule() && !rule.excluded_ports.is_empty());
    excluded.map(|(_, rule)| reservation(rule)).collect()
}

/// Returns the rules of `covering` whose approval extends to the requests of `grant`.
pub(super) fn comparable<'a>(grant: &Grant, covering: &[&'a Grant], related: &[&Grant]) -> Vec<&'a Grant> {
    let mut comparable = covering.to_vec();
    comparable.retain(|other| other.is_tool_rule() == grant.is_tool_rule());

    // A displaced rule allows nothing, so it excuses only a rule that is displaced too.
    let entries = related.iter().filter_map(|other| other.rule.entry.mcp.as_ref());
    let reserved = entries.filter(|entry| !entry.displaces(&grant.rule.entry)).flat_map(|entry| &entry.reserved);
    let combined = McpEntry { reserved: reserved.cloned().collect(), ..McpEntry::default() };
    if !combined.reserved.is_empty() {
        comparable.retain(|other| !combined.displaces(&other.rule.entry));
    }

    comparable
}

/// Returns a risk for each tool and method that `grant` allows and `other` does not.
pub(super) fn messages_beyond(grant: &Grant, other: Option<&Grant>) -> Vec<Risk> {
    let Some(own) = &grant.rule.entry.mcp else { return Vec::new() };
    let known = other.and_then(|other| other.rule.entry.mcp.as_ref());

    let mut risks = Vec::new();
    for tool in own.tools.keys().filter(|tool| known.is_none_or(|known| !known.allows_tool(tool))) {
        risks.push(Risk::new(RiskKind::McpWidened, format!("allows the tool {tool}")));
    }
    for method in own.methods.keys().filter(|method| known.is_none_or(|known| !known.allows_method(method))) {
        risks.push(Risk::new(RiskKind::McpWidened, format!("allows the MCP method {method}")));
    }
    risks
}

/// Returns whether neither is a tool rule, or `own` is one that allows every message of `other`.
pub(super) fn covers_messages(own: &Grant, other: &Grant) -> bool {
    match (&own.rule.entry.mcp, &other.rule.entry.mcp) {
        (Some(own), Some(other)) => {
            other.tools.keys().all(|tool| own.allows_tool(tool))
                && other.methods.keys().all(|method| own.allows_method(method))
        }
        (own, other) => own.is_none() && other.is_none(),
    }
}

fn tool_rules(grants: &[Arc<Grant>]) -> impl Iterator<Item = &Arc<Grant>> {
    grants.iter().filter(|grant| grant.is_tool_rule())
}

/// Returns the held change if ending the reservation of `removed` needs an approval.
fn hold_removal(removed: &Grant, in_force: &[Arc<Grant>], accepted: &Accepted) -> Option<Held> {
    // Several forms of one rule can be reserved.
    let source = &removed.declaration.source;
    let object =
        format!("reservation/{}/{}/{:.16}", removed.rule.tenant, removed.rule.entry.id, sha256(source.as_bytes()));
    if accepted.contains(&object) {
        return None;
    }

    let wider = in_force.iter().find(|other| may_displace(&removed.rule, &other.rule))?;
    let risk = Risk::new(RiskKind::McpWidened, format!("rule {} then allows every tool", wider.rule.entry.id));
    let held = Held::new(&object, Some(source.clone()), "not reserved".to_owned(), [risk]);
    Some(Held { file: Some(wider.declaration.file.clone()), ..held })
}

/// Returns the disabled copy of a tool rule.
pub(super) fn reservation(rule: &Rule) -> Arc<Rule> {
    let mut copy = rule.clone();
    copy.entry.needs = vec![DISABLED.to_owned()];
    copy.entry.credential.clear();
    copy.additional_credentials.clear();
    copy.excluded_ports.clear();
    Arc::new(copy)
}

/// Returns whether `own` displaces every rule that `other` does.
fn reserves_all_of(own: &Rule, other: &Rule) -> bool {
    let Some((own_entry, other_entry)) = own.entry.mcp.as_ref().zip(other.entry.mcp.as_ref()) else { return false };
    scope::covers(own, other) && own_entry.reserved.is_superset(&other_entry.reserved)
}

fn server_name(server: &Destination) -> String {
    match server {
        Destination::External { host: HostPattern::Exact(host), port, .. } => format!("{host}:{port}"),
        Destination::Workload { workload, port } => format!("port {} of {workload}", port.as_str()),
        Destination::Cidr { cidr, port, .. } => format!("port {port} of {cidr}"),
        _ => "the selected servers".to_owned(),
    }
}

/// Returns whether `tool_rule` has an `mcp` block that keeps `other` from applying to its server.
pub fn may_displace(tool_rule: &Rule, other: &Rule) -> bool {
    scope::callers_overlap(tool_rule, other)
        && may_be_same_server(&tool_rule.to, &other.to)
        && tool_rule.entry.mcp.as_ref().is_some_and(|entry| entry.displaces(&other.entry))
}

fn may_be_same_server(server: &Destination, other: &Destination) -> bool {
    match (server, other) {
        (Destination::External { host, port, .. }, Destination::External { host: pattern, port: other, .. }) => {
            let is_same_site = port == other || (WEB_PORTS.contains(port) && WEB_PORTS.contains(other));
            is_same_site && (pattern.is_any() || scope::host_covers(pattern, host))
        }
        (Destination::Cidr { port, .. }, Destination::External { host, port: other, .. }) => {
            host.is_any() && port == other
        }
        // One port can have several names, such as its number on Kubernetes.
        (Destination::Workload { workload, .. }, Destination::Workload { workload: other, .. }) => workload == other,
        _ => {
            let are_workloads = server.workload_port().is_some() && other.workload_port().is_some();
            are_workloads || scope::destinations_overlap(server, other)
        }
    }
}

/// Returns whether `other` lets the caller of a tool rule for a host choose a name or an address on the same port.
fn may_lead_around(tool_rule: &Rule, other: &Rule) -> bool {
    let (Destination::External { port, .. } | Destination::Cidr { port, .. }) = &tool_rule.to else { return false };
    let is_open = match &other.to {
        Destination::External { host: HostPattern::Suffix(_), port: own, .. } | Destination::Cidr { port: own, .. } => {
            own == port
        }
        _ => false,
    };

    is_open
        && scope::callers_overlap(tool_rule, other)
        && tool_rule.entry.mcp.as_ref().is_some_and(|entry| entry.displaces(&other.entry))
}
