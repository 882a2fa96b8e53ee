//! Egress HTTP: absolute-form proxy requests, CONNECT, and requests inside a tunnel.
//!
//! The `serve` module drives the connection, while this one authorizes and routes each request. `Connection::authorize`
//! is the only path to a decision and the only place that builds the upstream request.

mod connect;
mod prepare;

use std::rc::Rc;
use std::sync::Arc;

use http::{Method, Request, Response, Uri};
use nova_audit::Reason;
use nova_engine::input::McpMessage;
use tracing::Instrument;

use super::tunnel::{self, OpenTunnel, TunnelTarget};
use super::{GuestConnection, credential};
use crate::audit::{AuditSink, Record};
use crate::authz::{Decider, Permit};
use crate::conn::body::{InboundBody, ResponseBody};
use crate::conn::{CloseWatcher, HttpLimits};
use crate::credentials::BodyAction;
use crate::dial::{OutboundRequest, Selection, SessionPools};
use crate::endpoint::quota::UpstreamQuota;
use crate::endpoint::{Endpoint, EndpointSpec, EndpointStage};
use crate::limits::dial_queue::Ticket;
use crate::limits::flow::Flow;
use crate::net::stream::{PlaintextProof, PrefixedStream, Stream};
use crate::proxy::copy::ForwardRequest;
use crate::proxy::serve::{
    self, AuthorityCache, CallState, InboundRequest, PrepareError, PreparedRequest, ProxySide, Unprepared,
};

/// Determines which destinations a connection's requests may target.
pub(super) enum HttpMode {
    /// The proxy port: any destination, in absolute form.
    Proxy,
    /// The egress Unix socket. Like the proxy port, but also accepts HTTP/2, which `unix://` clients use with prior
    /// knowledge, and origin-form requests, since Unix socket clients have no proxy support.
    Socket,
    /// Inside a tunnel: the tunnel's destination only.
    Tunnel(TunnelTarget),
}

/// State shared by all requests on a connection.
struct Connection {
    guest: Rc<GuestConnection>,
    mode: HttpMode,
    /// Proof that requests arrive in cleartext. `None` if the supervisor terminated the app's TLS.
    plaintext: Option<PlaintextProof>,
    limits: HttpLimits,
    sessions: SessionPools,
    quota: Rc<UpstreamQuota>,
    authority_cache: AuthorityCache,
    /// Whether the connection was opened during a drain. Only its first request is served, since the app may need that
    /// to finish its work.
    opened_while_draining: bool,
}

/// Runs an open tunnel to completion, either copying bytes or serving the HTTP requests inside it.
pub(super) async fn run_tunnel(guest: Rc<GuestConnection>, opened: OpenTunnel, client: PrefixedStream, record: Record) {
    let span = record.span();
    if let Some((client, inside)) = tunnel::run(&guest, opened, client, record).instrument(span).await {
        // Boxed, because the future that serves a CONNECT contains this one.
        Box::pin(serve(guest, client, HttpMode::Tunnel(inside))).await;
    }
}

/// Serves HTTP until the connection or its endpoint closes, or an in-flight request is revoked.
pub(super) async fn serve(guest: Rc<GuestConnection>, stream: PrefixedStream, mode: HttpMode) {
    let mut close_watcher =
        CloseWatcher::new(&guest.endpoint, &guest.egress.policy).with_eviction(guest.endpoint.register_evictable(None));
    let limits = HttpLimits::new(&guest.endpoint, &guest.spec.limits, Flow::FromGuest);
    let opened_while_draining = guest.endpoint.stage() >= EndpointStage::Draining;
    let connection = Connection {
        sessions: SessionPools::default(),
        quota: UpstreamQuota::new(&guest.endpoint),
        authority_cache: AuthorityCache::default(),
        guest,
        mode,
        plaintext: stream.plaintext(),
        limits,
        opened_while_draining,
    };

    let outcome = match connection.mode {
        // Clients use HTTP/1 with a forward proxy.
        HttpMode::Proxy => serve::serve_http1(&connection, stream, &mut close_watcher).await,
        HttpMode::Socket | HttpMode::Tunnel(_) => serve::serve(&connection, stream, &mut close_watcher).await,
    };

    connection.guest.set_close_reason(outcome.reason);
    if let Some(rejection) = outcome.violation {
        let mut record = connection.guest.open_record();
        record.deny(Reason::Malformed);
        rejection.write_to(&mut record);
        connection.guest.throttle_denial().await;
    }
}

impl ProxySide for Connection {
    fn endpoint(&self) -> &Arc<Endpoint> {
        &self.guest.endpoint
    }

    fn spec(&self) -> &EndpointSpec {
        &self.guest.spec
    }

    fn limits(&self) -> &HttpLimits {
        &self.limits
    }

    fn flow(&self) -> Flow {
        Flow::FromGuest
    }

    fn decider(&self) -> &Decider {
        &self.guest.egress.decider
    }

    fn audit(&self) -> &AuditSink {
        &self.guest.egress.audit
    }

    /// Returns `false` if the supervisor terminated the app's TLS but the policy now requires passthrough.
    fn is_still_allowed(&self) -> bool {
        match &self.mode {
            HttpMode::Tunnel(TunnelTarget { host, port, .. }) if self.plaintext.is_none() => {
                tunnel::is_intercepted(&self.guest, host, *port)
            }
            _ => true,
        }
    }

    fn allows_socket_authority(&self) -> bool {
        self.is_on_socket()
    }

    fn accepted_during_drain(&self) -> bool {
        self.opened_while_draining
    }

    /// A tunnel has waited before it was opened.
    fn awaits_addresses(&self, method: &Method) -> bool {
        !matches!(self.mode, HttpMode::Tunnel(_)) && method != Method::CONNECT && self.guest.awaits_addresses()
    }

    async fn wait_for_addresses(&self, uri: &Uri, host: Option<&[u8]>) {
        self.wait_for_destination(uri, host).await;
    }

    fn new_record(&self) -> Record {
        self.guest.open_record()
    }

    fn prepare<R: OutboundRequest>(
        &self,
        head: R::Head,
        body: InboundBody,
    ) -> Result<PreparedRequest<R>, PrepareError<R::Head>> {
        self.authorize(head, body)
    }

    fn authorize_request<R: OutboundRequest>(
        &self,
        request: InboundRequest<R::Head>,
        message: &McpMessage,
        record: &mut Record,
    ) -> Result<(Permit, ForwardRequest<R>, BodyAction), Unprepared<R::Head>> {
        self.check_and_rebuild(request, Some(message), record)
    }

    async fn open_tunnel(
        &self,
        request: &mut Request<InboundBody>,
        call: &CallState,
    ) -> Option<Response<ResponseBody>> {
        match self.mode {
            HttpMode::Proxy | HttpMode::Socket => Some(connect::handle(&self.guest, request, call).await),
            HttpMode::Tunnel(_) => None,
        }
    }

    async fn complete_injection<R: OutboundRequest>(
        &self,
        permit: &Permit,
        forward: ForwardRequest<R>,
        body: BodyAction,
        record: &mut Record,
    ) -> Result<ForwardRequest<R>, Reason> {
        credential::complete_injection(&self.guest, permit, forward, body, record).await
    }

    async fn connect(
        &self,
        permit: &Permit,
        selection: &Selection,
        ticket: Ticket,
        record: &mut Record,
    ) -> Result<Stream, Reason> {
        self.guest.egress.dialer.connect_selected(permit, &self.guest.endpoint, selection, ticket, record).await
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn futures_are_small() {
        super::serve::tests::assert_future_sizes::<super::Connection>();
    }
}
