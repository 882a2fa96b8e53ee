//! Writes the current numbers of named ports into proposed rules.
//!
//! An approver then signs the numbers with the rule, and a name that gains a number is an ordinary change to the rule:
//! it is held, and the rule stays in force for the approved numbers.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use nova_model::{Table, Workload};
use nova_proto::ids::PortName;
use serde_json::{Value, json};

use super::grant::Grant;
use super::scope::{self, PairKey};
use crate::rules::{Destination, MAX_PORT_NUMBERS, PortPattern, Proposal, Rule};

/// The replicas that have each port name, with the port's number.
type PortsByName<'a> = HashMap<&'a str, Vec<(&'a Workload, u16)>>;

/// Implements [`Gate::pin_port_numbers`](super::Gate::pin_port_numbers).
pub(super) fn pin(
    proposal: &mut Proposal,
    in_force: &[Arc<Grant>],
    table: &Table,
    has_fixed_number: fn(&PortName) -> bool,
) {
    let approved = approved_numbers(in_force);
    let ports = index_ports(table);

    for rule in &mut proposal.rules.rules {
        let Some(port) = rule.to.workload_port().and_then(PortPattern::name) else { continue };
        if rule.port_numbers.is_some() || *rule.callee_tenant() != rule.tenant || has_fixed_number(port) {
            continue;
        }

        // Approved numbers stay, so that neither scaling to zero nor a rollback needs another approval.
        let mut numbers = approved.get(&PairKey::new(rule)).cloned().unwrap_or_default();
        for (workload, number) in ports.get(port.as_str()).into_iter().flatten() {
            if numbers.len() < MAX_PORT_NUMBERS && is_callee(rule, workload) {
                numbers.insert(*number);
            }
        }

        if let Some(declaration) = proposal.objects.get_mut(&rule.object_id())
            && let Some(source) = with_numbers(&declaration.source, &numbers)
        {
            declaration.source = source;
        }
        Arc::make_mut(rule).port_numbers = Some(numbers);
    }
}

/// Returns the numbers that all rules of a pair have in force.
fn approved_numbers(in_force: &[Arc<Grant>]) -> HashMap<PairKey<'_>, BTreeSet<u16>> {
    let mut approved = HashMap::new();
    for rule in in_force.iter().map(|grant| &grant.rule) {
        if let Some(numbers) = &rule.port_numbers {
            let shared = approved.entry(PairKey::new(rule)).or_insert_with(|| numbers.clone());
            shared.retain(|number| numbers.contains(number));
        }
    }
    approved
}

fn index_ports(table: &Table) -> PortsByName<'_> {
    let mut ports = PortsByName::new();
    for workload in table.endpoints.iter().map(|row| &row.endpoint.workload) {
        for port in &workload.ports {
            ports.entry(port.name.as_str()).or_default().push((workload, port.port));
        }
    }
    ports
}

fn is_callee(rule: &Rule, replica: &Workload) -> bool {
    let is_selected = match &rule.to {
        Destination::Workload { workload, .. } => *workload == replica.id,
        Destination::Labels { labels, .. } => scope::selects(labels, &replica.labels),
        Destination::External { .. } | Destination::Cidr { .. } | Destination::Icmp { .. } => false,
    };
    is_selected && replica.tenant == rule.tenant
}

/// Adds `port_numbers` to the source of a rule. Returns `None` only for a source that the parser did not write.
fn with_numbers(source: &str, numbers: &BTreeSet<u16>) -> Option<String> {
    let mut source: Value = serde_json::from_str(source).ok()?;
    let to = source.pointer_mut("/rules/0/to")?.as_object_mut()?;
    to.insert("port_numbers".to_owned(), json!(numbers));

    source.sort_all_objects();
    Some(source.to_string())
}
