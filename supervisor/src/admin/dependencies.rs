//! Derives a workload's fixed dependencies from its egress rules. A dependency only gives a destination an address in
//! the guest, and each call to it is still authorized.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use nova_engine::data::{EgressTarget, NodeData};
use nova_engine::input::Input;
use nova_engine::transport::{HTTP_PORT, HTTPS_PORT, TunnelRules, choose_port};
use nova_model::MAX_DEPENDENCIES;
use nova_model::host::Host;
use nova_proto::admin::supervisor::{DependenciesView, SkipReason, SkippedDestination};
use nova_proto::admin::{AdminError, ErrorCode};
use nova_proto::guest::Dependency;

/// The order in which destinations get an address. A full list loses alternative spellings first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    ShortName,
    OnlyName,
    /// The qualified name of a workload that also has a short one.
    QualifiedName,
    /// Port 80, for URLs without a port.
    DefaultPort,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    priority: Priority,
    host: &'a str,
    port: u16,
    rule: &'a str,
}

/// The destinations of one workload's rules.
struct Destinations<'a> {
    data: &'a NodeData,
    workload: &'a str,
    candidates: BTreeSet<Candidate<'a>>,
    skipped: BTreeSet<SkippedDestination>,
}

/// Returns the dependencies of `workload`, which is written `tenant/name`. Fails if `data` does not cover it.
pub(super) fn derive(data: &NodeData, workload: &str) -> Result<DependenciesView, AdminError> {
    if !workload.contains('/') {
        let message = format!("workload {workload:?} has no tenant");
        return Err(AdminError::new(ErrorCode::BadInput, message, "write it as TENANT/WORKLOAD"));
    }
    if !data.workloads.contains_key(workload) {
        let message = format!("the active bundle does not cover workload {workload:?}");
        let remedy = "check the name, or publish a bundle that places the workload on this node";
        return Err(AdminError::new(ErrorCode::NotFound, message, remedy));
    }

    let mut destinations = Destinations { data, workload, candidates: BTreeSet::new(), skipped: BTreeSet::new() };
    for (rule, target) in data.all_targets(workload) {
        destinations.add_target(rule, target);
    }

    for range in data.egress_tables(workload).flat_map(|table| &table.icmp) {
        for rule in &range.rules {
            destinations.skip(&rule.id, &range.cidr.to_string(), None, SkipReason::Icmp);
        }
    }

    Ok(destinations.assign_addresses())
}

impl<'a> Destinations<'a> {
    fn add_target(&mut self, rule: &'a str, target: &'a EgressTarget) {
        match target {
            EgressTarget::Cidr { cidr, port, .. } => {
                self.skip(rule, &cidr.to_string(), Some(*port), SkipReason::Address)
            }
            EgressTarget::External { host, port, udp: true, .. } => self.skip(rule, host, Some(*port), SkipReason::Udp),
            EgressTarget::External { host, port, .. } => {
                self.add(Candidate { priority: Priority::OnlyName, host, port: *port, rule });
            }
            EgressTarget::Workload { host, aliases, port, .. } => {
                for alias in aliases {
                    self.add(Candidate { priority: Priority::ShortName, host: alias, port: *port, rule });
                }

                let priority = if aliases.is_empty() { Priority::OnlyName } else { Priority::QualifiedName };
                self.add(Candidate { priority, host, port: *port, rule });
            }
        }
    }

    fn add(&mut self, candidate: Candidate<'a>) {
        let host = match self.check(candidate) {
            Ok(host) => host,
            Err(reason) => return self.skip(candidate.rule, candidate.host, Some(candidate.port), reason),
        };

        self.candidates.insert(candidate);
        if candidate.port == HTTPS_PORT
            && choose_port(self.data, self.workload, &host, HTTP_PORT, |_| None) == HTTPS_PORT
        {
            self.candidates.insert(Candidate { priority: Priority::DefaultPort, port: HTTP_PORT, ..candidate });
        }
    }

    fn check(&self, candidate: Candidate<'_>) -> Result<Host, SkipReason> {
        if candidate.host.starts_with('*') {
            return Err(SkipReason::Wildcard);
        }
        if candidate.host.len() > Dependency::MAX_HOST_LEN {
            return Err(SkipReason::Limit);
        }

        let host = Host::parse(candidate.host).map_err(|_| SkipReason::Denied)?;
        if host.address().is_some() {
            return Err(SkipReason::Address);
        }
        if TunnelRules::new(self.data, &Input::egress_connect(self.workload, &host, candidate.port)).is_empty() {
            return Err(SkipReason::Denied);
        }

        Ok(host)
    }

    fn skip(&mut self, rule: &str, host: &str, port: Option<u16>, reason: SkipReason) {
        self.skipped.insert(SkippedDestination { rule: rule.to_owned(), host: host.to_owned(), port, reason });
    }

    /// Gives each name one address. Two names cannot share one, because a request must name its dependency's host.
    fn assign_addresses(mut self) -> DependenciesView {
        let mut addresses = BTreeMap::new();
        let mut dependencies: Vec<Dependency> = Vec::new();

        for Candidate { host, port, rule, .. } in std::mem::take(&mut self.candidates) {
            if dependencies.iter().any(|listed| listed.host == host && listed.port == port) {
                continue;
            }

            match u8::try_from(addresses.len() + 1) {
                Ok(next) if dependencies.len() < MAX_DEPENDENCIES => {
                    let guest_ip = *addresses.entry(host).or_insert(Ipv4Addr::new(127, 0, 1, next));
                    dependencies.push(Dependency { host: host.to_owned(), port, guest_ip, socket: None });
                }
                _ => self.skip(rule, host, Some(port), SkipReason::Limit),
            }
        }

        dependencies.sort_by_key(Dependency::listen_addr);
        DependenciesView { dependencies, skipped: self.skipped.into_iter().collect() }
    }
}
