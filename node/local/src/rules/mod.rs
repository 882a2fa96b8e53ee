//! The translation of grants and secrets to rules.

pub mod plan;
pub mod render;

use std::collections::BTreeSet;
use std::slice;

use anyhow::bail;
use nova_proto::local::{Destination, ExposedPort, Grant, Scope, Workload, WorkloadRef};

pub use self::render::render;
use crate::names;

/// Returns the shell-quoted flag for a grant.
pub fn flag(grant: &Grant) -> String {
    let text = grant.to_string();
    // Single quotes also prevent history expansion.
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-./:_".contains(&byte));
    if is_plain { format!("--allow {text}") } else { format!("--allow '{}'", text.replace('\'', r"'\''")) }
}

/// Returns `workload` with one more grant, and the YAML of the rules that this adds or changes.
pub fn with_grant(workload: &Workload, grant: &Grant, all: &[Workload]) -> anyhow::Result<(Workload, String)> {
    check_grant(grant)?;
    if let Some(cause) = inactive_cause(grant, workload, all) {
        bail!(cause);
    }

    let mut changed = workload.clone();
    if !changed.grants.contains(grant) {
        changed.grants.push(grant.clone());
    }
    check(&changed)?;

    let existing = render::rules_of(workload, all);
    let added = render::rules_of(&changed, all).into_iter().filter(|rule| !existing.contains(rule));
    let yaml = render::list_rules(added);
    Ok((changed, yaml))
}

/// Returns the names and wildcards whose TLS is intercepted for `workload`.
pub fn intercepted_hosts(workload: &Workload) -> BTreeSet<String> {
    let grants = plan::effective_grants(workload);
    grants.iter().filter(|grant| grant.intercepts()).map(|grant| grant.to.to_string()).collect()
}

/// Explains why `caller`'s grant to a workload yields no rule.
pub fn inactive_cause(grant: &Grant, caller: &Workload, all: &[Workload]) -> Option<String> {
    let Destination::Workload(to) = &grant.to else { return None };
    let name = &to.name;
    let port = grant.port.map_or("PORT".to_owned(), |port| port.to_string());
    let expose = format!("--expose {port}{}", if grant.is_inspected() { "/http" } else { "" });

    if let Some(callee) = all.iter().find(|callee| names::is_grant_to(grant, caller, callee)) {
        let has_port = render::exposed_ports(grant, callee).next().is_some();
        return if has_port { None } else { Some(format!("{to} was not started with {expose}")) };
    }

    let project = to.project(caller.project.as_deref());
    let mut cause = match project {
        Some(project) => format!("project {project} has no service {name}"),
        None => format!("there is no workload {name}; start it with --name {name} {expose}"),
    };

    if let Some(other) = all.iter().find(|other| other.name == *name || other.short_name() == name) {
        let origin = other.project.as_ref().map_or("`nova run`".to_owned(), |project| format!("project {project}"));
        let remedy = format!("{name} of {origin} must be allowed and called as {}", other.qualified_name());
        cause = if project.is_some() { format!("{cause}; {remedy}") } else { remedy };
    }

    Some(cause)
}

/// Checks one grant with the rule compiler.
pub fn check_grant(grant: &Grant) -> anyhow::Result<()> {
    let name = "app".to_owned();
    let mut grant = grant.clone();
    if let Destination::Workload(to) = &mut grant.to {
        *to = WorkloadRef { name: name.clone(), scope: Scope::Own };
    }

    let exposed = vec![ExposedPort { port: grant.port.unwrap_or(1), protocol: "http".to_owned() }];
    check(&Workload { name, exposed, grants: vec![grant], ..Workload::default() })
}

/// Checks that all grants and secrets of a workload become valid rules.
pub fn check(workload: &Workload) -> anyhow::Result<()> {
    let grants = plan::effective_grants(workload);
    for plain in &grants {
        if let Some(secure) = plan::conflict(plain, &grants) {
            bail!("{plain} conflicts with {secure}: a port serves either HTTP or HTTPS, so use one scheme");
        }
    }

    let no_files = |_: &str| Err(std::io::ErrorKind::NotFound.into());
    let parsed = nova_policy::rules::parse("", &render(slice::from_ref(workload)), false, &no_files);
    match parsed.err().and_then(|report| report.problems.into_iter().next()) {
        Some(problem) => bail!(problem.message),
        None => Ok(()),
    }
}
