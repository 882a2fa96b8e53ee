//! Opens connections for permits, and for nothing else. What is dialled comes out of the permit itself: its input and the
//! rule that granted it; a caller of this module has no other way to say where to.

mod ask;
mod failure;
mod form;
mod happy_eyeballs;
mod health;
mod http;
mod key;
mod only_http1;
mod outgoing;
mod parent;
mod ping;
mod pool;
mod pooled;
mod resolve;
mod retry_copy;
mod shared;
mod speaks;
mod tls;

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::guest::GuestStream;
use nova_engine::data::EgressTarget;
use nova_engine::input::Direction;
use tokio::net::TcpStream;

use self::happy_eyeballs::race;
use self::only_http1::OnlyHttp1;
use self::resolve::Sources;
use crate::audit::Record;
use crate::authz::Permit;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Endpoint, EndpointSpec, Stage};
use crate::limits::circuit_breaker::Trial;
use crate::limits::links::Link;
use crate::net::dns::Resolver;
use crate::net::guest::LinkPorts;
use crate::net::ssrf_guard::AddressGuard;
use crate::net::stream::Stream;
use crate::net::{guest, outbound};
use crate::protocol::framing::Limits;
use crate::reason::Reason;
use crate::tls::{TrustCell, Versions};

pub use self::ask::Hear;
pub use self::failure::DialFailure;
pub use self::health::health;
pub use self::http::{HttpUpstream, SendFailure, send};
pub use self::key::Key;
pub use self::outgoing::Outgoing;
pub use self::parent::{Parent, ParentError, Parents};
pub use self::ping::Pinged;
pub use self::pool::{Needs, Pool, Pools};
pub use self::pooled::PooledUpstream;
pub use self::speaks::Speaks;

/// Which limit of connections is reached: that of one destination, or of a guest's relay.
const DESTINATION: &str = "destination";
const RELAY: &str = "relay";
/// How long a call waits for a place below these limits.
const LONGEST_WAIT: Duration = Duration::from_secs(20);
/// Deadline of a whole dial: lookup, attempts, handshakes.
const DIAL_DEADLINE: Duration = Duration::from_secs(30);

/// How calls leave the node.
pub struct Outside {
    /// The proxies on the way.
    pub parents: Arc<Parents>,
    /// The CAs that callees are checked against.
    pub trust: Arc<TrustCell>,
    /// TLS versions for hosts outside.
    pub versions: Versions,
    /// Which addresses may be dialled.
    pub guard: AddressGuard,
    /// Finds the addresses of names.
    pub resolver: Resolver,
}

/// The dialler of one data-plane thread.
pub struct Dialer {
    endpoints: Arc<EndpointTable>,
    links: LinkPorts,
    guard: AddressGuard,
    resolver: Resolver,
    tls: tls::Originator,
    parents: Arc<Parents>,
    pools: Rc<Pools>,
    only_http1: OnlyHttp1,
    /// Sequence of this thread's next ping. The kernel chooses each ping's identifier, so threads need not agree.
    next_sequence: Cell<u16>,
}

impl Dialer {
    /// A dialler for this thread.
    #[must_use]
    pub fn new(endpoints: Arc<EndpointTable>, links: LinkPorts, outside: Outside) -> Self {
        Self {
            endpoints,
            links,
            guard: outside.guard,
            resolver: outside.resolver,
            tls: tls::Originator::new(outside.trust, outside.versions),
            parents: outside.parents,
            pools: Rc::default(),
            only_http1: OnlyHttp1::default(),
            next_sequence: Cell::new(1),
        }
    }

    /// The idle HTTP connections of this thread.
    #[must_use]
    pub fn pools(&self) -> &Rc<Pools> {
        &self.pools
    }

    /// The connections that may carry what `permit` grants to `caller`, and whose answers keep to `limits`.
    #[must_use]
    pub fn pool(&self, permit: &Permit, caller: &Endpoint, speaks: Speaks, limits: Limits) -> Rc<Pool> {
        let pool = self.pools.get(Key::outside(self, permit, caller, speaks, limits));
        if speaks == Speaks::Agreed {
            let (host, port) = (permit.input().dest_host(), permit.input().dest_port());
            pool.notes_to(|| {
                self.only_http1.of(&caller.spec().pod_uid, host.unwrap_or_default(), port.unwrap_or_default())
            });
        }
        pool
    }

    /// Closes idle connections that are too old, and those of endpoints that drain, are gone, or have calls waiting.
    pub fn tick(&self) {
        let endpoints = self.endpoints.load();
        self.only_http1.tick();
        self.pools.tick(|pod, generation| {
            endpoints.get(pod).is_some_and(|endpoint| {
                endpoint.spec().generation == generation
                    && endpoint.stage() < Stage::Draining
                    && !endpoint.wants_links()
            })
        });
    }

    /// Opens a connection to the app that an ingress permit names, for a caller at `from`. Waits while the guest's relay carries
    /// as many as it can.
    ///
    /// # Errors
    /// [`DialFailure`] with the reason for the record.
    pub async fn guest(
        &self,
        permit: &Permit,
        endpoint: &Endpoint,
        spec: &EndpointSpec,
        from: Option<SocketAddr>,
    ) -> Result<(GuestStream, Link), DialFailure> {
        let input = permit.input();
        let is_for_this = input.direction() == Direction::Ingress && input.workload() == spec.workload.id.as_str();
        let port = input.port().and_then(|name| spec.workload.port(name));
        let port = port.filter(|_| is_for_this).ok_or(DialFailure::new(Reason::EndpointNotReady))?;
        let waiting = endpoint.link_to_guest(from.map(|from| from.ip()));
        let link = tokio::time::timeout(LONGEST_WAIT, waiting).await;
        let link = link.map_err(|_| DialFailure::because(Reason::LimitConnections, RELAY))?;
        let opened = self.links.open(spec, &port.target).await.map_err(|error| {
            tracing::debug!(workload = %spec.workload.id, %error, "guest dial failed");
            let (reason, detail) = guest::reason(&error);
            DialFailure::because(reason, detail)
        })?;
        Ok((opened, link))
    }

    /// Opens a connection to the destination that an egress permit names, from the caller's own address. `record` gets
    /// the address that was dialled or refused, and the name that aliases lead to.
    ///
    /// # Errors
    /// The reason for the record, which has the detail.
    pub async fn upstream(&self, permit: &Permit, caller: &Endpoint, record: &mut Record) -> Result<Stream, Reason> {
        let mut canonical = None;
        let dialling = self.upstream_in_time(permit, caller, &mut canonical);
        let dialled = tokio::time::timeout(DIAL_DEADLINE, dialling).await;
        if let Some(canonical) = &canonical {
            record.canonical(canonical);
        }
        match dialled.unwrap_or(Err(DialFailure::new(Reason::UpstreamTimeout))) {
            Ok((stream, addr)) => {
                record.dialled(addr);
                Ok(stream)
            }
            Err(failure) => {
                record.not_dialled(failure.addr, failure.detail);
                Err(failure.reason)
            }
        }
    }

    async fn upstream_in_time(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        canonical: &mut Option<Arc<str>>,
    ) -> Result<(Stream, SocketAddr), DialFailure> {
        let (host, port) = destination(permit)?;
        let key = format!("{} {host}:{port}", permit.rule());
        let mut trial = caller.destinations.trial(&key).await?;
        let dialled = self.dial(permit, caller, (host, port), &mut trial, canonical).await;
        dialled.inspect_err(|failure| {
            if failure.is_of_destination() {
                trial.failed(*failure);
            }
        })
    }

    /// Resolves the name once, and tries its addresses until one connects and proves to be the destination.
    async fn dial(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        (host, port): (&str, u16),
        trial: &mut Trial,
        canonical: &mut Option<Arc<str>>,
    ) -> Result<(Stream, SocketAddr), DialFailure> {
        let target = permit.target().ok_or(DialFailure::new(Reason::NoGrant))?;
        let sources = Sources::of(&caller.spec());
        let parent = self.parents.towards(target, host).parent()?;
        let mut addresses = match parent {
            None => self.addresses(host, port, target, caller, sources, canonical).await?,
            Some(parent) => self.addresses_of(parent, (host, port), target, caller, sources).await?,
        };
        loop {
            let waiting = trial.place(caller.spec().limits.destination_connections());
            let place = tokio::time::timeout(LONGEST_WAIT, waiting).await;
            let place = place.map_err(|_| DialFailure::because(Reason::LimitConnections, DESTINATION))?;
            let connected = race(&mut addresses, async |addr| connect(sources, addr).await).await;
            let (tcp, addr) = if parent.is_some() { connected.map_err(parent::unreachable)? } else { connected? };
            trial.answered();
            let stream = match parent {
                None => Stream::Dialled(tcp, place),
                Some(parent) => parent::through(parent, Stream::Dialled(tcp, place), addr, host, port).await?,
            };
            match self.secured(stream, permit, caller, addr).await {
                Ok(stream) => return Ok((stream, addr)),
                Err(failure) if failure.is_of_one_address() && !addresses.is_empty() => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Adds the TLS that the permit's rule asks for.
    async fn secured(
        &self,
        stream: Stream,
        permit: &Permit,
        caller: &Endpoint,
        addr: SocketAddr,
    ) -> Result<Stream, DialFailure> {
        let (host, port) = destination(permit)?;
        let finding = self.only_http1.of(&caller.spec().pod_uid, host, port);
        let only_http1 = finding.holds();
        let alpn = speaks::offered(permit, only_http1);
        match permit.target() {
            None => Err(DialFailure::new(Reason::NoGrant)),
            Some(_) if !permit.takes_tls() => Ok(stream),
            Some(EgressTarget::Workload { spiffe_id, .. }) => {
                self.tls.to_workload(stream, caller, spiffe_id, alpn, addr).await
            }
            Some(target) => {
                let ca = if let EgressTarget::External { ca, .. } = target { ca.as_deref() } else { None };
                let secured = self.tls.to_external(stream, host, ca, alpn, permit, addr).await;
                secured.inspect_err(|_| {
                    if only_http1 {
                        finding.forget();
                    }
                })
            }
        }
    }
}

async fn connect(sources: Sources, addr: SocketAddr) -> Result<TcpStream, DialFailure> {
    let from = sources.towards(addr.ip()).ok_or(DialFailure::new(Reason::ResolveFailed))?;
    outbound::connect(from, addr).await.map_err(|error| DialFailure::connecting(&error, addr))
}

fn destination(permit: &Permit) -> Result<(&str, u16), DialFailure> {
    let input = permit.input();
    input.dest_host().zip(input.dest_port()).ok_or(DialFailure::new(Reason::BadDestination))
}
