//! Resolves the names that workloads have for each other.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use nova_local_api::{Destination, Grant, Scheme, Workload, WorkloadRef, WorkloadSpec};
use nova_model::host::{Host, HostError};
use nova_proto::container::HOST_ALIAS;

/// Top-level domains that have no public hosts.
const PRIVATE_DOMAINS: [&str; 6] = ["docker", "internal", "lan", "local", "localdomain", "nova"];

/// An index of workloads by name, with which the rules of many callers are built in linear time.
pub(crate) struct Directory<'a> {
    workloads: Vec<&'a Workload>,
    /// Positions in `workloads`, by each of [`own_names`].
    by_name: HashMap<&'a str, Vec<usize>>,
}

/// A name cannot be the alias of a workload.
#[derive(Debug, thiserror::Error)]
pub enum AliasError {
    #[error("{text:?} is not a host name: {cause}")]
    Invalid { text: String, cause: HostError },
    #[error("the name {host} is reserved")]
    Reserved { host: String },
}

impl<'a> Directory<'a> {
    /// Indexes `workloads`. Of several with one alias, the first has it.
    pub(crate) fn new(workloads: impl IntoIterator<Item = &'a Workload>) -> Self {
        let workloads: Vec<_> = workloads.into_iter().collect();
        let mut by_name: HashMap<_, Vec<_>> = HashMap::with_capacity(workloads.len());
        for (index, workload) in workloads.iter().enumerate() {
            for name in own_names(workload) {
                by_name.entry(name).or_default().push(index);
            }
        }

        Self { workloads, by_name }
    }

    /// Returns the workload that a grant names.
    pub(crate) fn callee(&self, to: &WorkloadRef) -> Option<&'a Workload> {
        let positions = self.by_name.get(to.name.as_str())?;
        positions.iter().map(|index| self.workloads[*index]).find(|callee| callee.short_name() == to.name)
    }

    /// Returns the workloads with ports that the networks of `caller` let it call, by name.
    pub(crate) fn network_callees(&self, caller: &Workload) -> BTreeMap<&'a str, &'a Workload> {
        let mut callees = BTreeMap::new();
        if caller.networks.is_empty() {
            return callees;
        }

        for &callee in &self.workloads {
            if caller.network_to(callee).is_some() && callee.offered_ports().next().is_some() {
                callees.insert(callee.name.as_str(), callee);
            }
        }
        callees
    }

    /// Returns the workloads that the grants and networks of `caller` let it call, by name.
    pub(crate) fn callees(&self, caller: &Workload) -> BTreeMap<&'a str, &'a Workload> {
        let mut callees = self.network_callees(caller);
        for grant in &caller.grants {
            if let Destination::Workload(to) = &grant.to
                && let Some(callee) = self.callee(to)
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
            positions.extend(self.by_name.get(name).into_iter().flatten());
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

/// Returns the canonical form of a further host name for a workload.
pub fn parse_alias(text: &str) -> Result<String, AliasError> {
    let host = Host::parse(text).map_err(|cause| AliasError::Invalid { text: text.to_owned(), cause })?;
    let is_reserved = host.address().is_some() || host.is_special_name() || host.as_str().ends_with(".nova");
    if is_reserved || host.as_str() == HOST_ALIAS {
        return Err(AliasError::Reserved { host: host.to_string() });
    }
    Ok(host.to_string())
}

/// Returns whether a grant or a network lets `caller` call `callee`.
pub fn calls(caller: &WorkloadSpec, callee: &WorkloadSpec) -> bool {
    caller.network_to(callee).is_some() || caller.grants.iter().any(|grant| is_grant_to(grant, callee))
}

/// Returns whether `grant` is for `callee`.
pub fn is_grant_to(grant: &Grant, callee: &WorkloadSpec) -> bool {
    matches!(&grant.to, Destination::Workload(to) if to.name == callee.short_name())
}

/// Returns the workload that `caller` reaches under `host`, if it has a grant.
pub fn resolve<'a, W: AsRef<WorkloadSpec>>(host: &str, caller: &WorkloadSpec, all: &'a [W]) -> Option<&'a W> {
    // The rule compiler gives this name to every workload.
    if let Some(WorkloadRef { name, is_qualified: true }) = WorkloadRef::parse(host) {
        return all.iter().find(|callee| callee.as_ref().name == name);
    }

    if let Some(linked) = caller.service.as_ref().and_then(|service| service.links.get(host)) {
        return all.iter().find(|peer| peer.as_ref().short_name() == linked);
    }

    // A namesake on another network must not hide a workload that the caller can reach.
    let claims = all.iter().filter_map(|peer| Some((claim(peer.as_ref(), host, caller)?, peer)));
    let (_, callee) = claims.min_by_key(|(claim, peer)| (!is_near(caller, peer.as_ref()), *claim))?;
    Some(callee)
}

/// The ways to have a name, strongest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameClaim {
    ShortName,
    Alias,
    NetworkAlias,
    WorkloadName,
}

fn claim(peer: &WorkloadSpec, host: &str, caller: &WorkloadSpec) -> Option<NameClaim> {
    if peer.short_name() == host {
        Some(NameClaim::ShortName)
    } else if peer.service.as_ref().is_some_and(|service| service.aliases.contains(host)) {
        Some(NameClaim::Alias)
    } else if peer.shared_networks(caller).any(|(_, membership)| membership.aliases.contains(host)) {
        Some(NameClaim::NetworkAlias)
    } else if peer.name == host {
        Some(NameClaim::WorkloadName)
    } else {
        None
    }
}

fn is_near(caller: &WorkloadSpec, peer: &WorkloadSpec) -> bool {
    caller.name == peer.name || caller.shares_network(peer) || calls(caller, peer)
}

/// Returns the host names under which `caller` reaches `callee`, apart from the one that every workload has.
pub fn aliases(caller: &WorkloadSpec, callee: &WorkloadSpec, all: &[impl AsRef<WorkloadSpec>]) -> BTreeSet<String> {
    let mut names: BTreeSet<_> = own_names(callee).map(str::to_owned).collect();
    names.extend(caller.service.iter().flat_map(|service| service.links.keys()).cloned());

    names.retain(|name| resolve(name, caller, all).is_some_and(|found| found.as_ref().name == callee.name));
    names.retain(|name| !is_external(name, caller));
    names
}

/// Rewrites a grant to an alias as a grant to the workload itself. A name that a public host could have keeps
/// meaning that host.
pub fn canonical(grant: &Grant, caller: &WorkloadSpec, all: &[impl AsRef<WorkloadSpec>]) -> Grant {
    match &grant.to {
        Destination::Host(host) if may_be_public(host) => grant.clone(),
        _ => prefer_workload(grant, caller, all),
    }
}

/// Like [`canonical`], for any alias.
pub fn prefer_workload(grant: &Grant, caller: &WorkloadSpec, all: &[impl AsRef<WorkloadSpec>]) -> Grant {
    let host = grant.to.to_string();
    let is_candidate = match &grant.to {
        Destination::Workload(_) => true,
        Destination::Host(_) => {
            let is_plain = grant.addresses.is_empty() && grant.options.is_empty();
            is_plain && matches!(grant.scheme, Scheme::Tcp | Scheme::Http) && !receives_secret(&host, caller)
        }
        Destination::Range(_) => false,
    };

    match resolve(&host, caller, all).map(AsRef::as_ref) {
        Some(callee) if is_candidate => {
            let to = WorkloadRef { name: callee.short_name().to_owned(), is_qualified: false };
            Grant { to: Destination::Workload(to), ..grant.clone() }
        }
        _ => grant.clone(),
    }
}

/// Returns the names that `workload` claims.
fn own_names(workload: &WorkloadSpec) -> impl Iterator<Item = &str> {
    let service_names = workload.service.iter().flat_map(|service| service.aliases.iter().chain([&service.name]));
    let network_aliases = workload.networks.values().flat_map(|membership| &membership.aliases);
    service_names.chain(network_aliases).chain([&workload.name]).map(String::as_str)
}

/// Returns whether `caller` has a rule for an external host of this name, which no alias may divert.
pub fn is_external(host: &str, caller: &WorkloadSpec) -> bool {
    let covers = |to: &Destination| to.includes(host) || (to.is_any_host() && may_be_public(host));
    caller.grants.iter().any(|grant| covers(&grant.to)) || receives_secret(host, caller)
}

fn may_be_public(host: &str) -> bool {
    host.rsplit_once('.').is_some_and(|(_, domain)| !PRIVATE_DOMAINS.contains(&domain))
}

/// Returns whether one of `caller`'s secrets is for `host`.
pub fn receives_secret(host: &str, caller: &WorkloadSpec) -> bool {
    caller.secrets.iter().flat_map(|secret| &secret.hosts).any(|receiver| receiver == host)
}
