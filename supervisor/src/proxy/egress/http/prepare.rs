//! Validates and authorizes an egress request, then rebuilds it from the authorized values.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Uri, Version, header};
use nova_audit::{DetailCode, Reason};
use nova_engine::data::EgressTarget;
use nova_engine::input::{Input, McpMessage};
use nova_engine::method_guard::INVALID_OVERRIDE;
use nova_engine::path::CanonicalPath;
use nova_engine::transport::{HTTP_PORT, HTTPS_PORT};
use nova_framing::{is_socket_authority, unescape_target};
use nova_model::host::{Authority, Host};

use super::{Connection, HttpMode};
use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::RequestTarget;
use crate::conn::body::{InboundBody, RequestBody};
use crate::conn::reply::{ErrorFormat, error_response};
use crate::credentials::BodyAction;
use crate::dial::{OutboundRequest, UpstreamProtocol};
use crate::endpoint::addresses::Route;
use crate::protocol::headers;
use crate::protocol::message::{Headers, Message, RequestParts};
use crate::proxy::accept::EgressSocket;
use crate::proxy::copy::ForwardRequest;
use crate::proxy::egress::route::authorized;
use crate::proxy::egress::tunnel::TunnelTarget;
use crate::proxy::egress::{credential, filter};
use crate::proxy::serve::{
    DeferredRequest, InboundRequest, ParsedAuthority, PrepareError, PreparedRequest, RequestSummary, Unprepared,
    await_continue, body_rules, check_fields, forwards_expectation, is_grpc_call, is_websocket_upgrade, request_input,
    rewrite_target, scheme_uses_tls,
};

impl Connection {
    /// Validates, authorizes and rebuilds a request, so that exactly the authorized request is sent.
    pub(super) fn authorize<R: OutboundRequest>(
        &self,
        head: R::Head,
        body: InboundBody,
    ) -> Result<PreparedRequest<R>, PrepareError<R::Head>> {
        let mut record = self.guest.open_record();
        record.set_trace_id(head.headers());

        if self.plaintext.is_none() {
            record.mark_intercepted();
        }

        let summary = RequestSummary::from_request(&head);
        let error_format = ErrorFormat::from_headers(head.headers());
        let expects_continue = headers::expects_continue(head.headers());
        match self.check_and_rebuild(Message { head, body }, None, &mut record) {
            Ok((permit, forward, body)) => {
                let summary = Some(summary);
                Ok(PreparedRequest { permit, forward, body, record, error_format, expects_continue, summary })
            }
            Err(Unprepared::NeedsMessage(request)) => {
                Err(PrepareError::Deferred(DeferredRequest::new(request, record, expects_continue, Some(summary))))
            }
            Err(Unprepared::Denied(reason)) => {
                record.deny(reason);
                let response = error_response(&mut record, reason, Some(&summary.format()), error_format);
                Err(PrepareError::Denied(Box::new(response)))
            }
        }
    }

    pub(super) fn check_and_rebuild<R: OutboundRequest>(
        &self,
        request: InboundRequest<R::Head>,
        message: Option<&McpMessage>,
        record: &mut Record,
    ) -> Result<(Permit, ForwardRequest<R>, BodyAction), Unprepared<R::Head>> {
        let Message { mut head, body } = request;
        record.set_request(head.method().as_str(), "");
        record.measure_head(&head);
        check_fields(&head, &body, &self.limits.request_head, record)?;

        let trusted_headers = self.trusted_headers();
        let trusted_headers = trusted_headers.as_deref().unwrap_or_default();
        headers::strip_connection_options(head.headers_mut(), trusted_headers);
        let is_websocket = is_websocket_upgrade(&head);

        if self.is_on_socket() {
            let has_fixed_destination = matches!(self.mode, HttpMode::Tunnel(_));
            remove_dummy_authority(&mut head, |authority| {
                is_socket_authority(authority) || (has_fixed_destination && is_dummy_authority(authority))
            });
        }

        let Destination { parsed: destination, port, route, is_https, is_upgraded, names_other_host } =
            self.destination(&head, is_websocket, record)?;
        let (host, port) = authorized(route.as_deref(), self.dialed_host(&destination), port);

        let mut target = RequestTarget::parse(&head, record)?;
        let method_override = target.method_override;
        let requests_datagrams = headers::requests_datagrams(head.headers());
        let expects_continue = headers::expects_continue(head.headers());
        headers::strip_hop_headers(head.headers_mut(), trusted_headers);

        let refusals = Vec::new();
        let needs_tls = is_https || is_upgraded;
        let mut query =
            PolicyQuery { host, port, needs_tls, head: &head, method_override, is_websocket, message, refusals };
        if let Some(literal) = target.literal_alternative(head.uri())
            && self.grants_literal(&query, &literal)
        {
            target.path = literal;
        }
        target.write_to(&head, record);

        if requests_datagrams {
            return Err(Reason::Unsupported.into());
        }

        let permit = match self.decide_with_filters(&mut query, &target.path, &body, record) {
            Ok(permit) => permit,
            Err(reason) => {
                query.explain(reason, &target, record);
                return Err(Unprepared::new(reason, head, body));
            }
        };

        // A workload gets any authority, as from a reverse proxy. Other servers may route by it, so it must name them.
        let is_to_workload = matches!(permit.target(), Some(EgressTarget::Workload { .. }));
        if names_other_host && !is_to_workload {
            record.set_detail(DetailCode::AuthorityMismatch);
            return Err(Reason::BadDestination.into());
        }

        let refusal = query.refusals.pop();

        // A workload's supervisor removes the identity headers itself, unless its port trusts the caller as a proxy.
        // It takes nova's own for those of this supervisor.
        if is_to_workload {
            headers::strip_internal_headers(head.headers_mut());
        } else {
            headers::strip_identity_headers(head.headers_mut(), trusted_headers);
        }

        let permit = permit.with_route(route.clone());
        let permit = if is_grpc_call(&head) { permit.for_grpc_call() } else { permit };
        let uri = target.to_forward(head.uri(), || permit.forwards_verbatim())?;
        let permit = if needs_http1(&uri) { permit.require_http1() } else { permit };

        if !head.headers().value_of(header::HOST).is_some_and(|host| destination.matches_raw(host)) {
            record_host_mismatch(head.headers(), &destination.authority, default_port(is_https), record);
        }

        self.guest.mark_active();

        if is_websocket {
            headers::set_websocket(head.headers_mut());
        }

        let protocol = UpstreamProtocol::for_permit(&permit, head.version());
        let may_change_version = protocol == UpstreamProtocol::Negotiated && head.version() != Version::HTTP_2;
        finalize_head(&mut head, &destination, permit.route(), is_upgraded, uri)?;
        let rules = body_rules(&self.limits, &body, protocol);
        let can_await_continue = expects_continue && forwards_expectation(&body, protocol);
        let (mut body, meter) = RequestBody::new(body, rules);
        if !permit.app_credentials().is_allow() {
            // Servers may merge trailers into the headers.
            body.remove_trailers();
        }

        filter::remove(&permit, &mut head, record)?;
        let (mut body, body_action) = credential::inject(&permit, &mut head, body, refusal.as_ref(), record)?;
        let secret = credential::prepare_leak_check(permit.credentials(), head.headers_mut());

        let pool = self.guest.egress.dialer.pool(&permit, &self.guest.endpoint, protocol, self.limits.response_head);
        let pool = self.sessions.select(pool, head.headers());

        // Servers refuse NTLM over HTTP/2, and a client that already uses HTTP/1 cannot fall back.
        let permit = if pool.is_session() && may_change_version { permit.require_http1() } else { permit };

        // A body that is buffered here does not wait for the upstream's `100 Continue`.
        if can_await_continue && !body_action.requires_buffering() {
            await_continue(&mut head, &mut body);
        }

        let request = R::from_message(Message { head, body });
        let quota = Rc::clone(&self.quota);
        let forward = ForwardRequest { request, meter, pool, quota, secret, token: None };
        Ok((permit, forward, body_action))
    }

    /// Returns the forwarding headers that the app may send, if its pod is an ingress controller.
    fn trusted_headers(&self) -> Option<Arc<[HeaderName]>> {
        let addresses = self.guest.egress.dialer.endpoints().addresses().load();
        addresses.pods.get(self.guest.spec.pod_uid.as_str())?.trusted_headers.clone()
    }

    /// Returns whether requests arrive directly on a node-local socket, whose clients may not know a host name. This is
    /// false inside a CONNECT tunnel.
    pub(super) fn is_on_socket(&self) -> bool {
        matches!(
            (&self.mode, &self.guest.app_socket),
            (HttpMode::Socket, Some(EgressSocket::Proxy)) | (HttpMode::Tunnel(_), Some(EgressSocket::Dependency(_)))
        )
    }

    /// Returns the host that a request is for. In a tunnel, its `authority` may name another, but selects nothing.
    fn dialed_host<'a>(&'a self, authority: &'a ParsedAuthority) -> &'a Host {
        match &self.mode {
            HttpMode::Tunnel(target) => &target.host,
            HttpMode::Proxy | HttpMode::Socket => authority.authority.host(),
        }
    }

    /// Extracts the destination from the one source that is authoritative in this mode, and chooses its port.
    fn destination(
        &self,
        head: &impl RequestParts,
        is_websocket: bool,
        record: &mut Record,
    ) -> Result<Destination, Reason> {
        // Inside a tunnel the scheme is ignored, because the tunnel determines whether TLS is used.
        if let HttpMode::Tunnel(TunnelTarget { host, dialed_port, .. }) = &self.mode {
            // The policy may have changed since the tunnel opened.
            let (port, route) = self.choose_route(host, *dialed_port, record);
            let ports = [*dialed_port, port];
            let TunnelAuthority { parsed, names_other_host } =
                self.tunnel_authority(head, host, ports, route.as_deref())?;

            let is_https = self.plaintext.is_none();
            return Ok(Destination {
                parsed,
                port,
                route,
                is_https,
                is_upgraded: port != *dialed_port,
                names_other_host,
            });
        }

        let parsed = self.proxy_authority(head, is_websocket, record)?;
        let is_https = scheme_uses_tls(head.uri(), is_websocket) == Some(true);
        let dialed_port = parsed.authority.port_or(default_port(is_https));
        self.guest.require_addresses(parsed.authority.host(), dialed_port, false, record)?;

        let (port, route) = self.choose_route(parsed.authority.host(), dialed_port, record);
        Ok(Destination { parsed, port, route, is_https, is_upgraded: port != dialed_port, names_other_host: false })
    }

    /// Waits briefly for the first address table, if the destination of a request to `uri` or `host` depends on it.
    pub(super) async fn wait_for_destination(&self, uri: &Uri, host: Option<&[u8]>) {
        let Some(raw) = uri.authority().map(|authority| authority.as_str().as_bytes()).or(host) else { return };
        let Ok(parsed) = self.authority_cache.get_or_parse(raw) else { return };

        let port = parsed.authority.port_or(default_port(scheme_uses_tls(uri, true) == Some(true)));
        self.guest.wait_for_addresses(parsed.authority.host(), port, false).await;
    }

    /// Returns the port and the route for a call, and notes them in `record`.
    fn choose_route(&self, host: &Host, dialed_port: u16, record: &mut Record) -> (u16, Option<Arc<Route>>) {
        let port = self.guest.choose_port(host, dialed_port);
        record.set_upgraded(port != dialed_port);
        (port, self.guest.route(host, port, false, record))
    }

    fn proxy_authority(
        &self,
        head: &impl RequestParts,
        is_websocket: bool,
        record: &mut Record,
    ) -> Result<Rc<ParsedAuthority>, Reason> {
        let uri = head.uri();

        // Origin form, since Unix socket clients have no proxy support.
        if matches!(self.mode, HttpMode::Socket) && uri.authority().is_none() {
            let Some(host) = head.headers().value_of(header::HOST) else {
                record.set_detail(DetailCode::AuthorityMismatch);
                record.set_fault(NO_HOST_MESSAGE.to_owned());
                return Err(Reason::BadDestination);
            };
            return self.authority_cache.get_or_parse(host);
        }

        // On the proxy port, an origin-form request addresses the proxy itself.
        if scheme_uses_tls(uri, is_websocket).is_none() {
            return Err(Reason::Unsupported);
        }
        self.authority_cache.get_or_parse(uri.authority().ok_or(Reason::BadDestination)?.as_str().as_bytes())
    }

    /// Returns the authority of a request in a tunnel to `host`. It may name the dialed or the chosen one of `ports`.
    fn tunnel_authority(
        &self,
        head: &impl RequestParts,
        host: &Host,
        ports @ [_, port]: [u16; 2],
        route: Option<&Route>,
    ) -> Result<TunnelAuthority, Reason> {
        let target = head.uri().authority().map(|target| target.as_str().as_bytes());
        let authorities = target.into_iter().chain(head.headers().value_of(header::HOST));

        let mut first = None;
        let mut names_other_host = false;
        for raw in authorities {
            let destination = self.authority_cache.get_or_parse(raw)?;
            let named = destination.authority.host();
            let is_other = named != host || !ports.contains(&destination.authority.port_or(port));
            names_other_host |= is_other && !route.is_some_and(|route| self.guest.is_same_server(route, named));

            first.get_or_insert(destination);
        }

        let parsed = match first {
            // The socket has a fixed destination, so the client need not name it.
            None if self.is_on_socket() => {
                self.authority_cache.get_or_parse(Authority::new(host, port).to_string().as_bytes())?
            }
            destination => destination.ok_or(Reason::BadDestination)?,
        };
        Ok(TunnelAuthority { parsed, names_other_host })
    }

    /// Returns whether a rule for an object store grants `literal`, which then takes the place of the canonical path.
    fn grants_literal(&self, query: &PolicyQuery<'_, impl RequestParts>, literal: &CanonicalPath) -> bool {
        let input = query.input(&self.guest.workload, literal);
        self.guest.egress.decider.would_allow_literal(self.guest.spec.pod_uid.as_str(), &input)
    }

    /// Authorizes the request, and asks again whenever it fails a filter of the winning rule.
    fn decide_with_filters(
        &self,
        query: &mut PolicyQuery<'_, impl RequestParts>,
        path: &CanonicalPath,
        body: &InboundBody,
        record: &mut Record,
    ) -> Result<Permit, Reason> {
        loop {
            let permit = self.decide(query, path, record)?;
            let Err(refusal) = filter::check(&permit, query.head, body) else { return Ok(permit) };

            // A bundle from another tool may ignore the content.
            if query.refusals.iter().any(|known| known.content() == refusal.content()) {
                return Err(refusal.reason());
            }
            query.refusals.push(refusal);
        }
    }

    fn decide(
        &self,
        query: &PolicyQuery<'_, impl RequestParts>,
        path: &CanonicalPath,
        record: &mut Record,
    ) -> Result<Permit, Reason> {
        let decider = &self.guest.egress.decider;
        let input = query.input(&self.guest.workload, path);

        if query.needs_tls {
            decider.decide_https(input, record)
        } else {
            decider.decide_request(input, self.plaintext, record)
        }
    }
}

/// The destination of one request.
struct Destination {
    /// The authority as the app wrote it.
    parsed: Rc<ParsedAuthority>,
    /// The chosen port, before `route` applies.
    port: u16,
    route: Option<Arc<Route>>,
    /// Whether the app asked for TLS, or used it.
    is_https: bool,
    /// Whether the app called port 80, and the request goes to port 443.
    is_upgraded: bool,
    /// See [`TunnelAuthority::names_other_host`].
    names_other_host: bool,
}

/// The authority of a request in a tunnel.
struct TunnelAuthority {
    parsed: Rc<ParsedAuthority>,
    /// Whether the target or the `Host` header names something other than the tunnel's destination.
    names_other_host: bool,
}

fn default_port(is_https: bool) -> u16 {
    if is_https { HTTPS_PORT } else { HTTP_PORT }
}

/// Error message for a request whose only authority is the socket path.
const NO_HOST_MESSAGE: &str =
    "request has no host: set Host or :authority to the destination, or use a dependency's socket, which implies it";

/// Returns whether `authority` is a dummy host for clients that require one in the URL, as in `http://docker/` or
/// `http://unix/`.
fn is_dummy_authority(authority: &[u8]) -> bool {
    !authority.iter().any(|byte| matches!(byte, b'.' | b'['))
}

/// Removes the URI authority and the `Host` header if they match `is_dummy`.
fn remove_dummy_authority(head: &mut impl RequestParts, is_dummy: impl Fn(&[u8]) -> bool) {
    if head.uri().authority().is_some_and(|authority| is_dummy(authority.as_str().as_bytes())) {
        let mut parts = std::mem::take(head.uri_mut()).into_parts();
        parts.scheme = None;
        parts.authority = None;
        // A path alone is a valid URI.
        *head.uri_mut() = Uri::from_parts(parts).unwrap_or_default();
    }
    if head.headers().value_of(header::HOST).is_some_and(is_dummy) {
        head.headers_mut().unset(header::HOST);
    }
}

/// The request attributes that a policy decision is based on.
struct PolicyQuery<'a, H> {
    host: &'a Host,
    port: u16,
    needs_tls: bool,
    head: &'a H,
    method_override: Option<&'static str>,
    is_websocket: bool,
    message: Option<&'a McpMessage>,
    /// The filters that the request has failed so far.
    refusals: Vec<filter::Refusal>,
}

impl<H: RequestParts> PolicyQuery<'_, H> {
    fn input(&self, workload: &Arc<str>, path: &CanonicalPath) -> Input {
        let connect_input = Input::egress_connect(Arc::clone(workload), self.host, self.port);
        let input =
            request_input(&connect_input, self.head, self.method_override, path, self.is_websocket, self.message);
        self.refusals.iter().map(filter::Refusal::content).fold(input, Input::carrying)
    }

    /// Names the rule option that a denied request needs besides its method and path.
    fn explain(&self, reason: Reason, target: &RequestTarget, record: &mut Record) {
        target.explain(reason, self.head.uri(), record);
        if reason == Reason::BadPath && target.is_literal() {
            let remedy = "it needs a rule for all paths, or for an object store one with literal_paths";
            let message = format!("{}; {remedy}", record.fault_text());
            return record.set_fault(message);
        }

        if let Some(refusal) = self.refusals.iter().find(|refusal| refusal.reason() == reason) {
            return refusal.write_to(record);
        }

        let hint = match self.method_override {
            _ if reason != Reason::L7Mismatch => return,
            Some(INVALID_OVERRIDE) => "an invalid method override needs a rule without `methods`".to_owned(),
            Some(other) => {
                format!("a method override needs one rule with both {} and {other} in `methods`", self.head.method())
            }
            None if self.is_websocket => "a WebSocket handshake needs a rule with `upgrade: [websocket]`".to_owned(),
            None => return,
        };
        record.set_fault(format!("no rule grants this request; {hint}"));
    }
}

/// Notes in the audit record when `Host` differs from the request target. Only the target is used for the decision.
pub(super) fn record_host_mismatch(headers: &impl Headers, target: &Authority, default_port: u16, record: &mut Record) {
    let Some(host) = headers.value_of(header::HOST) else { return };
    let host = str::from_utf8(host).ok().and_then(|host| Authority::parse(host).ok());
    let matches_target = |authority: &Authority| {
        authority.host() == target.host() && authority.port_or(default_port) == target.port_or(default_port)
    };
    if !host.as_ref().is_some_and(matches_target) {
        record.set_detail(DetailCode::HostMismatch);
    }
}

/// Rewrites the head of a permitted request into its outgoing form.
///
/// Every forwarded request passes through here last. Values that the app must not control are set here, after all app
/// input has been checked.
fn finalize_head(
    head: &mut impl RequestParts,
    destination: &ParsedAuthority,
    route: Option<&Route>,
    is_upgraded: bool,
    target: Uri,
) -> Result<(), Reason> {
    headers::join_cookies(head.headers_mut());
    let authority = match route.filter(|route| route.is_external_name()) {
        // The server does not know the Service's name, and may serve other sites than the authorized one.
        Some(Route { host, port: 80 | 443, .. }) => HeaderValue::from_str(host.as_str()),
        Some(Route { host, port, .. }) => HeaderValue::from_str(&Authority::new(host, *port).to_string()),
        // The server would take `:80` for another site, or repeat it in its `https://` links.
        None if is_upgraded && destination.authority.port() == Some(HTTP_PORT) => {
            let canonical = destination.canonical.as_bytes();
            HeaderValue::from_bytes(canonical.strip_suffix(b":80").unwrap_or(canonical))
        }
        None => Ok(destination.canonical.clone()),
    };

    rewrite_target(head, &authority.map_err(|_| Reason::BadDestination)?, target);
    Ok(())
}

/// Returns whether `target` has characters that only the HTTP/1.1 validator can write.
fn needs_http1(target: &Uri) -> bool {
    let Some(target) = target.path_and_query() else { return false };
    matches!(unescape_target(target.as_str()), Cow::Owned(sent) if PathAndQuery::try_from(sent.as_str()).is_err())
}
