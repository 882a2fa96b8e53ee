//! The reference evaluator: computes decisions directly from the typed data, without an engine.
//!
//! `explain` prints its steps, the compiler uses it for the expected results of a bundle's self-test, and a property
//! test compares it with the engine. It sees no Rego, so only an [`Evaluator`](crate::Evaluator) can tell what a node
//! decides under a bundle.

use std::borrow::Cow;
use std::net::IpAddr;

use nova_audit::{Direction, Phase};
use nova_model::host::{Host, HostKind};

use crate::condition::{self, ConditionScope, RuleEntry, all_hold};
use crate::data::{AUDIT_RULE, CalleePort, Egress, ExternalPeers, IngressPort, NodeData, caller_prefix};
use crate::decision::{Decision, DecisionReason};
use crate::input::{Input, McpMessage, is_local_ca};
use crate::path::Ambiguity;

/// Returns the rules that decide for the input's source and destination pair, in rank order.
pub fn candidates<'d>(data: &'d NodeData, input: &Input) -> Vec<&'d RuleEntry> {
    let mut rules: Vec<&RuleEntry> = match input.direction() {
        Direction::Egress => {
            let tables = data.egress_tables(input.subject()).filter_map(|table| egress_rules(table, input));
            tables.flatten().chain(callee_group_rules(data, input)).chain(any_host_rules(data, input)).collect()
        }
        Direction::Ingress => port_tables(data, input).flat_map(|port| ingress_rules(data, port, input)).collect(),
    };

    rules.retain(|rule| all_hold(ConditionScope::Pair, rule, input));
    rules.sort_by_key(|rule| rule.rank);
    rules.dedup_by_key(|rule| rule.rank);
    rules
}

/// Decides `input`.
pub fn decide(data: &NodeData, input: &Input) -> Decision {
    if data.exceeded_ceiling(input).is_some() {
        return Decision::deny(DecisionReason::Ceiling);
    }

    let input = &*under_site_modules(data, input);
    let candidates = candidates(data, input);
    let decision = decide_by_rules(&candidates, input);
    if decision.allow || decision.reason == DecisionReason::NeedsMcpMessage {
        return decision;
    }

    decide_in_audit_mode(data, &candidates, input).unwrap_or(decision)
}

/// Returns whether the rules allow `input` without the help of their tenant's audit mode.
pub(crate) fn is_allowed_by_rules(data: &NodeData, input: &Input) -> bool {
    decide_by_rules(&candidates(data, input), &under_site_modules(data, input)).allow
}

/// Returns `input` for the conditions. A site module may read any path or method, so it makes all rules strict.
pub(crate) fn under_site_modules<'i>(data: &NodeData, input: &'i Input) -> Cow<'i, Input> {
    if data.site_module_count.is_some() { Cow::Owned(input.to_strict()) } else { Cow::Borrowed(input) }
}

/// Returns the rule that `decision` names for `input`, if it is one of the candidates.
pub fn deciding_rule<'d>(data: &'d NodeData, input: &Input, decision: &Decision) -> Option<&'d RuleEntry> {
    candidates(data, input).into_iter().find(|rule| *rule.id == *decision.rule_id)
}

/// Returns the decision for a call that the rules deny, if its tenant's audit mode allows it.
fn decide_in_audit_mode(data: &NodeData, candidates: &[&RuleEntry], input: &Input) -> Option<Decision> {
    if !data.is_in_audit_mode(input.subject()) {
        return None;
    }
    if has_literal_path(input) && !candidates.iter().any(|rule| rule.forwards_verbatim(input)) {
        return None;
    }
    if input.upgrade().is_some() || condition_denial(candidates, input).is_some() {
        return None;
    }

    let is_open = data.is_open_in_audit_mode(input);
    let is_short_name = matches!(input.host().map(Host::kind), Some(HostKind::Workload { tenant: None, .. }));

    // A request connects in the same way as those that its pair's rules allow.
    match candidates.first() {
        Some(rule) if input.phase() == Phase::Request && (is_open || is_short_name) => Some(would_deny(&rule.id)),
        _ => is_open.then(|| would_deny(AUDIT_RULE)),
    }
}

pub(crate) fn has_literal_path(input: &Input) -> bool {
    Ambiguity::all_in(input.path().unwrap_or_default()).any(|ambiguity| ambiguity == Ambiguity::Literal)
}

/// Returns the caller's rules for any public host, if the destination is one.
fn any_host_rules<'d>(data: &'d NodeData, input: &Input) -> Vec<&'d RuleEntry> {
    if input.host().map(Host::kind) != Some(HostKind::Public) {
        return Vec::new();
    }

    let mut found = Vec::new();
    for (table, is_udp) in data.egress_tables(input.subject()).flat_map(Egress::tables) {
        for (port, rules) in &table.public {
            if input.is_lookup() || (is_udp == input.is_udp() && Some(*port) == input.dest_port()) {
                found.extend(rules);
            }
        }
    }

    found
}

fn decide_by_rules(candidates: &[&RuleEntry], input: &Input) -> Decision {
    let mut rules = candidates.iter();
    match input.phase() {
        _ if candidates.is_empty() => Decision::deny(DecisionReason::NoGrant),
        Phase::Connect => Decision { allow: true, ..Decision::deny(DecisionReason::Connect) },
        Phase::Opaque => match rules.find(|rule| rule.l4 && rule.filters_accept(input)) {
            Some(rule) => allow_by(rule),
            None => Decision::deny(DecisionReason::NeedsOpaqueGrant),
        },
        Phase::Request => {
            rules.find_map(|rule| decide_match(rule, input)).unwrap_or_else(|| decide_mismatch(candidates, input))
        }
    }
}

/// Returns the decision of `rule` for a request, or `None` if it leaves the request to other rules.
fn decide_match(rule: &RuleEntry, input: &Input) -> Option<Decision> {
    if rule.mcp.is_none() || input.mcp_method().is_some() {
        return all_hold(ConditionScope::Request, rule, input).then(|| allow_by(rule));
    }

    // Every tool rule allows this message.
    let with_message = input.clone().with_mcp(&McpMessage::new(McpMessage::EMPTY));
    all_hold(ConditionScope::Request, rule, &with_message).then(|| Decision::deny(DecisionReason::NeedsMcpMessage))
}

/// Returns a condition-specific reason if none of `rules` accepts the input.
fn condition_denial(rules: &[&RuleEntry], input: &Input) -> Option<DecisionReason> {
    condition::ALL.iter().find_map(|condition| condition.denial_reason(rules, input))
}

/// Looks up the egress rules for the input's destination.
fn egress_rules<'d>(egress: &'d Egress, input: &Input) -> Option<Vec<&'d RuleEntry>> {
    let host = input.dest_host()?;
    let address: Option<IpAddr> = host.parse().ok();
    if input.icmp().is_some() {
        let address = address?;
        let ranges = egress.icmp.iter().filter(|entry| entry.cidr.contains(&address));
        return Some(ranges.flat_map(|entry| &entry.rules).collect());
    }

    if input.is_lookup() {
        return Some(egress.tables().flat_map(|(table, _)| rules_naming(table, host)).collect());
    }

    let egress = if input.is_udp() { egress.udp.as_deref()? } else { egress };
    let port = input.dest_port()?;
    let mut rules: Vec<&RuleEntry> = egress.exact.get(&format!("{host}:{port}")).into_iter().flatten().collect();
    let suffixes = egress.suffix.iter().filter(|entry| entry.port == port && host.ends_with(&entry.suffix));
    rules.extend(suffixes.flat_map(|entry| &entry.rules));

    if let Some(address) = address {
        let ranges = egress.cidr.iter().filter(|entry| entry.port == port && entry.cidr.contains(&address));
        rules.extend(ranges.flat_map(|entry| &entry.rules));
    }

    Some(rules)
}

/// Looks up the egress rules for the groups of the input's destination.
fn callee_group_rules<'d>(data: &'d NodeData, input: &Input) -> impl Iterator<Item = &'d RuleEntry> {
    callee_ports(data, input).flat_map(|port| data.port_rules(input.subject(), port))
}

/// Returns the selected ports of the input's destination. A DNS lookup refers to all of them.
pub(crate) fn callee_ports<'d>(data: &'d NodeData, input: &Input) -> impl Iterator<Item = &'d CalleePort> {
    let found = match input.dest_host() {
        Some(host) if !input.is_udp() => data.callee_ports(input.subject(), host),
        _ => None,
    };
    let ports = found.into_iter().flat_map(|(_, ports)| ports);
    ports.filter(|port| input.is_lookup() || Some(port.port) == input.dest_port())
}

/// Returns the rules in `table` for `host` on any port.
fn rules_naming<'d>(table: &'d Egress, host: &str) -> impl Iterator<Item = &'d RuleEntry> {
    let prefix = format!("{host}:");
    let exact = table.exact.iter().filter(move |(key, _)| key.starts_with(&prefix)).flat_map(|(_, rules)| rules);
    exact.chain(table.suffix.iter().filter(move |entry| host.ends_with(&entry.suffix)).flat_map(|entry| &entry.rules))
}

/// Returns whether the decision for an ingress input can depend on the caller's address.
pub(crate) fn depends_on_source_ip(data: &NodeData, input: &Input) -> bool {
    let has_condition = |port| ingress_rules(data, port, input).iter().any(|rule| rule.src.is_some());
    port_tables(data, input).any(|port| !port.cidr.is_empty() || !port.pods.is_empty() || has_condition(port))
}

/// Returns the ingress tables of the input's port.
pub fn port_tables<'d>(data: &'d NodeData, input: &Input) -> impl Iterator<Item = &'d IngressPort> {
    data.port_tables(input.subject(), input.port().unwrap_or_default())
}

fn ingress_rules<'d>(data: &'d NodeData, port: &'d IngressPort, input: &Input) -> Vec<&'d RuleEntry> {
    let mut rules: Vec<&RuleEntry> = Vec::new();
    if let (Some(peer), Some(ca)) = (input.peer(), input.peer_ca())
        && is_local_ca(ca)
    {
        rules.extend(port.peer.get(peer).into_iter().flatten());
        let groups = data.caller_groups(input.subject(), peer).iter();
        rules.extend(groups.filter_map(|group| port.groups.get(group)).flatten());
        rules.extend(caller_prefix(peer).and_then(|prefix| port.tenants.get(prefix)).into_iter().flatten());
    }

    if let Some(external) = input.peer_ca().and_then(|ca| port.external.get(ca)) {
        add_external_rules(external, input, &mut rules);
    }
    if !is_anonymous(input) {
        return rules;
    }

    if let Some(address) = input.src_ip().and_then(|text| text.parse::<IpAddr>().ok()) {
        let ranges = port.cidr.iter().filter(|entry| entry.cidr.contains(&address));
        rules.extend(ranges.flat_map(|entry| &entry.rules));
    }

    if let Some(pod) = input.peer_pod() {
        rules.extend(port.pods.iter().filter(|entry| entry.selector.selects(pod)).flat_map(|entry| &entry.rules));
    }

    match (input.phase(), input.token()) {
        (Phase::Connect, _) => rules.extend(port.jwt.values().flatten()),
        (Phase::Request, Some(token)) => rules.extend(port.jwt.get(&*token.issuer).into_iter().flatten()),
        _ => {}
    }

    rules
}

/// Returns whether the client has no certificate, which rules for addresses, ordinary pods and tokens require. A
/// workload gains none of those by calling from a matching address.
pub(crate) fn is_anonymous(input: &Input) -> bool {
    input.peer_ca().is_none_or(is_local_ca) && input.peer().is_none_or(str::is_empty)
}

/// Appends the rules of an external CA that match any of the peer's names.
fn add_external_rules<'d>(peers: &'d ExternalPeers, input: &Input, rules: &mut Vec<&'d RuleEntry>) {
    if let Some(peer) = input.peer() {
        rules.extend(peers.exact.get(peer).into_iter().flatten());
        let prefixes = peers.prefix.iter().filter(|entry| peer.starts_with(&entry.prefix));
        rules.extend(prefixes.flat_map(|entry| &entry.rules));
    }

    for name in input.peer_dns() {
        rules.extend(peers.dns.get(&**name).into_iter().flatten());
        let suffixes = peers.dns_suffix.iter().filter(|entry| name.ends_with(&entry.suffix));
        rules.extend(suffixes.flat_map(|entry| &entry.rules));
    }

    if let Some(name) = input.peer_cn() {
        rules.extend(peers.cn.get(name).into_iter().flatten());
    }
}

/// Overrides an engine's decision with any condition-specific denial.
///
/// A bundle's Rego may predate a condition and ignore it. Its rules were never meant to allow such inputs, and none of
/// them opts in. With `is_strict`, no rule is exempt for restricting no path or method.
pub(crate) fn enforce_condition_denials(
    decision: Decision,
    data: &NodeData,
    input: &Input,
    is_strict: bool,
) -> Decision {
    use DecisionReason as Reason;

    let is_audited = decision.would_deny && data.is_in_audit_mode(input.subject());
    if decision.reason == Reason::Ceiling {
        return decision;
    }

    // Rego that predates UDP would apply the TCP rules.
    if input.is_udp() && !is_audited && data.egress_tables(input.subject()).all(|egress| egress.udp.is_none()) {
        return Decision::deny(Reason::NoGrant);
    }

    // If an empty rule set raises no denial, the input needs no opt-in.
    if matches!(decision.reason, Reason::NoGrant | Reason::EngineError) || condition_denial(&[], input).is_none() {
        return decision;
    }

    let is_deciding_rule = |rule: &&RuleEntry| decision.reason != Reason::Rule || *rule.id == *decision.rule_id;
    let mut rules = candidates(data, input);
    rules.retain(is_deciding_rule);

    let input = if is_strict { Cow::Owned(input.to_strict()) } else { under_site_modules(data, input) };
    condition_denial(&rules, &input).map_or(decision, Decision::deny)
}

fn allow_by(rule: &RuleEntry) -> Decision {
    Decision {
        allow: true,
        would_deny: false,
        rule_id: rule.id.as_str().into(),
        credential: rule.credential.as_str().into(),
        reason: DecisionReason::Rule,
        site_message: None,
    }
}

/// Decides a request that no rule matched.
///
/// A rule in audit mode allows it, unless it is an upgrade to an opaque stream. The filters and the path options of
/// that rule still apply.
fn decide_mismatch(candidates: &[&RuleEntry], input: &Input) -> Decision {
    if let Some(reason) = condition_denial(candidates, input) {
        return Decision::deny(reason);
    }

    let mut auditing = candidates.iter().filter(|rule| rule.audits() && input.upgrade().is_none());
    if let Some(rule) = auditing.find(|rule| rule.filters_accept(input) && condition_denial(&[rule], input).is_none()) {
        return would_deny(&rule.id);
    }

    let refused = input.carries().find(|content| candidates.iter().any(|rule| rule.refuses(*content)));
    Decision::deny(match refused {
        Some(content) => content.into(),
        None if input.mcp_method().is_some() => DecisionReason::McpMismatch,
        None => DecisionReason::L7Mismatch,
    })
}

fn would_deny(rule_id: &str) -> Decision {
    Decision { allow: true, would_deny: true, rule_id: rule_id.into(), ..Decision::deny(DecisionReason::WouldDeny) }
}
