//! HTTP on a port, in both versions: every request is checked, decided and re-made before the app sees it. `serve`
//! carries the connection; this module decides each request and says where it goes.

mod prepare;

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, Request, Response};
use nova_daemon::clock::Deadline;
use nova_engine::input::Direction;

use super::origin::Origin;
use super::token::Bearer;
use super::{Ingress, xfcc};
use crate::audit::{AuditSink, Kind, Record};
use crate::authz::{Decider, Permit};
use crate::conn::body::{Inbound, ReplyBody};
use crate::conn::{Caller, HttpBounds, Identified};
use crate::dial::{Key, Pool, Speaks};
use crate::endpoint::port::OpenPort;
use crate::endpoint::quota::Quota;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::limits::flow::Flow;
use crate::net::stream::Stream;
use crate::protocol::framing::Limits;
use crate::proxy::serve;
use crate::proxy::serve::{Call, LastNamed, Ready, Side};
use crate::reason::Reason;

/// What is the same for every request of a connection, computed once.
struct Connection<'a> {
    ingress: &'a Ingress,
    endpoint: Arc<Endpoint>,
    spec: Arc<EndpointSpec>,
    who: Caller,
    connect: Permit,
    bearer: Bearer,
    /// The version of HTTP that the app speaks.
    speaks: Speaks,
    pool: Rc<Pool>,
    quota: Rc<Quota>,
    identity: Option<HeaderValue>,
    origin: Origin,
    bounds: HttpBounds,
    /// Whether a request was allowed.
    served: Cell<bool>,
    last_named: LastNamed,
}

/// Serves the connection until it ends, the endpoint closes, or the policy no longer allows it.
pub(super) async fn serve(
    ingress: &Ingress,
    mut conn: Identified,
    port: &OpenPort,
    connect: Permit,
    stream: Stream,
    speaks: Speaks,
) {
    let cut = ingress.watch(&conn, port).evictable(conn.endpoint.evictable(conn.who.addr.map(|addr| addr.ip())));
    let bounds = HttpBounds::new(&conn.endpoint, &conn.spec.limits, Flow::ToGuest);
    let connection = Connection {
        pool: pool(ingress, &conn, &connect, speaks, bounds.answer_gate),
        identity: xfcc::header(&conn),
        origin: origin(&conn, &connect),
        bounds,
        bearer: Bearer::of(&ingress.known_by.tokens, &conn.spec, &connect),
        speaks,
        ingress,
        quota: Quota::new(&conn.endpoint),
        endpoint: Arc::clone(&conn.endpoint),
        spec: Arc::clone(&conn.spec),
        who: conn.who.clone(),
        connect,
        served: Cell::new(false),
        last_named: LastNamed::default(),
    };
    let end = serve::serve(&connection, stream.into(), cut).await;
    conn.record.close(end.close);
    let has_served = connection.served.get();
    if has_served {
        conn.record.serves();
    }
    if let Some(refused) = end.refused {
        // No denial if a request was allowed before: that has reached the app.
        if has_served {
            conn.record.fail(Reason::Malformed)
        } else {
            conn.record.deny(Reason::Malformed)
        }
        refused.note(&mut conn.record);
    }
}

impl Side for Connection<'_> {
    fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    fn spec(&self) -> &EndpointSpec {
        &self.spec
    }

    fn caller(&self) -> Option<SocketAddr> {
        self.who.addr
    }

    fn bounds(&self) -> &HttpBounds {
        &self.bounds
    }

    fn flow(&self) -> Flow {
        Flow::ToGuest
    }

    fn decider(&self) -> &Decider {
        &self.ingress.decider
    }

    fn audit(&self) -> &AuditSink {
        &self.ingress.audit
    }

    fn may_go_on(&self) -> bool {
        self.ingress.decider.still_allows(&self.connect)
    }

    fn record(&self) -> Record {
        let (port, number) = self.own_port();
        let mut record = self.open_record();
        record.dest(port, number);
        record
    }

    fn prepare(&self, request: Request<Inbound>, call: &Call) -> Result<Ready, Box<Response<ReplyBody>>> {
        self.checked(request, call)
    }

    async fn open(&self, permit: &Permit, record: &mut Record) -> Result<Stream, Reason> {
        let dialling = self.ingress.dialer.guest(permit, &self.endpoint, &self.spec, self.who.addr);
        match dialling.await {
            Ok((guest, link)) => Ok(Stream::Guest(Box::new(guest), link)),
            Err(failure) => {
                record.detail(failure.detail);
                Err(failure.reason)
            }
        }
    }

    async fn until_outdated(&self, permit: &Permit) -> Reason {
        match permit.input().token().and_then(|_| self.bearer.last_until()) {
            Some(end) => Deadline::at(end).reached().await,
            None => std::future::pending().await,
        }
        Reason::TokenInvalid
    }
}

impl Connection<'_> {
    fn open_record(&self) -> Record {
        let mut record = Record::open(&self.ingress.audit, Kind::Request, Direction::Ingress, &self.spec);
        if let Some(peer) = &self.who.identity {
            record.peer(&peer.label(), peer.ca.as_deref());
        }
        if let Some(addr) = self.who.addr {
            record.src(addr);
        }
        record
    }
}

/// Connections to the app for this caller. One without an identity shares none: its address may be another's next time.
fn pool(ingress: &Ingress, conn: &Identified, connect: &Permit, speaks: Speaks, limits: Limits) -> Rc<Pool> {
    let pools = ingress.dialer.pools();
    match &conn.who.identity {
        Some(caller) => pools.get(Key::to_guest(&conn.spec, connect, &caller.cert_sha256, speaks, limits)),
        None => pools.own((&conn.spec.pod_uid, conn.spec.generation), speaks, limits),
    }
}

/// What the app is told about the origin of this caller's requests.
fn origin(conn: &Identified, connect: &Permit) -> Origin {
    let port = connect.input().port().and_then(|name| conn.spec.workload.port(name));
    let is_tls = port.is_some_and(|port| port.mode.terms().tls);
    Origin::of(&conn.who, is_tls, port.map(|port| port.trusted_proxies.as_slice()).unwrap_or_default())
}
