//! The translation of grants and secrets to rules.

mod error;
mod ids;
pub mod limits;
pub mod mcp;
pub mod part;
pub mod peers;
pub mod plan;
mod translate;

use std::borrow::Borrow;

use nova_engine::Policy;
use nova_local_api::{Destination, ExposedPort, Grant, Workload, WorkloadRef, WorkloadSpec};
use nova_policy::spec::{RuleSpec, RulesSpec};

pub use self::error::RuleError;
pub use self::ids::slug;
use self::part::CallGraph;
use self::translate::{RuleOrigin, rules_of};
pub use self::translate::{exposed_ports, external_ca, grant_rule};
use crate::names::{self, Directory};

/// Returns the rules of all `workloads` as one file.
pub fn export(workloads: &[Workload]) -> RulesSpec {
    let directory = Directory::new(workloads);
    let mut file = RulesSpec::default();
    for workload in workloads {
        let RulesSpec { external_cas, credentials, rules } = rules_of(workload, &directory);
        file.external_cas.extend(external_cas);
        file.credentials.extend(credentials);
        file.rules.extend(rules);
    }

    file
}

/// Returns the policy that the workload `name` has while it and its callers run, to explain its calls.
pub fn preview(name: &str, all: &[Workload]) -> Result<Policy, RuleError> {
    let all: Vec<_> = all.iter().collect();
    let workload = all.iter().find(|workload| workload.name == name).ok_or(RuleError::Removed)?;

    let part = CallGraph::new(&all, &all).source(workload).compile();
    Ok(Policy::dangerous_unsigned(part.data, Vec::new())?)
}

/// Returns the shell-quoted flag for a grant.
pub fn flag(grant: &Grant) -> String {
    let text = grant.to_string();
    // Single quotes also prevent history expansion.
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-./:_".contains(&byte));
    if is_plain { format!("--allow {text}") } else { format!("--allow '{}'", text.replace('\'', r"'\''")) }
}

/// Checks that `workload` can have these grants too, and returns the rules that they add.
pub fn added_rules(workload: &Workload, grants: &[Grant], all: &[Workload]) -> Result<Vec<RuleSpec>, RuleError> {
    for grant in grants {
        check_grant(grant)?;
        if let Some(cause) = inactive_cause(grant, workload, all) {
            return Err(RuleError::Inactive { reason: cause });
        }
    }

    let mut changed = workload.clone();
    changed.spec.grants.extend_from_slice(grants);
    check_record(&changed)?;

    // A new grant can renumber the workload's other rules.
    let without_id = |rule: &RuleSpec| RuleSpec { id: None, ..rule.clone() };
    let directory = Directory::new(all);
    let existing: Vec<_> = rules_of(workload, &directory).rules.iter().map(without_id).collect();

    let current: Vec<_> = all.iter().collect();
    let mut opened = all.to_vec();
    for callee in &mut opened {
        let ports = peers::missing_ports(&changed, callee, &current);
        peers::add_ports(callee, ports);
    }

    let mut added = rules_of(&changed, &Directory::new(&opened)).rules;
    added.retain(|rule| !existing.contains(&without_id(rule)));
    Ok(added)
}

/// Returns the grant behind a rule of `workload` for an external destination.
pub fn external_grant<'a>(workload: &'a Workload, rule_id: &str) -> Option<&'a Grant> {
    match translate::origins(workload, &Directory::new([])).remove(rule_id)? {
        RuleOrigin::Grant(grant) => Some(grant),
        RuleOrigin::Network(_) => None,
    }
}

/// Explains why `caller`'s grant to a workload yields no rule.
pub fn inactive_cause(grant: &Grant, caller: &WorkloadSpec, all: &[impl Borrow<Workload>]) -> Option<String> {
    let Destination::Workload(to) = &grant.to else { return None };
    let name = &to.name;
    let port = grant.port.map_or("PORT".to_owned(), |port| port.to_string());
    let expose = format!("--expose {port}{}", if grant.is_inspected() { "/http" } else { "" });

    if let Some(callee) = all.iter().map(Borrow::<Workload>::borrow).find(|callee| names::is_grant_to(grant, callee)) {
        if callee.is_offline {
            return Some(format!("the network of {to} is `none`"));
        }

        // The node opens a peer's port for a grant that names it.
        let can_open = caller.shares_network(callee) && !grant.is_inspected();
        let has_port = can_open || exposed_ports(grant, caller, callee).next().is_some();
        return if has_port { None } else { Some(format!("{to} was not started with {expose}")) };
    }

    Some(format!("there is no workload {name}; start it with --name {name} {expose}"))
}

/// Checks one grant with the rule compiler.
pub fn check_grant(grant: &Grant) -> Result<(), RuleError> {
    let name = "app".to_owned();
    let mut grant = grant.clone();
    if let Destination::Workload(to) = &mut grant.to {
        *to = WorkloadRef { name: name.clone(), is_qualified: false };
    }

    let exposed = vec![ExposedPort { port: grant.port.unwrap_or(1), protocol: "http".to_owned() }];
    check(&WorkloadSpec { name, exposed, grants: vec![grant], ..WorkloadSpec::default() })
}

/// Checks that all grants and secrets of a workload become valid rules, and that none voids a tool grant.
pub fn check(spec: &WorkloadSpec) -> Result<(), RuleError> {
    check_record(&spec.clone().into())
}

/// Like [`check`], and includes the ports and forwards that the node has added.
pub fn check_record(workload: &Workload) -> Result<(), RuleError> {
    peers::check(workload)?;
    mcp::check(workload)?;

    let grants: Vec<_> = plan::grants(workload).into_iter().map(|planned| planned.effective).collect();
    for plain in &grants {
        if let Some(secure) = grants.iter().find(|other| plan::is_conflict(plain, other)) {
            return Err(RuleError::SchemeConflict { plain: plain.to_string(), secure: secure.to_string() });
        }
    }

    let spec = rules_of(workload, &Directory::new([workload]));
    match nova_policy::rules::validate("", &spec).err().and_then(|report| report.problems.into_iter().next()) {
        Some(problem) => Err(RuleError::Rejected { problems: vec![problem.message] }),
        None => Ok(()),
    }
}
