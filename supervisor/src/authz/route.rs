//! Maps a pod's address, or the name or address of a Kubernetes Service, to the host and port that the policy evaluates.
//!
//! | Service | Evaluated as |
//! |---|---|
//! | With pods in nova | `<workload>.<tenant>.nova` and the target port |
//! | Outside nova, or a port that no workload has | `<name>.<tenant>.svc` and the dialed port |
//! | `ExternalName` in the caller's tenant | That host, or the Service that it names |
//! | None, but the address of a pod in nova | `<workload>.<tenant>.nova` and the dialed port |
//! | None, but the address and port of a host service | `<name>.host.internal` and that port |
//!
//! The rules only select among these. Nothing here grants access.
//!
//! A destination that a rule names as an external host or address is evaluated as it is, unless the call can use mTLS
//! under a workload rule. Adding a rule therefore never turns such a call into plaintext.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;

use nova_engine::data::{ANY_HOST, EgressTarget, NodeData};
use nova_model::host::{Host, HostKind};

use crate::endpoint::addresses::{Addresses, Alias, Match, Route, Service};
use crate::endpoint::snapshot::Endpoints;

/// A view of the address table and the rules of one caller.
pub(crate) struct Router<'a> {
    pub(crate) addresses: &'a Addresses,
    /// This instance's endpoints.
    pub(crate) local: &'a Endpoints,
    pub(crate) rules: &'a NodeData,
    /// The caller's `tenant/name`, or its [`pod_subject`](nova_engine::data::pod_subject).
    pub(crate) caller: &'a str,
    pub(crate) is_udp: bool,
}

/// A possible route, and the addresses behind it.
struct Candidate {
    route: Route,
    addresses: Vec<SocketAddr>,
}

impl Router<'_> {
    /// Returns the route for a call to `host` and `port`, or `None` if the policy must evaluate them as they are.
    pub(crate) fn route(&self, host: &Host, port: u16) -> Option<Route> {
        if let Some(route) = self.host_service(host, port) {
            return Some(route);
        }

        let matches = self.find(host, port);
        let candidates = matches.iter().flat_map(|found| self.candidates(found, host, port));
        let (granted, mut others): (Vec<_>, Vec<_>) =
            candidates.partition(|candidate| self.has_rule(&candidate.route.host, candidate.route.port));

        // A workload's own name keeps working.
        if granted.is_empty() && host.address().is_none() && self.has_rule(host, port) {
            return None;
        }
        if !has_addresses(&granted) && has_addresses(&others) && self.rules.is_in_audit_mode(self.caller) {
            // A pod can be in several Services, and the first one is used.
            others.sort_by_key(|Candidate { route, .. }| route.is_outside() && !route.has_declared_port());
            return self.choose(others);
        }

        // Without a rule, the first candidate names the destination in the denial.
        let mut denied = others.into_iter().map(|candidate| candidate.route);
        self.choose(granted).or_else(|| denied.find(|route| self.may_disclose(route)))
    }

    /// Returns the name that the app looked up, if its resolver appended a search domain to make `host`.
    ///
    /// The relay gives every name an address, so a resolver stops at the first entry of its search list.
    pub(crate) fn without_search_domain(&self, host: &Host) -> Option<Host> {
        let short = self.addresses.strip_search_domain(self.tenant(), host)?;
        let exists = |found: &Match| found.pod.as_ref().is_none_or(|pod| found.service.has_pod(pod.as_str()));
        let is_exact =
            |target: &EgressTarget| matches!(target, EgressTarget::External { host: own, .. } if own == host.as_str());
        let is_known = self.lookup(host).iter().any(exists) || self.targets(host).any(is_exact);
        (!is_known || self.is_named_by_rule(&short, 0, false)).then_some(short)
    }

    /// Returns whether `host` is another name or address of the Service of `route`.
    pub(crate) fn is_same_service(&self, route: &Route, host: &Host) -> bool {
        self.find(host, route.alias.port).iter().any(|found| found.service.name == route.alias.service)
    }

    /// Returns whether entries that are still missing from the address table could decide a call to `host` and `port`.
    pub(crate) fn needs_table(&self, host: &Host, port: u16) -> bool {
        if host.address().is_some() {
            return self.route(host, port).is_none();
        }
        if self.addresses.domain().is_none() {
            return false;
        }

        // In a cluster, a name that no rule has could be that of a Service.
        let host = self.without_search_domain(host).unwrap_or_else(|| host.clone());
        matches!(host.kind(), HostKind::Service { .. }) || !self.has_rule(&host, port)
    }

    pub(super) fn find(&self, host: &Host, port: u16) -> Vec<Match> {
        let mut matches = self.lookup(host);
        let is_cluster_ip = matches.first().is_some_and(|found| found.pod.is_none());
        if matches.is_empty() || self.is_authenticated_name(host, port) {
            return Vec::new();
        }

        for found in &mut matches {
            let name = if found.service.is_in(self.tenant()) { found.service.external_name.as_ref() } else { None };
            let name = name.filter(|name| self.addresses.is_cluster_name(name));
            if let Some(next) = name.and_then(|name| self.lookup(name).pop()) {
                *found = next;
            }
        }

        if self.is_named_by_rule(host, port, is_cluster_ip) {
            // The address of a workload cannot be dialed as it is, so audit mode takes nothing away here.
            let is_workload = host.address().is_some_and(|address| self.addresses.is_workload(address, self.local));
            let is_audited = is_workload && self.rules.is_in_audit_mode(self.caller);
            matches.retain(|found| is_audited || self.has_workload_rule(found, port));
        }
        matches
    }

    /// Returns what `host` means to the caller, whatever its rules.
    pub(super) fn lookup(&self, host: &Host) -> Vec<Match> {
        self.addresses.find(self.tenant(), host, self.local)
    }

    /// Returns whether a rule makes the supervisor verify the server of `host`, which no Service may then replace. A
    /// name such as `example.dev` can mean both a public host and a Service.
    fn is_authenticated_name(&self, host: &Host, port: u16) -> bool {
        if host.as_str().ends_with(".svc") || self.addresses.is_cluster_name(host) {
            return false;
        }

        let is_verified = self.targets(host).any(|target| match target {
            EgressTarget::Workload { host: own, .. } => own == host.as_str(),
            EgressTarget::External { .. } | EgressTarget::Cidr { .. } => target.originates_tls(),
        });

        // Such a rule may be unapproved, so it counts only on its own port, where nothing leaves in plaintext.
        let mut inactive = self.rules.inactive_tls_rules(self.caller, host);
        is_verified || inactive.any(|rule| rule.host != ANY_HOST && rule.port == port)
    }

    /// Returns whether a call to the Service or pod reaches a workload and port for which the caller has a rule.
    fn has_workload_rule(&self, Match { service, pod }: &Match, port: u16) -> bool {
        let alias = self.alias(service, pod.as_ref(), port);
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

    fn candidates(&self, Match { service, pod }: &Match, dialed: &Host, port: u16) -> Vec<Candidate> {
        let alias = self.alias(service, pod.as_ref(), port);
        let candidate = |host: &Host, port| {
            let alias = alias.clone();
            let route = Route { service: Arc::clone(service), alias, dialed: dialed.clone(), host: host.clone(), port };
            Candidate { addresses: service.addresses(&route), route }
        };

        // Another tenant must not choose among the caller's external hosts, which may receive credentials.
        if let Some(host) = &service.external_name
            && service.is_in(self.tenant())
            && pod.is_none()
        {
            return vec![candidate(host, port)];
        }

        let workloads = service.workloads(&alias).filter(|_| !self.is_udp);
        let mut candidates: Vec<_> = workloads.map(|(backend, port)| candidate(&backend.host, port)).collect();
        candidates.extend(service.outside_port(&alias).map(|port| candidate(&service.host, port)));
        candidates.sort_by_key(|candidate| candidate.addresses.is_empty());
        candidates
    }

    fn host_service(&self, dialed: &Host, port: u16) -> Option<Route> {
        let address = SocketAddr::new(dialed.address()?, port);
        let host = &self.addresses.host_services.iter().find(|service| service.address == address)?.host;
        if !self.has_rule(host, port) && self.has_rule(dialed, port) {
            return None;
        }

        let service = Arc::new(Service::new("/", host.clone()));
        Some(Route {
            alias: self.alias(&service, None, port),
            service,
            dialed: dialed.clone(),
            host: host.clone(),
            port,
        })
    }

    fn alias(&self, service: &Service, pod: Option<&Host>, port: u16) -> Alias {
        Alias { service: Arc::clone(&service.name), pod: pod.cloned(), port, is_udp: self.is_udp, sticky: None }
    }

    /// Picks a candidate in proportion to its addresses, or the first if none has any.
    fn choose(&self, mut candidates: Vec<Candidate>) -> Option<Route> {
        if has_addresses(&candidates) {
            candidates.retain(|candidate| !candidate.addresses.is_empty());
        }

        let total: usize = candidates.iter().map(|candidate| candidate.addresses.len()).sum();
        let first = &candidates.first()?.route;
        if total <= 1 || first.alias.pod.is_some() {
            return Some(candidates.swap_remove(0).route);
        }
        if first.service.has_affinity {
            return self.choose_sticky(candidates);
        }

        let mut position = usize::try_from(RandomState::new().hash_one(()) % total as u64).unwrap_or_default();
        for Candidate { route, addresses } in candidates {
            match position.checked_sub(addresses.len()) {
                Some(rest) => position = rest,
                None => return Some(route),
            }
        }
        None
    }

    /// Picks one address by rendezvous hashing, so that all threads and both instances agree without shared state.
    fn choose_sticky(&self, candidates: Vec<Candidate>) -> Option<Route> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let best = |candidate: &Candidate| {
            let ips = candidate.addresses.iter().map(SocketAddr::ip);
            // Every pod has an IPv4 address to call from.
            ips.map(|ip| (ip.is_ipv4(), hasher.hash_one((self.caller, ip)), ip)).max()
        };

        let mut chosen = candidates.into_iter().max_by_key(best)?;
        chosen.route.alias.sticky = best(&chosen).map(|(.., ip)| ip);
        Some(chosen.route)
    }

    /// Returns whether a denial may name the route's host. Another tenant's workloads are not the caller's to list.
    fn may_disclose(&self, route: &Route) -> bool {
        route.is_outside() || route.service.is_in(self.tenant()) || self.targets(&route.host).next().is_some()
    }

    fn has_rule(&self, host: &Host, port: u16) -> bool {
        self.targets(host).any(|target| target.is_udp() == self.is_udp && target.covers(host, port))
    }

    pub(super) fn targets(&self, host: &Host) -> impl Iterator<Item = &EgressTarget> {
        self.rules.targets_for(self.caller, host).map(|(_, target)| target)
    }

    pub(super) fn tenant(&self) -> &str {
        self.caller.split('/').next().unwrap_or_default()
    }
}

fn has_addresses(candidates: &[Candidate]) -> bool {
    candidates.iter().any(|candidate| !candidate.addresses.is_empty())
}
