//! Resolves a permitted host to the addresses that may be dialed, applying the SSRF guard.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_audit::{DetailCode, Reason};
use nova_engine::data::EgressTarget;
use nova_model::State;
use nova_model::host::{Host, HostKind};
use nova_model::ssrf_guard::{DestinationKind, ForbiddenReason};
use nova_proto::ids::SpiffeId;
use nova_supervisor_config::FakeIpPolicy;

use super::happy_eyeballs::{interleave_families, shuffle};
use super::refresh::refresh;
use super::{Dialer, UpstreamDialError, destination};
use crate::authz::Permit;
use crate::endpoint::{Endpoint, EndpointStage};
use crate::limits::addresses::{Address, AddressSet};
use crate::limits::dns_cache::ResolvedName;
use crate::net::addressing::{Addressing, host_ipv6_source};
use crate::net::dns::{AddressFamilies, LookupError, WorkloadResolver};
use crate::net::outbound;

/// Maximum number of addresses attempted per dial. The SSRF guard still checks all of them.
pub(super) const MAX_DIAL_ADDRESSES: usize = 8;
/// Maximum labels and bytes a name may prepend to a wildcard rule's domain. Limits DNS exfiltration.
const MAX_WILDCARD_LABELS: usize = 3;
const MAX_WILDCARD_BYTES: usize = 100;
/// How long a name sent to a parent proxy is cached, and so exempt from the DNS query rate limit.
const PROXIED_NAME_TTL: Duration = Duration::from_mins(1);
/// How long a workload on this node resolves without DNS after a lookup of its name has failed.
const LOCAL_FALLBACK_TTL: Duration = Duration::from_secs(5);

/// A workload's source address for each IP family.
#[derive(Debug, Clone, Copy)]
pub(super) struct SourceAddrs {
    v4: Option<IpAddr>,
    v6: Option<IpAddr>,
}

/// The addresses of a name, after the SSRF guard has checked them.
pub(super) struct CheckedAddrs {
    pub(super) allowed: Vec<SocketAddr>,
    pub(super) forbidden: Vec<UpstreamDialError>,
}

impl SourceAddrs {
    /// Returns the source address to use when dialing `address`.
    pub(super) fn for_destination(self, address: IpAddr) -> Option<IpAddr> {
        match address {
            IpAddr::V4(_) => self.v4,
            // A host has this address even without IPv6 connectivity.
            IpAddr::V6(v6) if v6.is_loopback() => self.v6.or(Some(address)),
            IpAddr::V6(_) => self.v6,
        }
    }

    fn families(self) -> AddressFamilies {
        AddressFamilies { v4: self.v4.is_some(), v6: self.v6.is_some() }
    }
}

impl Dialer {
    /// Returns the addresses to bind for the caller's traffic. With loopback routes they are wildcards, so that the
    /// kernel selects an address of the host.
    pub(super) fn source_addrs(&self, caller: &Endpoint) -> SourceAddrs {
        if self.addressing != Addressing::Routed {
            return SourceAddrs { v4: Some(Ipv4Addr::UNSPECIFIED.into()), v6: host_ipv6_source() };
        }
        let spec = caller.spec();
        SourceAddrs { v4: spec.ips().find(IpAddr::is_ipv4), v6: spec.ips().find(IpAddr::is_ipv6) }
    }

    /// Resolves the destination of `permit`, or its parent proxy, and updates `known` with the result.
    pub(super) async fn resolve_destination(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        known: &AddressSet,
        canonical: &mut Option<Arc<str>>,
    ) -> Result<Vec<Arc<Address>>, UpstreamDialError> {
        let (host, port) = destination(permit)?;
        let sources = self.source_addrs(caller);
        let target = permit.target().ok_or(UpstreamDialError::new(Reason::NoGrant))?;
        let checked = match self.parents.next_hop(target, host).parent()? {
            None => self.resolve_direct(permit, target, caller, canonical).await,
            Some(parent) => self.resolve_proxy(parent, host, port, target, caller, sources).await,
        };

        if !permit.has_replicas() {
            return Ok(known.set_external(&checked?.allowed));
        }
        if checked.as_ref().is_err_and(|failure| failure.means_no_address()) {
            known.set_replicas(&[], Vec::new());
        }

        checked.map(|checked| known.set_replicas(&checked.allowed, checked.forbidden))
    }

    /// Returns the checked addresses of the permit's Service, or else of its host.
    pub(super) async fn resolve_direct(
        &self,
        permit: &Permit,
        target: &EgressTarget,
        caller: &Endpoint,
        canonical: &mut Option<Arc<str>>,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        let (host, port) = destination(permit)?;
        let sources = self.source_addrs(caller);
        if let Some(host) = permit.input().host()
            && matches!((host.kind(), target), (HostKind::HostService(_), EgressTarget::External { .. }))
        {
            return self.resolve_host_service(host, port);
        }
        if let EgressTarget::External { host: granted, .. } = target
            && self.loopback_names.iter().any(|name| name == host)
        {
            return self.resolve_loopback_name(host, granted, port);
        }
        if let Some(route) = permit.route().filter(|route| !route.is_external_name()) {
            return self.resolve_service(permit, route, target, sources);
        }

        let checked = self.resolve_addresses(host, port, target, caller, sources, canonical).await?;
        if !matches!(target, EgressTarget::Workload { .. }) {
            self.wait_for_owners(&checked.allowed, target).await?;
            checked.allowed.iter().try_for_each(|addr| self.check_in_cluster(permit, *addr))?;
        }
        Ok(checked)
    }

    /// Resolves `host` once and checks every resulting address.
    ///
    /// `canonical` is set to the canonical name even if the addresses are rejected.
    pub(super) async fn resolve_addresses(
        &self,
        host: &str,
        port: u16,
        target: &EgressTarget,
        caller: &Endpoint,
        sources: SourceAddrs,
        canonical: &mut Option<Arc<str>>,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        let found = match (host.trim_matches(['[', ']']).parse(), target) {
            (Ok(literal), _) => static_addresses([literal]),
            // Aliases exist only in the policy, so look up the fully qualified name.
            (Err(_), EgressTarget::Workload { host: full, spiffe_id, .. }) => {
                self.lookup_workload(full, spiffe_id, caller, sources).await?
            }
            (Err(_), _) => {
                check_name(host, target)?;
                self.lookup(host, caller, sources).await?
            }
        };

        *canonical = found.canonical;
        self.check_addresses(&found.addresses, port, target, sources)
    }

    /// Applies the SSRF guard to the addresses of one destination.
    ///
    /// A workload's forbidden addresses are left out: they are usually stale, and mTLS authenticates the others. For
    /// any other host, one forbidden address rejects the whole name: a DNS answer that mixes public and private
    /// addresses is an attack or a misconfiguration, and often nothing authenticates the other half.
    pub(super) fn check_addresses(
        &self,
        found: &[IpAddr],
        port: u16,
        target: &EgressTarget,
        sources: SourceAddrs,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        // Treat IPv4-mapped addresses as IPv4, including for source address selection.
        let mut addresses = Vec::new();
        let mut forbidden = Vec::new();
        for address in found.iter().map(IpAddr::to_canonical) {
            match self.check_address(address, target) {
                Ok(()) => addresses.push(address),
                Err(reason) => forbidden.push(UpstreamDialError::forbidden(reason, address, port)),
            }
        }

        let is_workload = matches!(target, EgressTarget::Workload { .. });
        if let Some(failure) = forbidden.first()
            && (!is_workload || addresses.is_empty())
        {
            return Err(*failure);
        }

        forbidden.truncate(MAX_DIAL_ADDRESSES);
        let mut usable = interleave_families(&addresses);
        usable.retain(|address| sources.for_destination(*address).is_some());

        if usable.is_empty() {
            return Err(UpstreamDialError::from_detail(Reason::ResolveFailed, LookupError::NoAddress.detail()));
        }

        if !is_workload {
            // Check only the addresses to be dialed: each check queries the kernel, and a name may have thousands of
            // addresses.
            usable.truncate(MAX_DIAL_ADDRESSES);
            for address in &usable {
                self.ensure_not_local(*address)
                    .and_then(|()| self.ensure_not_neighbour(*address, target))
                    .map_err(|reason| UpstreamDialError::forbidden(reason, *address, port))?;
            }
        }

        Ok(CheckedAddrs {
            allowed: usable.into_iter().map(|address| SocketAddr::new(address, port)).collect(),
            forbidden,
        })
    }

    /// Checks whether `host` may be sent to a parent proxy.
    ///
    /// The proxy resolves the name itself, which allows the same exfiltration as a local lookup, so the same name
    /// checks and rate limit apply.
    pub(super) async fn check_proxied_name(
        parent: &str,
        host: &str,
        target: &EgressTarget,
        caller: &Endpoint,
    ) -> Result<(), UpstreamDialError> {
        check_name(host, target)?;

        // The space prevents collisions with locally resolved names.
        let cache_key = format!("{parent} {host}");
        if caller.dns_cache.get(&cache_key).is_none() {
            let delay = caller.charge_lookup().ok_or(UpstreamDialError::new(Reason::LimitNames))?;
            tokio::time::sleep(delay).await;
            caller.dns_cache.insert(&cache_key, &static_addresses([]), PROXIED_NAME_TTL);
        }

        Ok(())
    }

    /// Resolves a workload by static names, its listed pods, its Services, DNS, and then this node's endpoints.
    async fn lookup_workload(
        &self,
        name: &str,
        workload: &SpiffeId,
        caller: &Endpoint,
        sources: SourceAddrs,
    ) -> Result<ResolvedName, UpstreamDialError> {
        if let Some(fixed) = self.resolver.static_addresses(name) {
            return Ok(static_addresses(fixed));
        }

        let no_name = UpstreamDialError::from_detail(Reason::ResolveFailed, LookupError::NoName.detail());
        if self.addressing != Addressing::Routed {
            // No DNS server knows nominal addresses.
            return self.local_addresses(workload).ok_or(no_name);
        }

        let table = self.endpoints.addresses();
        if table.is_awaited() {
            if let Some(local) = self.local_addresses(workload) {
                return Ok(local);
            }
            table.wait_for_table().await;
        }

        if let Some(listed) = table.load().pods.replicas(name) {
            return self.ready_addresses(workload, &listed);
        }
        if let Some(listed) = table.load().cluster_addresses(name) {
            return shuffled(listed);
        }

        // The space prevents collisions with resolved names.
        let fallback_key = format!(" {name}");
        let skips_dns = !self.resolver.has_servers() || caller.dns_cache.get(&fallback_key).is_some();
        if skips_dns && let Some(local) = self.local_addresses(workload) {
            return Ok(local);
        }

        self.lookup(name, caller, sources).await.or_else(|error| {
            let local = self.local_addresses(workload).ok_or(error)?;
            caller.dns_cache.insert(&fallback_key, &static_addresses([]), LOCAL_FALLBACK_TTL);
            Ok(local)
        })
    }

    /// Merges a workload's listed addresses with its endpoints on this node, whose state is more recent.
    fn ready_addresses(&self, workload: &SpiffeId, listed: &[IpAddr]) -> Result<ResolvedName, UpstreamDialError> {
        let mut ready = listed.to_vec();
        let mut standby = Vec::new();
        let endpoints = self.endpoints.load();
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.spec().workload.spiffe_id == *workload) {
            let spec = endpoint.spec();
            ready.retain(|address| spec.ips().all(|own| own != *address));

            if endpoint.stage() == EndpointStage::Serving {
                ready.extend(spec.ips());
            } else if spec.state == State::Ready {
                // While this instance starts or stops, the node's other instance may serve the endpoint.
                standby.extend(spec.ips());
            }
        }

        shuffled(if ready.is_empty() { standby } else { ready })
    }

    /// Returns a workload's addresses on this node.
    ///
    /// Endpoints that are starting or stopping are sorted last rather than omitted, because another instance may be
    /// serving them.
    fn local_addresses(&self, workload: &SpiffeId) -> Option<ResolvedName> {
        let endpoints = self.endpoints.load();
        let mut found: Vec<_> =
            endpoints.iter().filter(|endpoint| endpoint.spec().workload.spiffe_id == *workload).collect();
        shuffle(&mut found);
        found.sort_by_key(|endpoint| endpoint.stage() != EndpointStage::Serving);
        let addresses: Vec<IpAddr> =
            found.into_iter().flat_map(|endpoint| endpoint.spec().ips().collect::<Vec<_>>()).collect();
        (!addresses.is_empty()).then(|| static_addresses(addresses))
    }

    /// Returns the statically configured addresses in order, or else the DNS addresses shuffled.
    ///
    /// A cached DNS answer serves many dials, and shuffling spreads them over all replicas.
    pub(super) async fn lookup(
        &self,
        name: &str,
        caller: &Endpoint,
        sources: SourceAddrs,
    ) -> Result<ResolvedName, UpstreamDialError> {
        if let Some(fixed) = self.resolver.static_addresses(name) {
            return Ok(static_addresses(fixed));
        }
        let found = self.resolve_cached(name, caller, sources).await?;
        let mut addresses = found.addresses.to_vec();
        shuffle(&mut addresses);
        Ok(ResolvedName { addresses: addresses.into(), ..found })
    }

    /// Resolves `name` from the endpoint's cache, or with a rate-limited DNS query.
    async fn resolve_cached(
        &self,
        name: &str,
        caller: &Endpoint,
        sources: SourceAddrs,
    ) -> Result<ResolvedName, UpstreamDialError> {
        if let Some(cached) = caller.dns_cache.get(name) {
            return Ok(cached);
        }

        let started_at = Instant::now();
        let delay = caller.charge_lookup().ok_or(UpstreamDialError::new(Reason::LimitNames))?;
        if !delay.is_zero() {
            tokio::select! {
                found = caller.dns_cache.wait_for_lookup(name, started_at) => {
                    caller.refund_lookup();
                    return Ok(found);
                }
                () = tokio::time::sleep(delay) => {}
            }
        }

        let found = refresh(&self.resolver_for(caller), &caller.dns_cache, name, sources.families()).await;
        found.map_err(|error| UpstreamDialError::from_detail(Reason::ResolveFailed, error.detail()))
    }

    pub(super) fn resolver_for(&self, caller: &Endpoint) -> WorkloadResolver {
        let sources = self.source_addrs(caller);
        self.resolver.for_workload(|server| sources.for_destination(server))
    }

    pub(super) fn check_address(&self, address: IpAddr, target: &EgressTarget) -> Result<(), ForbiddenReason> {
        let local_owner =
            self.endpoints.load().by_ip(address).map(|endpoint| endpoint.spec().workload.spiffe_id.clone());
        match (target, local_owner) {
            // Our own listeners are reachable only through a rule that names the workload at that address.
            (EgressTarget::Workload { spiffe_id, .. }, Some(owner)) if owner == *spiffe_id => Ok(()),
            (_, Some(_)) => Err(ForbiddenReason::OwnListener),
            // The workload may be served by another instance on this node.
            (EgressTarget::Workload { .. }, None) => self.guard.check(address, DestinationKind::Workload),
            (EgressTarget::Cidr { .. }, None) => self.guard.check(address, DestinationKind::Literal),
            (EgressTarget::External { addresses, .. }, None) => {
                let listed = addresses.iter().any(|net| net.contains(&address));
                let kind = if listed { DestinationKind::Literal } else { DestinationKind::External };
                match self.guard.check(address, kind) {
                    Err(ForbiddenReason::FakeIp) if self.allows_fake_ip(target) => Ok(()),
                    result => result,
                }
            }
        }
    }

    fn allows_fake_ip(&self, target: &EgressTarget) -> bool {
        match self.fake_ip {
            FakeIpPolicy::Listed => false,
            FakeIpPolicy::NamedHosts => !target.is_any_host(),
            FakeIpPolicy::AnyHost => true,
        }
    }

    /// Checks a ping target, using the same checks as for a connection to an address named by a rule.
    pub(super) fn check_ping_target(&self, address: IpAddr) -> Result<(), ForbiddenReason> {
        if self.endpoints.load().by_ip(address).is_some() {
            return Err(ForbiddenReason::OwnListener);
        }
        self.guard.check(address, DestinationKind::Literal)?;
        self.ensure_not_local(address)
    }

    /// Treats the hosts of an attached IPv6 network as private. Unlike in IPv4, a LAN usually has global addresses.
    fn ensure_not_neighbour(&self, address: IpAddr, target: &EgressTarget) -> Result<(), ForbiddenReason> {
        let EgressTarget::External { addresses, .. } = target else { return Ok(()) };
        let is_exempt = self.guard.is_lab(address) || addresses.iter().any(|net| net.contains(&address));
        if is_exempt || !self.guard.is_native_ipv6(address) {
            return Ok(());
        }

        if outbound::is_on_link(address).unwrap_or(true) { Err(ForbiddenReason::Private) } else { Ok(()) }
    }

    /// Rejects this node's own addresses, which would expose local services to the guest. Not applied to workload
    /// targets.
    fn ensure_not_local(&self, address: IpAddr) -> Result<(), ForbiddenReason> {
        if self.guard.is_lab(address) {
            return Ok(());
        }
        // Fail closed if the check itself fails.
        let is_own = self.endpoints.is_node_address(address) || outbound::is_local(address).unwrap_or(true);
        if is_own { Err(ForbiddenReason::OwnAddress) } else { Ok(()) }
    }
}

/// Shuffles the ready addresses that the node agent has listed. Fails if there are none.
fn shuffled(mut addresses: Vec<IpAddr>) -> Result<ResolvedName, UpstreamDialError> {
    if addresses.is_empty() {
        return Err(UpstreamDialError::from_detail(Reason::ResolveFailed, DetailCode::NoReadyReplica));
    }
    shuffle(&mut addresses);
    Ok(static_addresses(addresses))
}

/// Wraps addresses that did not come from DNS.
fn static_addresses(addresses: impl Into<Arc<[IpAddr]>>) -> ResolvedName {
    ResolvedName { addresses: addresses.into(), canonical: None }
}

/// Rejects names of the local host or a metadata service, and wildcard matches that exceed the limits.
pub(super) fn check_name(host: &str, target: &EgressTarget) -> Result<(), UpstreamDialError> {
    let reject = |detail| Err(UpstreamDialError::from_detail(Reason::NameForbidden, detail));
    if Host::parse(host).is_ok_and(|host| host.is_special_name()) {
        return reject(DetailCode::SpecialName);
    }

    // The limits keep data out of names, which is pointless if the caller may reach a server of its own.
    if target.is_any_host() {
        return Ok(());
    }

    let EgressTarget::External { host: granted, .. } = target else { return Ok(()) };
    let Some(prefix) = granted.strip_prefix('*').and_then(|suffix| host.strip_suffix(suffix)) else { return Ok(()) };
    if prefix.split('.').count() > MAX_WILDCARD_LABELS {
        return reject(DetailCode::NameLabels);
    }
    if prefix.len() > MAX_WILDCARD_BYTES {
        return reject(DetailCode::NameLength);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use nova_engine::data::UpstreamTls;

    use super::*;

    fn rejection_detail(granted: &str, host: &str) -> Option<DetailCode> {
        let target = EgressTarget::External {
            host: granted.to_owned(),
            port: 443,
            tls: UpstreamTls::Passthrough,
            ca: None,
            spiffe_id: None,
            addresses: Vec::new(),
            intercept: false,
            sni_optional: false,
            grpc: false,
            via: None,
            app_credentials: Default::default(),
            additional_credentials: Vec::new(),
            deny_get_body: false,
            udp: false,
        };
        check_name(host, &target).err().map(|failure| failure.detail.unwrap())
    }

    #[test]
    fn limits_wildcard_labels_and_bytes() {
        let label = "x".repeat(50);
        assert_eq!(rejection_detail("*.example.com", "a.b.c.example.com"), None);
        assert_eq!(rejection_detail("*.example.com", "a.b.c.d.example.com"), Some(DetailCode::NameLabels));
        assert_eq!(rejection_detail("*.example.com", &format!("{label}.{}.example.com", &label[1..])), None);
        assert_eq!(
            rejection_detail("*.example.com", &format!("{label}.{label}.example.com")),
            Some(DetailCode::NameLength)
        );
        let deep = "a.b.c.d.e.example.com";
        assert_eq!(rejection_detail(deep, deep), None, "limits apply only to wildcard rules");
    }

    #[test]
    fn rejects_special_names_despite_grant() {
        for name in ["localhost", "a.localhost", "metadata.google.internal", "instance-data"] {
            assert_eq!(rejection_detail(name, name), Some(DetailCode::SpecialName));
        }
        assert_eq!(rejection_detail("*.internal", "metadata.google.internal"), Some(DetailCode::SpecialName));
    }
}
