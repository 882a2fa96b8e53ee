//! Replaces each rule for any port with a copy for each port name that its callees declare.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use nova_proto::ids::PortName;

use super::fleet::Fleet;
use crate::rules::{Destination, PortPattern, Rule, incompatibility};

/// Maximum number of copies for one tenant. Its further rules stay as they are, and grant nothing.
pub(super) const MAX_COPIES: usize = 10_000;

pub(super) fn expand<'a>(rules: &'a [Arc<Rule>], fleet: &Fleet) -> Cow<'a, [Arc<Rule>]> {
    if !rules.iter().any(|rule| has_any_port(rule)) {
        return Cow::Borrowed(rules);
    }

    let mut expanded = Vec::with_capacity(rules.len());
    let mut copies = HashMap::new();
    for rule in rules {
        let count: &mut usize = copies.entry(&rule.tenant).or_default();
        let names = if has_any_port(rule) && *count <= MAX_COPIES { port_names(rule, fleet) } else { BTreeSet::new() };
        *count += names.len();

        if names.is_empty() || *count > MAX_COPIES {
            expanded.push(Arc::clone(rule));
        } else {
            expanded.extend(names.into_iter().map(|name| with_port(rule, name)));
        }
    }

    Cow::Owned(expanded)
}

fn has_any_port(rule: &Rule) -> bool {
    rule.to.workload_port() == Some(&PortPattern::Any)
}

/// Returns the names of the callees' ports that suit the rule.
fn port_names<'a>(rule: &Rule, fleet: &'a Fleet) -> BTreeSet<&'a PortName> {
    let tenant = rule.callee_tenant().as_str();
    let callees = match &rule.to {
        Destination::Workload { workload, .. } => Vec::from_iter(fleet.find(tenant, workload.as_str())),
        Destination::Labels { labels, .. } => fleet.select(tenant, labels),
        Destination::External { .. } | Destination::Cidr { .. } | Destination::Icmp { .. } => Vec::new(),
    };

    let ports = callees.into_iter().flat_map(|index| fleet.replicas(index)).flat_map(|replica| &replica.ports);
    ports.filter(|port| incompatibility(rule, port.mode, port.protocol).is_none()).map(|port| &port.name).collect()
}

fn with_port(rule: &Rule, name: &PortName) -> Arc<Rule> {
    let mut copy = rule.clone();
    if let Destination::Workload { port, .. } | Destination::Labels { port, .. } = &mut copy.to {
        *port = PortPattern::IfDeclared(name.clone());
    }
    Arc::new(copy)
}
