//! Inbound HTTP/1.1 and HTTP/2.
//!
//! Every request is validated, authorized and rebuilt before it reaches the app. The shared HTTP server drives the
//! connection; this module authorizes and routes each request.

mod prepare;

use std::cell::{Cell, OnceCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use http::HeaderValue;
use nova_audit::{Direction, Reason, RecordKind};
use nova_daemon::clock::Deadline;
use nova_engine::input::McpMessage;
use nova_framing::MessageLimits;
use nova_model::Port;

use super::client::PendingClient;
use super::origin::ForwardedHeaders;
use super::source::ClientSource;
use super::token::BearerAuth;
use super::{Ingress, xfcc};
use crate::audit::{AuditSink, Record};
use crate::authz::{Decider, Permit};
use crate::conn::body::InboundBody;
use crate::conn::{Caller, HttpLimits, Identified};
use crate::credentials::BodyAction;
use crate::dial::{OutboundRequest, Pool, PoolKey, Selection, SessionPools, UpstreamProtocol};
use crate::endpoint::port::OpenPort;
use crate::endpoint::quota::UpstreamQuota;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::limits::dial_queue::Ticket;
use crate::limits::flow::Flow;
use crate::net::stream::Stream;
use crate::protocol::preamble::{Hello, MIN_IDLE_TIME, Reply};
use crate::proxy::copy::ForwardRequest;
use crate::proxy::serve::{self, AuthorityCache, InboundRequest, PrepareError, PreparedRequest, ProxySide, Unprepared};

/// Per-connection state shared by all requests.
struct Connection<'a> {
    ingress: &'a Ingress,
    endpoint: Arc<Endpoint>,
    spec: Arc<EndpointSpec>,
    caller: Caller,
    /// Present if the client is a supervisor.
    hello: Option<Hello>,
    /// The caller's name in audit records.
    peer_label: Option<Arc<str>>,
    port: &'a Port,
    connect_permit: &'a Permit,
    bearer: BearerAuth,
    /// The connections to the app, in the HTTP version of the port.
    pool: Rc<Pool>,
    /// Those for gRPC calls to an `http` port.
    grpc_pool: OnceCell<Rc<Pool>>,
    sessions: SessionPools,
    quota: Rc<UpstreamQuota>,
    xfcc: Option<HeaderValue>,
    origin: ForwardedHeaders,
    /// The address by which the client may be known as a pod.
    pod_address: Option<IpAddr>,
    limits: HttpLimits,
    /// Whether any request has been allowed.
    served: Cell<bool>,
    /// Whether the client stays with this replica for as long as its connection is open.
    is_client_pinned: bool,
    /// Whether a connection to the app has failed.
    has_lost_app: Cell<bool>,
    authority_cache: AuthorityCache,
}

/// Serves the connection until it ends, the endpoint closes or the policy revokes it.
pub(super) async fn serve(
    ingress: &Ingress,
    conn: &mut Identified,
    port: &OpenPort,
    connect_permit: &Permit,
    client: PendingClient,
    protocol: UpstreamProtocol,
) {
    // A supervisor that forwards requests chooses a replica for each, and reconnecting would cost it a handshake.
    let is_client_pinned = client.hello.as_ref().is_none_or(|hello| !hello.forwards_requests);
    let eviction = conn.endpoint.register_evictable(conn.caller.addr.map(|addr| addr.ip()));
    let mut close_watcher = ingress
        .close_watcher(conn, port, connect_permit)
        .with_app(&conn.endpoint, is_client_pinned)
        .with_eviction(eviction);

    let mut limits = HttpLimits::new(&conn.endpoint, &conn.spec.limits, Flow::ToGuest);
    if !is_client_pinned {
        limits.idle_timeout = limits.idle_timeout.max(MIN_IDLE_TIME);
    }

    let source = conn.caller.addr.map(|addr| ClientSource::new(ingress, &conn.spec, &port.spec, addr));
    let connection = Connection {
        pool: pool_for(ingress, &conn.spec, &conn.caller, connect_permit, protocol, limits.response_head),
        grpc_pool: OnceCell::new(),
        xfcc: xfcc::header(conn),
        origin: origin(conn, connect_permit),
        pod_address: source.and_then(ClientSource::pod_address),
        limits,
        bearer: BearerAuth::new(&ingress.authn.tokens, &conn.spec, connect_permit),
        ingress,
        sessions: SessionPools::default(),
        quota: UpstreamQuota::new(&conn.endpoint),
        endpoint: Arc::clone(&conn.endpoint),
        spec: Arc::clone(&conn.spec),
        caller: conn.caller.clone(),
        hello: client.hello.clone(),
        peer_label: conn.caller.identity.as_ref().map(|peer| peer.label().into()),
        port: &port.spec,
        connect_permit,
        served: Cell::new(false),
        is_client_pinned,
        has_lost_app: Cell::new(false),
        authority_cache: AuthorityCache::default(),
    };

    // From here on the requests have the call ID, so that a search for it does not find the connection instead.
    conn.record.set_call_id("");
    let stream = client.accept(Reply::Http).await;
    let outcome = serve::serve(&connection, stream.into(), &mut close_watcher).await;
    conn.record.set_close_reason(outcome.reason);

    let has_served = connection.served.get();
    if has_served {
        conn.record.mark_served();
    }

    if let Some(rejection) = outcome.violation {
        // If an earlier request already reached the app, record a failure rather than a denial.
        if has_served {
            conn.record.fail(Reason::Malformed)
        } else {
            conn.record.deny(Reason::Malformed)
        }
        rejection.write_to(&mut conn.record);
    }
}

impl ProxySide for Connection<'_> {
    fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    fn spec(&self) -> &EndpointSpec {
        &self.spec
    }

    fn client_addr(&self) -> Option<SocketAddr> {
        self.caller.addr
    }

    fn is_authenticated(&self) -> bool {
        self.caller.identity.is_some()
    }

    fn is_supervisor(&self) -> bool {
        self.hello.as_ref().is_some_and(|hello| hello.forwards_requests)
    }

    fn limits(&self) -> &HttpLimits {
        &self.limits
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

    fn is_still_allowed(&self) -> bool {
        self.ingress.decider.still_allows(self.connect_permit, self.endpoint())
    }

    fn should_reconnect(&self) -> bool {
        self.is_client_pinned && self.has_lost_app.get()
    }

    fn new_record(&self) -> Record {
        let mut record = self.open_record();
        record.set_dest(self.port.name.as_str(), self.port.port);
        record
    }

    fn prepare<R: OutboundRequest>(
        &self,
        head: R::Head,
        body: InboundBody,
    ) -> Result<PreparedRequest<R>, PrepareError<R::Head>> {
        self.prepare_request(head, body)
    }

    fn authorize_request<R: OutboundRequest>(
        &self,
        request: InboundRequest<R::Head>,
        message: &McpMessage,
        record: &mut Record,
    ) -> Result<(Permit, ForwardRequest<R>, BodyAction), Unprepared<R::Head>> {
        let (permit, forward) = self.authorize(request, Some(message), record)?;
        Ok((permit, forward, BodyAction::Pass))
    }

    async fn connect(
        &self,
        permit: &Permit,
        _: &Selection,
        ticket: Ticket,
        record: &mut Record,
    ) -> Result<Stream, Reason> {
        let dial = self.ingress.dialer.connect_guest(permit, &self.endpoint, &self.spec, self.caller.addr, ticket);
        match dial.await {
            Ok((guest, link)) => Ok(Stream::Guest(Box::new(guest), link)),
            Err(error) => {
                if matches!(error.reason, Reason::GuestRefused | Reason::GuestUnreachable) {
                    self.has_lost_app.set(true);
                }

                record.set_detail(error.detail);
                Err(error.reason)
            }
        }
    }

    async fn until_expired(&self, permit: &Permit) -> Reason {
        match permit.input().token().and_then(|_| self.bearer.token_expiry()) {
            Some(expiry) => Deadline::at(expiry).reached().await,
            None => std::future::pending().await,
        }
        Reason::TokenInvalid
    }
}

impl Connection<'_> {
    /// Returns the pool for a request. Apps such as etcd serve both HTTP/1.1 and gRPC on one port.
    fn select_pool(&self, is_grpc_call: bool) -> &Rc<Pool> {
        if !is_grpc_call || self.pool.protocol() != UpstreamProtocol::Http1 {
            return &self.pool;
        }

        self.grpc_pool.get_or_init(|| {
            let protocol = UpstreamProtocol::ProbedHttp2;
            pool_for(self.ingress, &self.spec, &self.caller, self.connect_permit, protocol, self.limits.response_head)
        })
    }

    fn open_record(&self) -> Record {
        let mut record = Record::open(&self.ingress.audit, RecordKind::Request, Direction::Ingress, &self.spec);
        if let (Some(peer), Some(label)) = (&self.caller.identity, &self.peer_label) {
            record.set_peer(Arc::clone(label), peer.ca.as_deref());
        }
        if let Some(addr) = self.caller.addr {
            record.set_src(addr);
        }
        if let Some(tunnel) = self.hello.as_ref().filter(|hello| !hello.forwards_requests) {
            record.set_call_id(&tunnel.call_id);
        }

        record
    }
}

/// Returns the pool of app connections for this caller.
///
/// Anonymous callers get a private pool, because their address may later belong to a different client.
fn pool_for(
    ingress: &Ingress,
    spec: &EndpointSpec,
    caller: &Caller,
    connect_permit: &Permit,
    protocol: UpstreamProtocol,
    limits: MessageLimits,
) -> Rc<Pool> {
    let pools = ingress.dialer.pools();
    match &caller.identity {
        Some(identity) => {
            pools.get(PoolKey::for_guest(spec, connect_permit, &identity.cert_sha256, caller.addr, protocol, limits))
        }
        None => pools.new_private(&spec.pod_uid, spec.generation, protocol, limits),
    }
}

/// Builds the forwarding headers for this caller's requests.
fn origin(conn: &Identified, connect_permit: &Permit) -> ForwardedHeaders {
    let port = connect_permit.input().port().and_then(|name| conn.spec.workload.port(name));
    let is_tls = conn.caller.identity.is_some() || port.is_some_and(|port| port.mode == nova_model::Mode::Tls);
    ForwardedHeaders::new(&conn.caller, is_tls, port.map(|port| port.trusted_proxies.as_slice()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    #[test]
    fn futures_are_small() {
        super::serve::tests::assert_future_sizes::<super::Connection<'_>>();
    }
}
