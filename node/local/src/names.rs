//! Resolves the names that workloads have for each other.
//!
//! Each Compose project is a scope, and the workloads of `nova run` form one more. A short name never leaves the
//! caller's scope, even while no workload there has it.

use std::collections::BTreeSet;

use nova_model::host::Host;
use nova_proto::local::{Destination, Grant, Scheme, Scope, Workload, WorkloadRef};

/// Returns whether `caller`'s `grant` is for `callee`.
pub fn is_grant_to(grant: &Grant, caller: &Workload, callee: &Workload) -> bool {
    matches!(&grant.to, Destination::Workload(to) if refers_to(to, caller, callee))
}

/// Returns the workload that `caller` reaches under `host`, if it has a grant.
pub fn resolve<'a>(host: &str, caller: &Workload, all: &'a [Workload]) -> Option<&'a Workload> {
    match WorkloadRef::parse(host) {
        // The rule compiler gives this name to every workload.
        Some(WorkloadRef { name, scope: Scope::Standalone }) => return all.iter().find(|callee| callee.name == name),
        Some(to) if to.scope != Scope::Own => return all.iter().find(|callee| refers_to(&to, caller, callee)),
        _ => {}
    }

    let peers = || all.iter().filter(|peer| peer.project == caller.project);
    if let Some(linked) = caller.service.as_ref().and_then(|service| service.links.get(host)) {
        return peers().find(|peer| peer.short_name() == linked);
    }

    let has_alias = |peer: &&Workload| peer.service.as_ref().is_some_and(|service| service.aliases.contains(host));
    let named = peers().find(|peer| peer.short_name() == host);
    named.or_else(|| peers().find(has_alias)).or_else(|| peers().find(|peer| peer.name == host))
}

/// Returns the host names under which `caller` reaches `callee`, apart from the one that every workload has.
pub fn aliases(caller: &Workload, callee: &Workload, all: &[Workload]) -> BTreeSet<String> {
    let mut names = BTreeSet::from([callee.name.clone(), callee.short_name().to_owned()]);
    names.extend(callee.service.iter().flat_map(|service| &service.aliases).cloned());
    names.extend(caller.service.iter().flat_map(|service| service.links.keys()).cloned());

    // A project's name need not be a DNS label.
    let qualified = callee.qualified_name().to_string();
    if callee.project.is_some() && Host::parse(&qualified).is_ok() {
        names.insert(qualified);
    }

    names.retain(|name| resolve(name, caller, all).is_some_and(|found| found.name == callee.name));
    names.retain(|name| !is_external(name, caller));
    names
}

/// Rewrites a grant to an alias within `caller`'s scope as a grant to the service itself.
pub fn canonical(grant: &Grant, caller: &Workload, all: &[Workload]) -> Grant {
    let host = grant.to.to_string();
    let is_candidate = match &grant.to {
        Destination::Workload(to) => !matches!(to.scope, Scope::Project(_)),
        Destination::Host(_) => {
            let is_plain = grant.addresses.is_empty() && grant.options.is_empty();
            is_plain && matches!(grant.scheme, Scheme::Tcp | Scheme::Http) && !receives_secret(&host, caller)
        }
        Destination::Range(_) => false,
    };

    match resolve(&host, caller, all) {
        Some(callee) if is_candidate && callee.project == caller.project => {
            let to = WorkloadRef { name: callee.short_name().to_owned(), scope: Scope::Own };
            Grant { to: Destination::Workload(to), ..grant.clone() }
        }
        _ => grant.clone(),
    }
}

fn refers_to(to: &WorkloadRef, caller: &Workload, callee: &Workload) -> bool {
    to.project(caller.project.as_deref()) == callee.project.as_deref() && to.name == callee.short_name()
}

/// Returns whether `caller` has a rule for exactly this external host, which no alias may divert.
pub fn is_external(host: &str, caller: &Workload) -> bool {
    let is_granted = caller.grants.iter().any(|grant| matches!(&grant.to, Destination::Host(to) if to == host));
    is_granted || receives_secret(host, caller)
}

fn receives_secret(host: &str, caller: &Workload) -> bool {
    caller.secrets.iter().flat_map(|secret| &secret.hosts).any(|receiver| receiver == host)
}
