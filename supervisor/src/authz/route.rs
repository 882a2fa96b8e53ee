//! Maps the name or address of a Kubernetes Service to the host and port that the policy evaluates.
//!
//! | Service | Evaluated as |
//! |---|---|
//! | With pods in nova | `<workload>.<tenant>.nova` and the target port |
//! | Outside nova, or a port that no workload has | `<name>.<tenant>.svc` and the dialed port |
//! | `ExternalName` in the caller's tenant | That host, or the Service that it names |
//!
//! The rules only select among these. Nothing here grants access.
//!
//! A destination that a rule names as an external host or address is evaluated as it is, unless the call can use mTLS
//! under a workload rule. Adding a rule therefore never turns such a call into plaintext.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use nova_engine::data::{EgressTarget, NodeData};
use nova_model::host::Host;

use crate::endpoint::services::{Alias, Match, Route, Services};

/// A view of the Services and rules of one caller.
pub(crate) struct Router<'a> {
    pub(crate) services: &'a Services,
    pub(crate) rules: &'a NodeData,
    /// The caller's `tenant/name`.
    pub(crate) caller: &'a str,
    pub(crate) is_udp: bool,
}

/// A possible route, and the number of addresses behind it.
struct Candidate {
    route: Route,
    weight: usize,
}

impl Router<'_> {
    /// Returns the route for a call to `host` and `port`, or `None` if the policy must evaluate them as they are.
    pub(crate) fn route(&self, host: &Host, port: u16) -> Option<Route> {
        let matches = self.find(host, port);
        let mut candidates: Vec<_> = matches.iter().flat_map(|found| self.candidates(found, host, port)).collect();
        let granted = candidates.extract_if(.., |candidate| self.has_rule(&candidate.route.host, candidate.route.port));

        // Without a rule, the first candidate names the Service in the denial. A workload's own name keeps working.
        choose(granted.collect()).or_else(|| {
            let is_workload_name = host.address().is_none() && self.has_rule(host, port);
            if is_workload_name { None } else { candidates.into_iter().next().map(|candidate| candidate.route) }
        })
    }

    /// Returns the name that the app looked up, if its resolver appended a search domain to make `host`.
    ///
    /// The relay gives every name an address, so a resolver stops at the first entry of its search list.
    pub(crate) fn without_search_domain(&self, host: &Host) -> Option<Host> {
        let short = self.services.strip_search_domain(self.tenant(), host)?;
        let exists = |found: &Match<'_>| found.pod.as_ref().is_none_or(|pod| found.service.has_pod(pod.as_str()));
        let is_exact =
            |target: &EgressTarget| matches!(target, EgressTarget::External { host: own, .. } if own == host.as_str());
        let is_known = self.services.find(self.tenant(), host).iter().any(exists) || self.targets(host).any(is_exact);
        (!is_known || self.is_named_by_rule(&short, 0, false)).then_some(short)
    }

    /// Returns whether `host` is another name or address of the Service of `route`.
    pub(crate) fn is_same_service(&self, route: &Route, host: &Host) -> bool {
        self.find(host, route.alias.port).iter().any(|found| found.service.name == route.alias.service)
    }

    fn find(&self, host: &Host, port: u16) -> Vec<Match<'_>> {
        let mut matches = self.services.find(self.tenant(), host);
        let is_cluster_ip = matches.first().is_some_and(|found| found.pod.is_none());
        if matches.is_empty() || self.is_authenticated_name(host) {
            return Vec::new();
        }

        for found in &mut matches {
            let name = if found.service.is_in(self.tenant()) { found.service.external_name.as_ref() } else { None };
            let name = name.filter(|name| self.services.is_cluster_name(name));
            if let Some(next) = name.and_then(|name| self.services.find(self.tenant(), name).pop()) {
                *found = next;
            }
        }

        if self.is_named_by_rule(host, port, is_cluster_ip) {
            matches.retain(|found| self.has_workload_rule(found, port));
        }
        matches
    }

    /// Returns whether a rule makes the supervisor verify the server of `host`, which no Service may then replace. A
    /// name such as `example.dev` can mean both a public host and a Service.
    fn is_authenticated_name(&self, host: &Host) -> bool {
        if host.as_str().ends_with(".svc") || self.services.is_cluster_name(host) {
            return false;
        }

        self.targets(host).any(|target| match target {
            EgressTarget::Workload { host: own, .. } => own == host.as_str(),
            EgressTarget::External { .. } | EgressTarget::Cidr { .. } => target.originates_tls(),
        })
    }

    /// Returns whether a call to the Service or pod reaches a workload and port for which the caller has a rule.
    fn has_workload_rule(&self, Match { service, pod }: &Match<'_>, port: u16) -> bool {
        let alias = Alias { service: Arc::clone(&service.name), pod: pod.clone(), port };
        service.workloads(&alias).any(|(backend, target_port)| {
            let is_destination = pod.is_none() || backend.addresses(pod.as_ref()).next().is_some();
            is_destination && self.has_rule(&backend.host, target_port)
        })
    }

    /// Returns whether a rule names `host` as an external host or address, or by the full name of a workload.
    ///
    /// A range does not cover cluster IPs: kube-proxy would forward the call to an address that was never checked.
    fn is_named_by_rule(&self, host: &Host, dialed_port: u16, is_cluster_ip: bool) -> bool {
        let names_host = |target: &EgressTarget| match target {
            EgressTarget::Workload { host: own, .. } => own == host.as_str(),
            EgressTarget::External { .. } => true,
            EgressTarget::Cidr { cidr, port, udp } => {
                (*port, *udp) == (dialed_port, self.is_udp)
                    && (!is_cluster_ip || cidr.prefix_len() == cidr.max_prefix_len())
            }
        };
        !host.as_str().ends_with(".svc") && self.targets(host).any(names_host)
    }

    fn candidates(&self, Match { service, pod }: &Match<'_>, dialed: &Host, port: u16) -> Vec<Candidate> {
        let alias = Alias { service: Arc::clone(&service.name), pod: pod.clone(), port };
        let candidate = |host: &Host, port, weight| {
            let service = Arc::clone(service);
            let alias = alias.clone();
            let dialed = dialed.clone();
            Candidate { route: Route { service, alias, dialed, host: host.clone(), port }, weight }
        };

        // Another tenant must not choose among the caller's external hosts, which may receive credentials.
        if let Some(host) = &service.external_name
            && service.is_in(self.tenant())
            && pod.is_none()
        {
            return vec![candidate(host, port, 0)];
        }

        let workloads = service.workloads(&alias).filter(|_| !self.is_udp);
        let workloads =
            workloads.map(|(backend, port)| candidate(&backend.host, port, backend.addresses(pod.as_ref()).count()));
        let mut candidates: Vec<_> = workloads.collect();
        candidates.sort_by_key(|candidate| candidate.weight == 0);
        candidates.push(candidate(&service.host, port, 0));
        candidates
    }

    fn has_rule(&self, host: &Host, port: u16) -> bool {
        self.targets(host).any(|target| target.is_udp() == self.is_udp && target.covers(host, port))
    }

    fn targets(&self, host: &Host) -> impl Iterator<Item = &EgressTarget> {
        self.rules.targets_for(self.caller, host).map(|(_, target)| target)
    }

    fn tenant(&self) -> &str {
        self.caller.split('/').next().unwrap_or_default()
    }
}

/// Picks a workload in proportion to its addresses. If none has any, picks the last candidate, which is the Service
/// itself while its pods are moving into nova.
fn choose(mut candidates: Vec<Candidate>) -> Option<Route> {
    let total: usize = candidates.iter().map(|candidate| candidate.weight).sum();
    if total == 0 || candidates.len() == 1 {
        return candidates.pop().map(|candidate| candidate.route);
    }
    let mut position = usize::try_from(RandomState::new().hash_one(()) % total as u64).unwrap_or_default();
    let is_hit = |candidate: &Candidate| position.checked_sub(candidate.weight).map(|rest| position = rest).is_none();
    candidates.into_iter().find(is_hit).map(|candidate| candidate.route)
}
