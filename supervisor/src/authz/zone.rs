//! Answers a pod's queries for the cluster's names from the Services, as the Kubernetes DNS specification describes.
//!
//! A pod learns only the addresses that it may call. Any other name gets a synthetic address from the relay, so that a
//! call to it is denied, and explained, under its name.

use std::net::{IpAddr, Ipv4Addr};

use hickory_resolver::proto::rr::rdata::{A, PTR, SRV};
use hickory_resolver::proto::rr::{Name, RData};
use nova_engine::data::EgressTarget;
use nova_engine::input::Input;
use nova_model::host::{Host, HostKind};

use super::{Decider, Router};
use crate::endpoint::EndpointSpec;
use crate::endpoint::addresses::{Backend, Match, Service, ServicePort};
use crate::protocol::dns::Question;

/// Maximum number of records in an answer, which must fit in 64 KiB.
const MAX_RECORDS: usize = 200;

/// The cluster's DNS zone as one pod sees it.
pub(crate) struct Zone<'a> {
    pub(crate) router: &'a Router<'a>,
    pub(crate) decider: &'a Decider,
    pub(crate) caller: &'a EndpointSpec,
}

/// The answer for a name that the zone is responsible for.
pub(crate) enum Answer {
    Records(Vec<RData>),
    NoSuchName,
}

impl Zone<'_> {
    /// Returns the A records of `queried`.
    pub(crate) fn addresses(&self, queried: &Host) -> Option<Answer> {
        if self.is_own_name(queried) {
            return Some(a_records(self.caller.ips().filter_map(ipv4).collect()));
        }

        let host = self.router.without_search_domain(queried).unwrap_or_else(|| queried.clone());
        if self.router.targets(&host).any(|target| needs_name(&host, target)) {
            return None;
        }

        let matches = self.router.find(&host, 0);
        let Some(Match { service, pod }) = matches.iter().find(|found| self.is_visible(&found.service)) else {
            let is_missing = (matches.is_empty() && self.is_missing(&host)) || self.names_absent_member(&host);
            return is_missing.then_some(Answer::NoSuchName);
        };
        if pod.is_none() && !service.is_headless() {
            return Some(a_records(service.cluster_ips.iter().copied().filter_map(ipv4).collect()));
        }

        // A call to an address that was listed by hand could not be traced back to the Service.
        if service.manual_ips().next().is_some() {
            return None;
        }

        let addresses = self.visible_backends(service).flat_map(|backend| backend.addresses(pod.as_ref()));
        let addresses: Vec<_> = addresses.filter_map(ipv4).collect();
        // For a short name, the resolver would go on to the node's search domains, where every name has an address.
        if addresses.is_empty() && (self.router.addresses.is_cluster_name(queried) || self.names_absent_member(&host)) {
            return Some(Answer::NoSuchName);
        }
        Some(a_records(addresses))
    }

    /// Returns the PTR records of `address`.
    pub(crate) fn names(&self, address: IpAddr) -> Answer {
        let mut names = Vec::new();
        for Match { service, pod } in self.router.lookup(&address.into()) {
            if pod.is_none() && self.is_visible(&service) {
                names.push(service.full_name.clone());
            } else if service.is_named() {
                let pods = self.visible_backends(&service).flat_map(|backend| &backend.addresses);
                let own = pods.filter(|pod| pod.ip == address);
                names.extend(own.map(|pod| format!("{}.{}", pod.hostname, service.full_name)));
            }
        }

        let names = names.iter().filter_map(|name| absolute_name(name)).take(MAX_RECORDS);
        Answer::Records(names.map(|name| RData::PTR(PTR(name))).collect())
    }

    /// Returns the SRV records of `_<port>._<protocol>.<service>`, or those of all ports for the Service's own name.
    pub(crate) fn locations(&self, question: &Question) -> Option<Answer> {
        let Match { service, pod: None } = self.router.find(&question.host, 0).pop()? else { return None };
        if !self.is_visible(&service) {
            return None;
        }

        let mut records = Vec::new();
        for port in service.ports.iter().filter(|port| is_queried(question, port)) {
            if !service.is_headless() {
                records.extend(srv_record(port.port, &service.full_name));
                continue;
            }

            for backend in self.visible_backends(&service) {
                let target = backend.ports.get(&port.port).copied().unwrap_or(port.port);
                let ready = backend.addresses.iter().filter(|pod| pod.is_ready && pod.ip.is_ipv4());
                for pod in ready.take(MAX_RECORDS.saturating_sub(records.len())) {
                    records.extend(srv_record(target, &format!("{}.{}", pod.hostname, service.full_name)));
                }
            }
        }

        records.truncate(MAX_RECORDS);
        Some(Answer::Records(records))
    }

    fn is_own_name(&self, host: &Host) -> bool {
        let table = self.router.addresses;
        let Some(pod) = table.pods.get(self.caller.pod_uid.as_str()) else { return false };

        let qualified = format!("{}.{}", pod.dns_name, pod.tenant);
        let name = table.domain().and_then(|domain| host.as_str().strip_suffix(domain)).unwrap_or(host.as_str());
        host.as_str() == pod.dns_name || name.strip_suffix(".svc").unwrap_or(name) == qualified
    }

    /// Returns whether a name that matches no Service can mean nothing else. The Services of other tenants always seem
    /// to exist, so that a pod cannot list them.
    fn is_missing(&self, host: &Host) -> bool {
        let table = self.router.addresses;
        let Some(domain) = table.domain() else { return false };
        if self.router.targets(host).next().is_some() {
            return false;
        }

        let own = self.router.tenant();
        match (host.kind(), host.as_str().strip_suffix(domain)) {
            (HostKind::Workload { name, tenant: None }, _) => !table.pods.has_workload(&format!("{name}.{own}.nova")),
            (HostKind::Service { tenant }, _) => tenant == own,
            // The remaining forms result from appending search domains to a missing name.
            _ if host.as_str().contains(&format!(".svc{domain}.")) => true,
            (_, Some(name)) => match name.strip_suffix(".svc").map(|name| name.rsplit_once('.')) {
                Some(Some((_, tenant))) => tenant == own || tenant == "svc",
                _ => !name.ends_with(".pod"),
            },
            (_, None) => false,
        }
    }

    /// Returns whether `host` is the name of an absent pod, with or without a search domain. A resolver tries each of
    /// those in turn, so all must fail. Otherwise software that gossips addresses could spread a synthetic one.
    fn names_absent_member(&self, host: &Host) -> bool {
        if !starts_with_member_name(host) || self.router.targets(host).next().is_some() {
            return false;
        }

        let shorter = self.router.addresses.strip_later_search_domains(host);
        let names = std::iter::once(host.clone()).chain(shorter);
        names.flat_map(|name| self.router.find(&name, 0)).any(|Match { service, pod }| {
            let is_absent = pod.is_some_and(|pod| !service.has_pod(pod.as_str()));
            is_absent && (service.is_in(self.router.tenant()) || self.is_visible(&service))
        })
    }

    fn is_visible(&self, service: &Service) -> bool {
        let is_outside_visible = || service.is_named() && self.may_look_up(&service.host);
        let has_visible_backend = || service.backend_hosts().any(|host| self.may_look_up(host));
        service.external_name.is_none() && (has_visible_backend() || is_outside_visible())
    }

    fn visible_backends<'s>(&self, service: &'s Service) -> impl Iterator<Item = &'s Backend> {
        service.backends.iter().filter(|backend| self.may_look_up(&backend.host))
    }

    fn may_look_up(&self, host: &Host) -> bool {
        self.decider.would_allow(self.caller.pod_uid.as_str(), Input::egress_lookup(self.router.caller, host))
    }
}

/// Returns whether a rule for `host` works only if the supervisor sees that name, and not an address.
fn needs_name(host: &Host, target: &EgressTarget) -> bool {
    target.intercepts() || host.kind() == HostKind::Public
}

/// Returns whether the first label of `host` ends in a number, like `db-0` or `10-0-0-7`. Other names that have a
/// Service's name in second place are more likely to be external, like `primary.db.example.com`.
fn starts_with_member_name(host: &Host) -> bool {
    let label = host.as_str().split('.').next().unwrap_or_default();
    label.rsplit_once('-').is_some_and(|(_, ordinal)| ordinal.parse::<u32>().is_ok())
}

fn is_queried(question: &Question, port: &ServicePort) -> bool {
    let protocol = if port.is_udp { "udp" } else { "tcp" };
    question.name == question.host || question.name.as_str() == format!("_{}._{protocol}.{}", port.name, question.host)
}

fn a_records(addresses: Vec<Ipv4Addr>) -> Answer {
    Answer::Records(addresses.into_iter().take(MAX_RECORDS).map(|address| RData::A(A(address))).collect())
}

fn srv_record(port: u16, target: &str) -> Option<RData> {
    Some(RData::SRV(SRV::new(0, 1, port, absolute_name(target)?)))
}

fn absolute_name(name: &str) -> Option<Name> {
    Name::from_ascii(format!("{name}.")).ok()
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(v4) = address { Some(v4) } else { None }
}
