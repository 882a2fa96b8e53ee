//! The addresses of Services and host services, and the checks that depend on the cluster.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use nova_audit::{DetailCode, Reason};
use nova_engine::data::EgressTarget;
use nova_model::host::{Host, HostKind};
use nova_model::ssrf_guard::{DestinationKind, ForbiddenReason};

use super::happy_eyeballs::shuffle;
use super::resolve::{CheckedAddrs, SourceAddrs};
use super::{Dialer, UpstreamDialError};
use crate::authz::Permit;
use crate::endpoint::addresses::{Route, Service};
use crate::endpoint::owner::AddressOwner;
use crate::net::outbound;

const NO_READY_REPLICA: UpstreamDialError =
    UpstreamDialError::from_detail(Reason::ResolveFailed, DetailCode::NoReadyReplica);
const NO_ADDRESS_TABLE: UpstreamDialError =
    UpstreamDialError::from_detail(Reason::ResolveFailed, DetailCode::NoAddressTable);

impl Dialer {
    /// Returns the address that the operator has given a host service.
    pub(super) fn resolve_host_service(&self, host: &Host, port: u16) -> Result<CheckedAddrs, UpstreamDialError> {
        let table = self.endpoints.addresses().load();
        let service =
            table.host_services.iter().find(|service| service.host == *host && service.address.port() == port);
        let addr =
            service.ok_or(UpstreamDialError::from_detail(Reason::ResolveFailed, DetailCode::NoHostService))?.address;

        self.check_configured(&[addr.ip()], port)
    }

    /// Returns the addresses of one of the `loopback_names`, if the rule's host `granted` is exactly that name.
    pub(super) fn resolve_loopback_name(
        &self,
        name: &str,
        granted: &str,
        port: u16,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        if granted != name {
            return Err(UpstreamDialError::from_detail(Reason::NameForbidden, DetailCode::LoopbackName));
        }

        // A server that listens on `localhost` may have only one of them.
        self.check_configured(&[Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()], port)
    }

    /// Checks addresses that the operator has configured. Only here does the SSRF guard admit the node.
    pub(super) fn check_configured(&self, ips: &[IpAddr], port: u16) -> Result<CheckedAddrs, UpstreamDialError> {
        let allowed: Vec<_> = ips.iter().map(|ip| SocketAddr::new(*ip, port)).collect();
        for addr in &allowed {
            let result = match self.guard.check(addr.ip(), DestinationKind::Literal) {
                _ if self.is_own_listener(*addr) => Err(ForbiddenReason::OwnListener),
                Err(ForbiddenReason::Loopback | ForbiddenReason::LinkLocal) => Ok(()),
                result => result,
            };
            result.map_err(|reason| UpstreamDialError::forbidden(reason, addr.ip(), port))?;
        }

        Ok(CheckedAddrs { allowed, forbidden: Vec::new() })
    }

    /// Returns the checked addresses of the part of a Service that `permit` is for.
    pub(super) fn resolve_service(
        &self,
        permit: &Permit,
        route: &Route,
        target: &EgressTarget,
        sources: SourceAddrs,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        let service =
            self.endpoints.addresses().load().current(route, &self.endpoints.peek()).ok_or(NO_READY_REPLICA)?;
        let is_limited = permit.is_audit_only() || permit.ceilings().is_some();
        if is_limited && route.is_outside() && service.is_in(permit.tenant()) {
            return self.resolve_own_service(permit, &service, route, target, sources);
        }

        let mut addrs = service.addresses(route);
        shuffle(&mut addrs);
        let port = addrs.first().ok_or(NO_READY_REPLICA)?.port();
        let ips: Vec<_> = addrs.iter().map(SocketAddr::ip).collect();
        if !route.is_outside() {
            let ips = self.limit_to_ceilings(permit, &service, ips, port)?;
            return self.check_addresses(&ips, port, target, sources);
        }

        if permit.is_audit_only() && !route.has_declared_port() {
            return Err(UpstreamDialError::from_detail(Reason::AddressForbidden, DetailCode::UndeclaredPort));
        }
        if route.replaces_cluster_ip() {
            // The rule names the cluster IP, and these are the pods that it leads to.
            if !permit.is_audit_only() {
                self.check_addresses(&route.service.cluster_ips, route.port, target, sources)?;
            }
            return self.check_ordinary_pods(addrs, sources);
        }

        let checked = if permit.is_audit_only() {
            self.check_addresses(&ips, port, &any_address(port), sources)?
        } else {
            self.check_addresses(&ips, port, target, sources)?
        };
        checked.allowed.iter().try_for_each(|addr| self.ensure_not_workload(*addr))?;
        Ok(checked)
    }

    /// Checks an address that a connection without mTLS is about to use, other than through a Service.
    pub(super) fn check_in_cluster(&self, permit: &Permit, addr: SocketAddr) -> Result<(), UpstreamDialError> {
        self.check_ceilings(permit, addr.ip(), Some(addr.port()))?;
        self.ensure_not_workload(addr)
    }

    pub(super) fn check_ceilings(
        &self,
        permit: &Permit,
        ip: IpAddr,
        port: Option<u16>,
    ) -> Result<(), UpstreamDialError> {
        let translated = self.guard.translate(ip);
        let table = self.endpoints.addresses().load();
        let owner = self.endpoints.owner_of(translated);
        let tenant = table.cluster_ip_tenant(translated).or_else(|| owner.as_ref()?.tenant());

        if permit.is_within_ceilings(translated, port, tenant) {
            return Ok(());
        }
        Err(UpstreamDialError::for_addr(Reason::Ceiling, SocketAddr::new(ip, port.unwrap_or(0))))
    }

    /// Leaves out the addresses of a workload that were listed by hand and that a ceiling forbids. mTLS would fail
    /// there, but the attempt already shows whether a port is open. Fails if no address remains.
    fn limit_to_ceilings(
        &self,
        permit: &Permit,
        service: &Service,
        ips: Vec<IpAddr>,
        port: u16,
    ) -> Result<Vec<IpAddr>, UpstreamDialError> {
        if permit.ceilings().is_none() {
            return Ok(ips);
        }

        let unconfirmed: HashSet<_> = service.unconfirmed_ips().collect();
        let mut allowed = Vec::new();
        let mut failure = NO_READY_REPLICA;
        for ip in ips {
            let checked = if unconfirmed.contains(&ip) { self.check_ceilings(permit, ip, Some(port)) } else { Ok(()) };
            match checked {
                Ok(()) => allowed.push(ip),
                Err(error) => failure = error,
            }
        }

        if allowed.is_empty() { Err(failure) } else { Ok(allowed) }
    }

    /// Returns the checked endpoints of a Service of the caller's own tenant, which can list any address. Its cluster
    /// IP is not used, because kube-proxy might forward to an address that was not checked.
    fn resolve_own_service(
        &self,
        permit: &Permit,
        service: &Service,
        route: &Route,
        target: &EgressTarget,
        sources: SourceAddrs,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        let mut addrs = service.endpoint_addresses(route);
        shuffle(&mut addrs);

        let manual: HashSet<_> = service.manual_ips().collect();
        for addr in addrs.iter().filter(|addr| manual.contains(&addr.ip())) {
            self.check_ceilings(permit, addr.ip(), Some(addr.port()))?;
            if permit.is_audit_only() {
                let forbidden = |reason| UpstreamDialError::forbidden(reason, addr.ip(), addr.port());
                self.check_address(addr.ip(), target).map_err(forbidden)?;
            }
        }

        if permit.is_audit_only() || addrs.is_empty() {
            return self.check_ordinary_pods(addrs, sources);
        }

        // The rule limits the addresses that the Service's name has.
        if service.is_headless() {
            let ips: Vec<_> = addrs.iter().map(SocketAddr::ip).collect();
            addrs = self.check_addresses(&ips, route.port, target, sources)?.allowed;
        } else {
            self.check_addresses(&service.cluster_ips, route.port, target, sources)?;
        }
        self.check_ordinary_pods(addrs, sources)
    }

    /// Leaves out the forbidden addresses, which are usually stale, and fails only if none remains.
    fn check_ordinary_pods(
        &self,
        addrs: Vec<SocketAddr>,
        sources: SourceAddrs,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        let mut checked = CheckedAddrs { allowed: Vec::new(), forbidden: Vec::new() };
        for addr in addrs.into_iter().filter(|addr| sources.for_destination(addr.ip()).is_some()) {
            let guarded = self.check_addresses(&[addr.ip()], addr.port(), &any_address(addr.port()), sources);
            match guarded.and_then(|_| self.ensure_not_workload(addr)) {
                Ok(()) => checked.allowed.push(addr),
                Err(failure) => checked.forbidden = vec![failure],
            }
        }

        if checked.allowed.is_empty() {
            return Err(checked.forbidden.pop().unwrap_or(NO_READY_REPLICA));
        }
        Ok(checked)
    }

    /// Waits for the first address table if it decides whether `addrs` may be used without mTLS. Fails without it.
    ///
    /// A named host with public addresses does not wait, so that a slow node agent does not stop calls to the internet.
    pub(super) async fn wait_for_owners(
        &self,
        addrs: &[SocketAddr],
        target: &EgressTarget,
    ) -> Result<(), UpstreamDialError> {
        let is_by_address = matches!(target, EgressTarget::Cidr { .. });
        let Some(addr) = addrs.iter().find(|addr| is_by_address || self.is_internal(addr.ip())) else { return Ok(()) };

        if self.endpoints.addresses().wait_for_table().await {
            return Ok(());
        }
        Err(UpstreamDialError { addr: Some(*addr), ..NO_ADDRESS_TABLE })
    }

    /// Keeps plaintext away from workloads.
    pub(super) fn ensure_not_workload(&self, addr: SocketAddr) -> Result<(), UpstreamDialError> {
        if self.leads_to_workload(addr.ip()) {
            return Err(UpstreamDialError::forbidden(ForbiddenReason::NovaPod, addr.ip(), addr.port()));
        }
        Ok(())
    }

    fn leads_to_workload(&self, ip: IpAddr) -> bool {
        let ip = self.guard.translate(ip);
        match self.endpoints.owner_of(ip) {
            Some(AddressOwner::Workload { .. } | AddressOwner::UnlistedWorkload) => true,
            // Another node's claim to a public address blocks nothing.
            Some(AddressOwner::ReportedWorkload { .. }) => self.is_internal(ip),
            Some(AddressOwner::Ordinary(_)) | None => false,
        }
    }

    fn is_internal(&self, ip: IpAddr) -> bool {
        let ip = self.guard.translate(ip);
        Host::from(ip).kind() == HostKind::Private || self.guard.is_lab(ip)
    }

    fn is_own_listener(&self, addr: SocketAddr) -> bool {
        let endpoints = self.endpoints.load();
        let has_published_port = endpoints.iter().any(|endpoint| {
            let spec = endpoint.spec();
            spec.workload.ports.iter().filter_map(|port| port.listen).any(|own| own.port() == addr.port())
        });

        let is_published = has_published_port && outbound::is_local(addr.ip()).unwrap_or(true);
        is_published || endpoints.by_ip(addr.ip()).is_some() || self.addressing.nominal_listener(addr) != addr
    }
}

/// Returns a target under which the SSRF guard admits private addresses, as it does those that a rule lists.
pub(super) fn any_address(port: u16) -> EgressTarget {
    EgressTarget::Cidr { cidr: ipnet::IpNet::default(), port, udp: false }
}
