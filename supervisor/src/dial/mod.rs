//! Opens connections for permits. The destination is derived solely from the permit's input and granting rule, so
//! callers of this module cannot choose another.

mod balance;
mod callee;
mod failover;
mod failure;
mod happy_eyeballs;
mod health;
mod http;
mod http1;
mod http1_fallback;
mod http2;
mod keepalive;
mod key;
mod multiplexed;
mod parent;
mod ping;
mod pool;
mod protocol;
mod records;
mod refresh;
mod resolve;
mod retry_copy;
mod service;
mod tls;
mod udp;
mod version;

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nova_audit::{DetailCode, Direction, Reason};
use nova_daemon::guest::GuestStream;
use nova_engine::data::EgressTarget;
use nova_framing::MessageLimits;
use nova_model::ssrf_guard::AddressGuard;
use nova_supervisor_config::FakeIpPolicy;
use tokio::net::TcpStream;

use self::http1_fallback::Http1FallbackCache;
use self::pool::Retention;
use crate::audit::Record;
use crate::authz::{Decider, Permit};
use crate::cause::log_cause;
use crate::endpoint::addresses::Alias;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Endpoint, EndpointSpec, EndpointStage, HandshakeKind};
use crate::limits::addresses::Address;
use crate::limits::circuit_breaker::{Destination, DestinationPermit};
use crate::limits::dial_queue::Ticket;
use crate::limits::links::LinkPermit;
use crate::limits::outbound_handshakes::HandshakeQueues;
use crate::net::addressing::Addressing;
use crate::net::dns::Resolver;
use crate::net::guest::AppConnector;
use crate::net::stream::Stream;
use crate::net::{guest, outbound};
use crate::tls::{TlsVersions, TrustCell, with_certificate_failure};

pub use self::balance::Selection;
pub use self::failure::UpstreamDialError;
pub use self::health::check_health;
pub use self::http::HttpUpstream;
pub(crate) use self::http::{
    Attempt, DirectRequest, HyperRequest, OutboundRequest, ResponseTimeout, SendError, SendMarker, UpstreamResponse,
    send,
};
pub use self::http2::InterimHandler;
pub use self::key::PoolKey;
pub use self::parent::{ParentProxies, ParentProxy, ParentProxyError};
pub use self::ping::PendingPing;
pub(crate) use self::pool::SessionPools;
pub use self::pool::{ConnectionRequirements, OpenedUpstream, Pool, PooledUpstream, Pools};
pub use self::protocol::UpstreamProtocol;
pub(crate) use self::udp::UdpUpstream;

/// How long a dial waits for capacity under these limits.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a whole dial, including DNS resolution, connection attempts and handshakes.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Configuration for connections that leave the node.
pub struct EgressConfig {
    pub parents: Arc<ParentProxies>,
    /// Trust bundles for verifying callee workloads.
    pub trust: Arc<TrustCell>,
    /// TLS versions allowed for external hosts.
    pub versions: TlsVersions,
    pub addressing: Addressing,
    pub guard: AddressGuard,
    pub resolver: Resolver,
    /// Names that stand for this host's loopback addresses.
    pub loopback_names: Vec<String>,
    pub fake_ip: FakeIpPolicy,
}

/// The dialer of one data-plane thread.
pub struct Dialer {
    endpoints: Arc<EndpointTable>,
    links: AppConnector,
    addressing: Addressing,
    guard: AddressGuard,
    resolver: Resolver,
    loopback_names: Vec<String>,
    fake_ip: FakeIpPolicy,
    tls: tls::TlsOriginator,
    handshake_queues: HandshakeQueues,
    parents: Arc<ParentProxies>,
    pools: Rc<Pools>,
    http1_fallbacks: Http1FallbackCache,
    /// Sequence number of this thread's next ping. The kernel assigns each ping's identifier, so threads need not
    /// coordinate.
    next_sequence: Cell<u16>,
}

impl Dialer {
    pub fn new(endpoints: Arc<EndpointTable>, links: AppConnector, config: EgressConfig) -> Self {
        Self {
            endpoints,
            links,
            addressing: config.addressing,
            guard: config.guard,
            resolver: config.resolver,
            loopback_names: config.loopback_names,
            fake_ip: config.fake_ip,
            tls: tls::TlsOriginator::new(config.trust, config.versions),
            handshake_queues: HandshakeQueues::default(),
            parents: config.parents,
            pools: Rc::default(),
            http1_fallbacks: Http1FallbackCache::default(),
            next_sequence: Cell::new(1),
        }
    }

    pub(crate) fn addressing(&self) -> Addressing {
        self.addressing
    }

    pub(crate) fn endpoints(&self) -> &EndpointTable {
        &self.endpoints
    }

    pub(crate) fn pools(&self) -> &Rc<Pools> {
        &self.pools
    }

    /// Returns the pool for requests that `permit` grants to `caller`, with responses subject to `limits`.
    pub fn pool(
        self: &Rc<Self>,
        permit: &Permit,
        caller: &Arc<Endpoint>,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Rc<Pool> {
        let key = PoolKey::for_egress(self, permit, caller, protocol, limits);
        let pool = self.pools.get_egress(key, permit, || caller.circuit_breakers.get(&destination_key(permit)));
        if let Some(destination) = pool.balanced_destination() {
            self.refresh(permit, caller, destination);
        }

        if protocol == UpstreamProtocol::Negotiated {
            let host = permit.input().dest_host();
            let port = permit.input().dest_port();
            pool.set_http1_fallback(|| {
                self.http1_fallbacks.entry(&caller.spec().pod_uid, host.unwrap_or_default(), port.unwrap_or_default())
            });
        }

        pool
    }

    /// Closes idle connections that have expired, that no request could use any more, or whose capacity others need.
    pub fn tick(&self, decider: &Decider) {
        let endpoints = self.endpoints.load();
        self.http1_fallbacks.tick();

        self.pools.retire_outdated(|key, permit| {
            endpoints.get(&key.pod).is_some_and(|caller| {
                // The key has the versions of the SVID, the trust bundle and the parent proxy.
                let is_same_key = *key == PoolKey::for_egress(self, permit, caller, key.protocol, key.limits);
                is_same_key && decider.has_current_credentials(permit) && decider.still_allows(permit, caller)
            })
        });

        self.pools.tick(|pod, generation| match endpoints.get(pod) {
            Some(endpoint)
                if endpoint.spec().generation == generation && endpoint.stage() < EndpointStage::Draining =>
            {
                if endpoint.is_terminating() || endpoint.is_short_of_resources() {
                    Retention::Short
                } else {
                    Retention::Full
                }
            }
            _ => Retention::None,
        });
    }

    /// Connects to the app named by an ingress permit, for a client at `from`. Waits if the guest's relay is at
    /// capacity. Fails if the permit does not match a port of the endpoint, the wait times out, or the app is
    /// unreachable.
    pub(crate) async fn connect_guest(
        &self,
        permit: &Permit,
        endpoint: &Endpoint,
        spec: &EndpointSpec,
        from: Option<SocketAddr>,
        ticket: Ticket,
    ) -> Result<(GuestStream, LinkPermit), UpstreamDialError> {
        let input = permit.input();
        let matches_endpoint = input.direction() == Direction::Ingress
            && input.is_for(spec.workload.tenant.as_str(), spec.workload.id.as_str());
        let port = match input.port().and_then(|name| spec.workload.port(name)) {
            Some(port) if matches_endpoint => port,
            _ => return Err(UpstreamDialError::new(Reason::EndpointNotReady)),
        };

        let acquire = endpoint.link_to_guest(from.map(|from| from.ip()), ticket);
        let link = tokio::time::timeout(CAPACITY_TIMEOUT, acquire).await;
        let link = link.map_err(|_| UpstreamDialError::from_detail(Reason::LimitConnections, DetailCode::Relay))?;

        let stream = self.links.open(spec, &port.target, from).await.map_err(|error| {
            log_cause!(&error, "guest dial failed");
            let (reason, detail) = guest::audit_reason(&error);
            UpstreamDialError { reason, detail, addr: None }
        })?;
        Ok((stream, link))
    }

    /// Connects a tunnel to the destination of an egress permit, like [`Dialer::connect_selected`].
    pub(crate) async fn connect_upstream(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        record: &mut Record,
    ) -> Result<Stream, Reason> {
        let stream = self.connect_selected(permit, caller, &Selection::default(), Ticket::default(), record).await?;
        drop(stream.address().map(Address::start_call));
        Ok(stream)
    }

    /// Connects to the destination of an egress permit from the caller's own address. `selection` only orders the
    /// addresses. Notes in `record` those that were dialed or skipped, any canonical DNS name, and a failure's detail.
    pub(crate) async fn connect_selected(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        selection: &Selection,
        ticket: Ticket,
        record: &mut Record,
    ) -> Result<Stream, Reason> {
        // Boxed, so that a tunnel's task does not keep the large future's memory.
        let stream = Box::pin(self.dial_in_turn(permit, caller, selection, ticket, record)).await?;
        if let Some(address) = stream.address() {
            record.set_dialed_addr(address.addr());
        }
        Ok(stream)
    }

    /// Originates TLS on `stream` if the permit requires it.
    async fn originate_tls(
        &self,
        stream: Stream,
        permit: &Permit,
        caller: &Endpoint,
        addr: SocketAddr,
    ) -> Result<Stream, UpstreamDialError> {
        let (host, port) = destination(permit)?;
        let fallback = self.http1_fallbacks.entry(&caller.spec().pod_uid, host, port);
        let only_http1 = fallback.is_active();
        let alpn = protocol::alpn_for_permit(permit, only_http1);
        let _in_flight = permit.originates_tls().then(|| caller.handshake_stats.start(HandshakeKind::Egress));

        let result = match permit.target() {
            None => return Err(UpstreamDialError::new(Reason::NoGrant)),
            Some(_) if !permit.originates_tls() => Ok(stream),
            Some(EgressTarget::Workload { spiffe_id, .. }) => {
                self.tls.connect_workload(stream, caller, spiffe_id, alpn, addr).await
            }
            Some(_) => {
                let result = self.tls.connect_external(stream, host, caller, alpn, permit, addr).await;
                result.inspect_err(|_| {
                    if only_http1 {
                        fallback.clear();
                    }
                })
            }
        };

        result.inspect_err(|failure| {
            let reason = failure.detail.map_or(failure.reason.as_str(), DetailCode::as_str);
            caller.handshake_stats.record_failure(HandshakeKind::Egress, reason);
        })
    }

    async fn connect(
        &self,
        caller: &Endpoint,
        target: &EgressTarget,
        addr: SocketAddr,
    ) -> Result<TcpStream, UpstreamDialError> {
        if matches!(target, EgressTarget::Workload { .. }) {
            // The address was checked when it was resolved, but another workload of this node may have it by now.
            let forbidden = |reason| UpstreamDialError::forbidden(reason, addr.ip(), addr.port());
            self.check_address(addr.ip(), target).map_err(forbidden)?;
        }

        let direct = || Some((self.source_addrs(caller).for_destination(addr.ip())?, addr));
        let route = self.addressing.loopback_call(caller.spec().ip, addr).or_else(direct);
        let (from, to) = route.ok_or(UpstreamDialError::new(Reason::ResolveFailed))?;
        outbound::connect(from, to).await.map_err(|error| UpstreamDialError::from_connect_error(&error, addr))
    }
}

/// Waits until the caller's connection limit for the destination admits another one.
async fn reserve_destination(
    destination: &Arc<Destination>,
    caller: &Endpoint,
    ticket: Ticket,
) -> Result<DestinationPermit, UpstreamDialError> {
    let acquire = destination.acquire_permit(caller.spec().limits.destination_connections(), ticket);
    let capacity = tokio::time::timeout(CAPACITY_TIMEOUT, acquire).await;
    capacity.map_err(|_| UpstreamDialError::from_detail(Reason::LimitConnections, DetailCode::Destination))
}

/// Runs `dial` under [`DIAL_TIMEOUT`] and notes a failure in `record`.
async fn record_dial<T>(
    record: &mut Record,
    dial: impl AsyncFnOnce(&mut Record) -> Result<T, UpstreamDialError>,
) -> Result<T, Reason> {
    let (result, certificate) = with_certificate_failure(tokio::time::timeout(DIAL_TIMEOUT, dial(record))).await;
    let result = result.inspect_err(|error| log_cause!(error, timeout = ?DIAL_TIMEOUT, "dial timed out"));
    result.unwrap_or(Err(UpstreamDialError::new(Reason::UpstreamTimeout))).map_err(|failure| {
        record.set_dial_failure(failure.addr, failure.detail);
        record.set_certificate_failure(certificate);
        failure.reason
    })
}

/// Returns the key of the caller's circuit breaker for the destination of `permit`.
fn destination_key(permit: &Permit) -> String {
    let (host, port) = destination(permit).unwrap_or_default();
    let key = format!("{} {host}:{port}", permit.rule());
    match permit.route().map(|route| &route.alias) {
        None => key,
        Some(Alias { service, pod: None, port, .. }) => format!("{key}@{service}:{port}"),
        Some(Alias { service, pod: Some(pod), port, .. }) => format!("{key}@{service}/{pod}:{port}"),
    }
}

fn destination(permit: &Permit) -> Result<(&str, u16), UpstreamDialError> {
    let input = permit.input();
    input.dest_host().zip(input.dest_port()).ok_or(UpstreamDialError::new(Reason::BadDestination))
}
