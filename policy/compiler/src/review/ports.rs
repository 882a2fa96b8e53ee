//! Reviews changes to the mode and protocol of workload ports, which change what the rules for a port allow.
//!
//! A port is accepted as it first appears. It is remembered while its workload is absent, so scaling to zero hides no
//! change.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use nova_model::{Mode, Protocol, Workload};
use nova_proto::ids::PortName;

use super::grant::{Grant, rules_of};
use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind, join};
use super::scope;
use crate::rules::{CallerKind, Destination, PeerTenant, Rule, caller_kind, incompatibility};

/// Maximum number of remembered ports of absent workloads. Beyond it, only those that a rule names are kept. A selector
/// also admits any new workload, so forgetting the others allows nothing more.
pub(super) const MAX_ABSENT_PORTS: usize = 20_000;

/// The modes and protocols of one port, of which there are several while replicas differ.
pub(super) type PortKinds = BTreeSet<(Mode, Protocol)>;

/// The approved kinds of the ports that rules may apply to, by `TENANT/WORKLOAD/PORT`.
pub(super) type ApprovedPorts = BTreeMap<String, PortKinds>;

/// The indexes of rules by tenant, port name and the workload that they name, if any.
type RulesByPort<'a> = HashMap<(&'a str, &'a str, Option<&'a str>), Vec<usize>>;

/// The tenants and port names for which one gate has nothing left to review in one workload table.
#[derive(Default)]
pub(crate) struct SettledPorts(Option<Vec<(String, String)>>);

/// A port in the workload table.
struct TablePort<'a> {
    name: &'a PortName,
    kinds: PortKinds,
    replicas: Vec<&'a Workload>,
}

/// The grants that a change to one port widens, and the resulting risks.
#[derive(Default)]
struct Widening<'a> {
    grants: Vec<&'a Grant>,
    risks: BTreeSet<Risk>,
}

/// Updates `approved` and returns the held changes. `rules` are the rules of `in_force`, and each one that a held
/// change would widen is kept off that port.
pub(super) fn step(
    approved: &mut ApprovedPorts,
    in_force: &[Arc<Grant>],
    rules: &mut [Arc<Rule>],
    workloads: &[&Workload],
    accepted: &Accepted,
    settled: &mut SettledPorts,
) -> Vec<Held> {
    let targeted = targeted_ports(rules_of(in_force));
    let names: Vec<_> = targeted.iter().map(|&(tenant, port)| (tenant.to_owned(), port.to_owned())).collect();
    if settled.0.as_ref() == Some(&names) {
        return Vec::new();
    }

    let by_port = LazyCell::new(|| index_rules(in_force));
    let ports = table_ports(workloads, &targeted);
    let mut held = Vec::new();

    for (key, port) in &ports {
        let before = approved.entry(key.clone()).or_insert_with(|| port.kinds.clone());
        if *before == port.kinds {
            continue;
        }

        let object = format!("port/{key}");
        let selecting = selecting_rules(port, &by_port, in_force);
        let widening = find_widening(&selecting, in_force, before, &port.kinds);
        if widening.grants.is_empty() || accepted.contains(&object) {
            before.clone_from(&port.kinds);
            continue;
        }

        for index in selecting {
            if widening.grants.iter().any(|widened| widened.id == in_force[index].id) {
                let rule = Arc::make_mut(&mut rules[index]);
                rule.excluded_ports.insert((port.replicas[0].key(), port.name.clone()));
            }
        }

        // Only the new kinds are described, so that an approval stays valid as a rollout replaces the old replicas.
        let old_kinds = describe(before.iter());
        let new_kinds = describe(port.kinds.difference(before));
        held.push(Held::new(&object, Some(old_kinds), new_kinds, widening.risks));
    }

    let absent_ports = approved.len() - ports.len();
    let is_over_limit = absent_ports > MAX_ABSENT_PORTS;
    approved.retain(|key, _| is_targeted(key, &targeted));
    if is_over_limit {
        approved.retain(|key, _| ports.contains_key(key) || is_named_by_rule(key, &by_port));
    }

    let is_settled = held.is_empty() && !is_over_limit;
    settled.0 = if is_settled { Some(names) } else { None };
    held
}

/// Finds the grants at the indexes `selecting` that allow more once their port changes from `before` to `after`.
fn find_widening<'a>(
    selecting: &[usize],
    in_force: &'a [Arc<Grant>],
    before: &PortKinds,
    after: &PortKinds,
) -> Widening<'a> {
    let mut widening = Widening::default();
    for &index in selecting {
        let grant = &in_force[index];
        if let Some(risk) = risk(&grant.rule, before, after) {
            widening.grants.push(grant);
            widening.risks.insert(risk);
        }
    }

    widening
}

/// Returns whether a rule admits calls to ports with the tenant and the name in `key`.
fn is_targeted(key: &str, targeted: &BTreeSet<(&str, &str)>) -> bool {
    let Some([tenant, _workload, port]) = split_key(key) else { return false };
    targeted.contains(&(tenant, port))
}

/// Returns whether a rule names both the workload and the port in `key`.
fn is_named_by_rule(key: &str, by_port: &RulesByPort<'_>) -> bool {
    let Some([tenant, workload, port]) = split_key(key) else { return false };
    by_port.contains_key(&(tenant, port, Some(workload)))
}

/// Splits a key of [`ApprovedPorts`].
fn split_key(key: &str) -> Option<[&str; 3]> {
    let parts: Vec<&str> = key.split('/').collect();
    parts.try_into().ok()
}

/// Returns the tenant and the name of each port that `rules` admit calls to.
fn targeted_ports<'a>(rules: impl Iterator<Item = &'a Arc<Rule>>) -> BTreeSet<(&'a str, &'a str)> {
    let mut ports: Vec<_> = rules.filter_map(|rule| target(rule)).map(|(tenant, port, _)| (tenant, port)).collect();
    ports.dedup();
    ports.into_iter().collect()
}

fn index_rules(in_force: &[Arc<Grant>]) -> RulesByPort<'_> {
    let mut by_port = RulesByPort::new();
    for (index, rule) in rules_of(in_force).enumerate() {
        if let Some(target) = target(rule) {
            by_port.entry(target).or_default().push(index);
        }
    }

    by_port
}

/// Returns the key of `rule` in [`RulesByPort`].
fn target(rule: &Rule) -> Option<(&str, &str, Option<&str>)> {
    let (port, workload) = match &rule.to {
        // Only the callee's own rules admit calls to a port.
        _ if matches!(rule.peer_tenant, Some(PeerTenant::Callee(_))) => return None,
        Destination::Workload { workload, port } => (port, Some(workload.as_str())),
        Destination::Labels { port, .. } => (port, None),
        Destination::External { .. } | Destination::Cidr { .. } | Destination::Icmp { .. } => return None,
    };
    // A rule for any port admits new ports of any kind, so no change widens it.
    Some((rule.tenant.as_str(), port.name()?.as_str(), workload))
}

fn table_ports<'a>(workloads: &[&'a Workload], targeted: &BTreeSet<(&str, &str)>) -> BTreeMap<String, TablePort<'a>> {
    let mut replicas: HashMap<_, Vec<&Workload>> = HashMap::new();
    for workload in workloads {
        replicas.entry((workload.tenant.as_str(), workload.id.as_str())).or_default().push(workload);
    }

    let mut ports = BTreeMap::new();
    for ((tenant, id), replicas) in replicas {
        let all = replicas.iter().flat_map(|workload| &workload.ports);
        for port in all.filter(|port| targeted.contains(&(tenant, port.name.as_str()))) {
            let new = || TablePort { name: &port.name, kinds: PortKinds::new(), replicas: replicas.clone() };
            let entry = ports.entry(format!("{tenant}/{id}/{}", port.name)).or_insert_with(new);
            entry.kinds.insert((port.mode, port.protocol));
        }
    }

    ports
}

fn selecting_rules(port: &TablePort<'_>, by_port: &RulesByPort<'_>, in_force: &[Arc<Grant>]) -> Vec<usize> {
    let Workload { tenant, id, .. } = port.replicas[0];
    let keys = [Some(id.as_str()), None].map(|workload| (tenant.as_str(), port.name.as_str(), workload));
    let selects = |index: &usize| match &in_force[*index].rule.to {
        Destination::Labels { labels, .. } => port.replicas.iter().any(|own| scope::selects(labels, &own.labels)),
        _ => true,
    };
    keys.iter().filter_map(|key| by_port.get(key)).flatten().copied().filter(selects).collect()
}

/// Returns the first way in which `rule` allows more on a port of the kinds `after` than it did `before`.
fn risk(rule: &Rule, before: &PortKinds, after: &PortKinds) -> Option<Risk> {
    let before = applicable_kinds(rule, before);
    let was_opaque = before.iter().any(|(_, protocol)| *protocol == Protocol::Tcp);
    let was_plaintext = before.iter().any(|(mode, _)| allows_plaintext(rule, *mode));

    for (mode, protocol) in applicable_kinds(rule, after) {
        let effect = if before.is_empty() {
            "starts to apply"
        } else if protocol == Protocol::Tcp && !was_opaque {
            "allows opaque bytes"
        } else if allows_plaintext(rule, mode) && !was_plaintext {
            "allows plaintext"
        } else {
            continue;
        };
        return Some(Risk::new(RiskKind::PortChanged, format!("rule {} {effect}", rule.entry.id)));
    }

    None
}

fn applicable_kinds(rule: &Rule, kinds: &PortKinds) -> PortKinds {
    kinds.iter().copied().filter(|(mode, protocol)| incompatibility(rule, *mode, *protocol).is_none()).collect()
}

fn allows_plaintext(rule: &Rule, mode: Mode) -> bool {
    caller_kind(rule) == CallerKind::Cidr && mode != Mode::Tls
}

fn describe<'a>(kinds: impl Iterator<Item = &'a (Mode, Protocol)>) -> String {
    join(kinds.map(|(mode, protocol)| format!("mode {} with protocol {}", mode.as_str(), protocol.as_str())))
}
