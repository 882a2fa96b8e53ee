//! The same decision without an engine, from the typed data. `explain` prints its steps, the compiler computes the
//! expectations of a bundle's self-test with it, and a property test holds it against the engine.

use std::net::IpAddr;

use crate::condition::{self, About, RuleEntry, hold};
use crate::data::{ExternalPeers, NodeData};
use crate::decision::{Decision, DecisionReason};
use crate::input::{Direction, Input, Phase, is_own_ca};

/// The rules of the input's pair, lowest rank first.
pub fn candidates<'d>(data: &'d NodeData, input: &Input) -> Vec<&'d RuleEntry> {
    let listed = match input.direction() {
        Direction::Egress => egress(data, input),
        Direction::Ingress => ingress(data, input),
    };
    let mut rules = listed.unwrap_or_default();
    rules.retain(|rule| hold(About::Pair, rule, input));
    rules.sort_by_key(|rule| rule.rank);
    rules.dedup_by_key(|rule| rule.rank);
    rules
}

/// What the candidates say about the request.
pub fn verdict(candidates: &[&RuleEntry], input: &Input) -> Decision {
    let mut usable = candidates.iter().filter(|rule| hold(About::Supervisor, rule, input));
    match input.phase() {
        Phase::Connect if usable.next().is_some() => {
            Decision { allow: true, ..Decision::deny(DecisionReason::Connect) }
        }
        Phase::Connect => Decision::deny(DecisionReason::NoGrant),
        _ if candidates.is_empty() => Decision::deny(DecisionReason::NoGrant),
        Phase::Opaque => match usable.find(|rule| rule.l4) {
            Some(rule) => granted(rule),
            None => Decision::deny(DecisionReason::NeedsOpaqueGrant),
        },
        Phase::Request => match usable.find(|rule| hold(About::Request, rule, input)) {
            Some(rule) => granted(rule),
            None => refusal(candidates, input).map_or_else(|| missed(candidates, input), Decision::deny),
        },
    }
}

/// The reason that a condition has of its own for denying the input to all of these rules.
fn refusal(rules: &[&RuleEntry], input: &Input) -> Option<DecisionReason> {
    condition::ALL.iter().find_map(|condition| condition.refusal(rules, input))
}

/// The rules in the lists that the input leads to.
fn egress<'d>(data: &'d NodeData, input: &Input) -> Option<Vec<&'d RuleEntry>> {
    let egress = data.egress.get(input.workload())?;
    let host = input.dest_host()?;
    let address: Option<IpAddr> = host.parse().ok();
    if input.icmp().is_some() {
        let address = address?;
        let ranges = egress.icmp.iter().filter(|entry| entry.cidr.contains(&address));
        return Some(ranges.flat_map(|entry| &entry.rules).collect());
    }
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

/// Whether the answer to an input of ingress is another one for callers from elsewhere.
pub(crate) fn looks_at_source(data: &NodeData, input: &Input) -> bool {
    let port = || data.ingress.get(input.workload())?.get(input.port()?);
    let has_ranges = port().is_some_and(|port| !port.cidr.is_empty());
    has_ranges || ingress(data, input).is_some_and(|rules| rules.iter().any(|rule| rule.src.is_some()))
}

fn ingress<'d>(data: &'d NodeData, input: &Input) -> Option<Vec<&'d RuleEntry>> {
    let port = data.ingress.get(input.workload())?.get(input.port()?)?;
    let mut rules: Vec<&RuleEntry> = Vec::new();
    if let (Some(peer), Some(ca)) = (input.peer(), input.peer_ca())
        && is_own_ca(ca)
    {
        rules.extend(port.peer.get(peer).into_iter().flatten());
    }
    if let Some(external) = input.peer_ca().and_then(|ca| port.external.get(ca)) {
        named(external, input, &mut rules);
    }
    if let Some(address) = input.src_ip().and_then(|text| text.parse::<IpAddr>().ok()) {
        let ranges = port.cidr.iter().filter(|entry| entry.cidr.contains(&address));
        rules.extend(ranges.flat_map(|entry| &entry.rules));
    }
    match (input.phase(), input.token()) {
        (Phase::Connect, _) => rules.extend(port.jwt.values().flatten()),
        (Phase::Request, Some(token)) => rules.extend(port.jwt.get(&*token.issuer).into_iter().flatten()),
        _ => {}
    }
    Some(rules)
}

/// The rules of an external CA for the names of this peer.
fn named<'d>(peers: &'d ExternalPeers, input: &Input, rules: &mut Vec<&'d RuleEntry>) {
    if let Some(peer) = input.peer() {
        rules.extend(peers.exact.get(peer).into_iter().flatten());
        let prefixes = peers.prefix.iter().filter(|entry| peer.starts_with(&entry.prefix));
        rules.extend(prefixes.flat_map(|entry| &entry.rules));
    }
    for name in input.peer_dns() {
        rules.extend(peers.dns.get(&**name).into_iter().flatten());
        let families = peers.dns_suffix.iter().filter(|entry| name.ends_with(&entry.suffix));
        rules.extend(families.flat_map(|entry| &entry.rules));
    }
    if let Some(name) = input.peer_cn() {
        rules.extend(peers.cn.get(name).into_iter().flatten());
    }
}

/// What an engine's answer comes to where a condition has a reason of its own to deny. The Rego of a bundle may be older than that
/// condition and know nothing of it; its rules never meant such inputs, and none of them says that it accepts one.
pub(crate) fn held_to_refusals(decision: Decision, data: &NodeData, input: &Input) -> Decision {
    use DecisionReason as Reason;
    // What no rule at all accepts is what some rule would have to accept.
    if matches!(decision.reason, Reason::NoGrant | Reason::EngineError) || refusal(&[], input).is_none() {
        return decision;
    }
    let is_meant = |rule: &&RuleEntry| decision.reason != Reason::Rule || *rule.id == *decision.rule_id;
    let mut rules = candidates(data, input);
    rules.retain(is_meant);
    refusal(&rules, input).map_or(decision, Decision::deny)
}

fn granted(rule: &RuleEntry) -> Decision {
    Decision {
        allow: true,
        would_deny: false,
        rule_id: rule.id.as_str().into(),
        credential: rule.credential.as_str().into(),
        reason: DecisionReason::Rule,
    }
}

/// No rule matched: let it through only when the whole pair is in audit mode and could grant, no credential is at stake,
/// and the request does not turn into uninspected bytes.
fn missed(candidates: &[&RuleEntry], input: &Input) -> Decision {
    let harmless = |rule: &&RuleEntry| rule.audit && rule.credential.is_empty() && hold(About::Supervisor, rule, input);
    let audit = input.upgrade().is_none() && candidates.iter().all(harmless);
    match candidates.first().filter(|_| audit) {
        Some(rule) => Decision {
            allow: true,
            would_deny: true,
            rule_id: rule.id.as_str().into(),
            credential: "".into(),
            reason: DecisionReason::WouldDeny,
        },
        None => Decision::deny(DecisionReason::L7Mismatch),
    }
}
