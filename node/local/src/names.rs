//! Resolves the names that workloads have for each other.
//!
//! Each Compose project is a scope, and the workloads of `nova run` form one more. A short name never leaves the
//! caller's scope, even while no workload there has it.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use nova_model::host::Host;
use nova_proto::local::{Destination, Grant, Scheme, Scope, Workload, WorkloadRef};

/// An index of workloads by name, with which the rules of many callers are built in linear time.
pub(crate) struct Directory<'a> {
    workloads: Vec<&'a Workload>,
    /// Positions in `workloads`, by project and by each of [`own_names`].
    by_name: HashMap<(Option<&'a str>, &'a str), Vec<usize>>,
}

impl<'a> Directory<'a> {
    /// Indexes `workloads`. Of several with one alias, the first has it.
    pub(crate) fn new(workloads: impl IntoIterator<Item = &'a Workload>) -> Self {
        let workloads: Vec<_> = workloads.into_iter().collect();
        let mut by_name: HashMap<_, Vec<_>> = HashMap::with_capacity(workloads.len());
        for (index, workload) in workloads.iter().enumerate() {
            for name in own_names(workload) {
                by_name.entry((workload.project.as_deref(), name)).or_default().push(index);
            }
        }

        Self { workloads, by_name }
    }

    /// Returns the workload that a grant of `caller` names.
    pub(crate) fn callee(&self, to: &WorkloadRef, caller: &Workload) -> Option<&'a Workload> {
        let positions = self.by_name.get(&(to.project(caller.project.as_deref()), to.name.as_str()))?;
        positions.iter().map(|index| self.workloads[*index]).find(|callee| callee.short_name() == to.name)
    }

    /// Returns the workloads that the grants of `caller` name, by name.
    pub(crate) fn callees(&self, caller: &Workload) -> BTreeMap<&'a str, &'a Workload> {
        let mut callees = BTreeMap::new();
        for grant in &caller.grants {
            if let Destination::Workload(to) = &grant.to
                && let Some(callee) = self.callee(to, caller)
            {
                callees.insert(callee.name.as_str(), callee);
            }
        }

        callees
    }

    /// Returns the [`aliases`] of `callee`. They depend only on the workloads that compete for its names.
    pub(crate) fn aliases(&self, caller: &Workload, callee: &Workload) -> BTreeSet<String> {
        let mut positions = BTreeSet::<usize>::new();
        for name in own_names(callee) {
            positions.extend(self.by_name.get(&(callee.project.as_deref(), name)).into_iter().flatten());
        }

        let namesakes: Vec<_> = positions.into_iter().map(|index| self.workloads[index]).collect();
        aliases(caller, callee, &namesakes)
    }
}

/// Validates the name of a workload.
pub fn parse(text: &str) -> Result<String, &'static str> {
    let is_label = nova_model::is_plain_name(text) && !text.starts_with('-') && !text.ends_with('-');
    let is_valid = is_label && text != "localhost" && text.starts_with(|c: char| c.is_ascii_lowercase());
    if !is_valid {
        return Err("the name is a host name: start with a letter, and use a-z, 0-9 and -");
    }

    Ok(text.to_owned())
}

/// Returns whether `caller` has a grant for `callee`.
pub(crate) fn calls(caller: &Workload, callee: &Workload) -> bool {
    caller.grants.iter().any(|grant| is_grant_to(grant, caller, callee))
}

/// Returns whether `caller`'s `grant` is for `callee`.
pub fn is_grant_to(grant: &Grant, caller: &Workload, callee: &Workload) -> bool {
    matches!(&grant.to, Destination::Workload(to) if refers_to(to, caller, callee))
}

/// Returns the workload that `caller` reaches under `host`, if it has a grant.
pub fn resolve<'a>(host: &str, caller: &Workload, all: &'a [impl Borrow<Workload>]) -> Option<&'a Workload> {
    let mut all = all.iter().map(Borrow::<Workload>::borrow);
    match WorkloadRef::parse(host) {
        // The rule compiler gives this name to every workload.
        Some(WorkloadRef { name, scope: Scope::Standalone }) => return all.find(|callee| callee.name == name),
        Some(to) if to.scope != Scope::Own => return all.find(|callee| refers_to(&to, caller, callee)),
        _ => {}
    }

    let peers = || all.clone().filter(|peer| peer.project == caller.project);
    if let Some(linked) = caller.service.as_ref().and_then(|service| service.links.get(host)) {
        return peers().find(|peer| peer.short_name() == linked);
    }

    let has_alias = |peer: &&Workload| peer.service.as_ref().is_some_and(|service| service.aliases.contains(host));
    let named = peers().find(|peer| peer.short_name() == host);
    named.or_else(|| peers().find(has_alias)).or_else(|| peers().find(|peer| peer.name == host))
}

/// Returns the host names under which `caller` reaches `callee`, apart from the one that every workload has.
pub fn aliases(caller: &Workload, callee: &Workload, all: &[impl Borrow<Workload>]) -> BTreeSet<String> {
    let mut names: BTreeSet<_> = own_names(callee).map(str::to_owned).collect();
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

/// Returns the names that `workload` claims within its scope.
fn own_names(workload: &Workload) -> impl Iterator<Item = &str> {
    let service_names = workload.service.iter().flat_map(|service| service.aliases.iter().chain([&service.name]));
    service_names.chain([&workload.name]).map(String::as_str)
}

fn refers_to(to: &WorkloadRef, caller: &Workload, callee: &Workload) -> bool {
    to.project(caller.project.as_deref()) == callee.project.as_deref() && to.name == callee.short_name()
}

/// Returns whether `caller` has a rule for exactly this external host, which no alias may divert.
pub fn is_external(host: &str, caller: &Workload) -> bool {
    let is_granted = caller.grants.iter().any(|grant| matches!(&grant.to, Destination::Host(to) if to == host));
    is_granted || receives_secret(host, caller)
}

/// Returns whether one of `caller`'s secrets is for `host`.
pub fn receives_secret(host: &str, caller: &Workload) -> bool {
    caller.secrets.iter().flat_map(|secret| &secret.hosts).any(|receiver| receiver == host)
}
