//! Validates and authorizes an egress request, then rebuilds it from the authorized values.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Uri, Version, header};
use nova_audit::{DetailCode, Reason};
use nova_engine::data::{EgressTarget, Specificity};
use nova_engine::input::{Input, McpMessage};
use nova_engine::method_guard::INVALID_OVERRIDE;
use nova_engine::path::CanonicalPath;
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
use crate::endpoint::services::Route;
use crate::protocol::headers;
use crate::protocol::message::{Headers, Message, RequestParts};
use crate::proxy::accept::EgressSocket;
use crate::proxy::copy::ForwardRequest;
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

        let tunnel_route = match &self.mode {
            HttpMode::Tunnel(TunnelTarget { host, port, .. }) => self.guest.route(host, *port, false, record),
            HttpMode::Proxy | HttpMode::Socket => None,
        };

        let destination = self.destination(&head, is_websocket, tunnel_route.as_deref(), record)?;

        // Inside a tunnel the scheme is ignored, because the tunnel determines whether TLS is used.
        let is_https = match &self.mode {
            // A route fixes the port of all requests.
            HttpMode::Tunnel(tunnel) => self.plaintext.is_none() || (tunnel.is_upgraded() && tunnel_route.is_some()),
            HttpMode::Proxy | HttpMode::Socket => scheme_uses_tls(head.uri(), is_websocket) == Some(true),
        };
        let port = self.port(&destination.authority).or(is_https.then_some(443));
        let host = destination.authority.host();
        let route = match self.mode {
            HttpMode::Tunnel(_) => tunnel_route,
            HttpMode::Proxy | HttpMode::Socket => self.guest.route(host, port.unwrap_or(80), false, record),
        };

        let (host, port) = route.as_ref().map_or((host, port), |route| (&route.host, Some(route.port)));
        let mut target = RequestTarget::parse(&head, record)?;
        let method_override = target.method_override;
        let requests_datagrams = headers::requests_datagrams(head.headers());
        let expects_continue = headers::expects_continue(head.headers());
        headers::strip_request_headers_except(head.headers_mut(), trusted_headers);

        let refusals = Vec::new();
        let mut query =
            PolicyQuery { host, port, is_https, head: &head, method_override, is_websocket, message, refusals };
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
        let refusal = query.refusals.pop();
        let permit = permit.with_route(route);
        let permit = if is_grpc_call(&head) { permit.for_grpc_call() } else { permit };
        let uri = target.to_forward(head.uri(), || permit.forwards_verbatim())?;
        let permit = if needs_http1(&uri) { permit.require_http1() } else { permit };

        if !head.headers().value_of(header::HOST).is_some_and(|host| destination.matches_raw(host)) {
            record_host_mismatch(head.headers(), &destination.authority, if is_https { 443 } else { 80 }, record);
        }

        self.guest.mark_active();

        if is_websocket {
            headers::set_websocket(head.headers_mut());
        }

        let protocol = UpstreamProtocol::for_permit(&permit, head.version());
        let may_change_version = protocol == UpstreamProtocol::Negotiated && head.version() != Version::HTTP_2;
        finalize_head(&mut head, &destination, permit.route(), uri)?;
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
        let forward = ForwardRequest { request, meter, pool, quota, secret };
        Ok((permit, forward, body_action))
    }

    /// Returns the forwarding headers that the app may send, if its pod is an ingress controller.
    fn trusted_headers(&self) -> Option<Arc<[HeaderName]>> {
        let services = self.guest.egress.dialer.endpoints().services().load();
        services.pods.get(self.guest.spec.pod_uid.as_str())?.trusted_headers.clone()
    }

    /// Returns whether requests arrive directly on a node-local socket, whose clients may not know a host name. This is
    /// false inside a CONNECT tunnel.
    pub(super) fn is_on_socket(&self) -> bool {
        matches!(
            (&self.mode, &self.guest.app_socket),
            (HttpMode::Socket, Some(EgressSocket::Proxy)) | (HttpMode::Tunnel(_), Some(EgressSocket::Dependency(_)))
        )
    }

    /// Extracts the destination from the one source that is authoritative in this mode.
    fn destination(
        &self,
        head: &impl RequestParts,
        is_websocket: bool,
        route: Option<&Route>,
        record: &mut Record,
    ) -> Result<Rc<ParsedAuthority>, Reason> {
        let uri = head.uri();
        let headers = head.headers();
        match &self.mode {
            // Origin form, since Unix socket clients have no proxy support.
            HttpMode::Socket if uri.authority().is_none() => {
                let Some(host) = headers.value_of(header::HOST) else {
                    record.set_detail(DetailCode::AuthorityMismatch);
                    record.set_fault(NO_HOST_MESSAGE.to_owned());
                    return Err(Reason::BadDestination);
                };
                self.authority_cache.get_or_parse(host)
            }
            HttpMode::Proxy | HttpMode::Socket => {
                // On the proxy port, an origin-form request addresses the proxy itself.
                if scheme_uses_tls(uri, is_websocket).is_none() {
                    return Err(Reason::Unsupported);
                }
                self.authority_cache.get_or_parse(uri.authority().ok_or(Reason::BadDestination)?.as_str().as_bytes())
            }
            HttpMode::Tunnel(tunnel @ TunnelTarget { host, port, .. }) => {
                let target = uri.authority().map(|target| target.as_str().as_bytes());
                let authorities = target.into_iter().chain(headers.value_of(header::HOST));
                let mut first = None;
                for raw in authorities {
                    let destination = self.authority_cache.get_or_parse(raw)?;
                    let named = destination.authority.host();
                    let named_port = destination.authority.port_or(*port);
                    let is_other = named != host || ![*port, tunnel.dialed_port()].contains(&named_port);
                    if is_other && !route.is_some_and(|route| self.guest.accepts_authority(route, named)) {
                        record.set_detail(DetailCode::AuthorityMismatch);
                        return Err(Reason::BadDestination);
                    }

                    first.get_or_insert(destination);
                }

                match first {
                    // The socket has a fixed destination, so the client need not name it.
                    None if self.is_on_socket() => {
                        self.authority_cache.get_or_parse(Authority::new(host, *port).to_string().as_bytes())
                    }
                    destination => destination.ok_or(Reason::BadDestination),
                }
            }
        }
    }

    fn port(&self, authority: &Authority) -> Option<u16> {
        match self.mode {
            HttpMode::Proxy | HttpMode::Socket => authority.port(),
            HttpMode::Tunnel(TunnelTarget { may_upgrade: true, .. }) if self.plaintext.is_some() => None,
            HttpMode::Tunnel(TunnelTarget { port, .. }) => Some(port),
        }
    }

    /// Returns whether a rule for an object store grants `literal`, which then takes the place of the canonical path.
    fn grants_literal(&self, query: &PolicyQuery<'_, impl RequestParts>, literal: &CanonicalPath) -> bool {
        let is_granted = |port| {
            let input = query.input(&self.guest.workload, port, literal);
            self.guest.egress.decider.would_allow_literal(self.guest.spec.pod_uid.as_str(), &input)
        };
        query.port.map_or_else(|| is_granted(80) || is_granted(443), is_granted)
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
            let policy = permit.policy().ok_or(Reason::NoPolicy)?;
            let Err(refusal) = filter::check(policy.data(), &permit, query.head, body) else { return Ok(permit) };

            // A bundle from another tool may ignore the content.
            if query.refusals.iter().any(|known| known.content() == refusal.content()) {
                return Err(refusal.reason());
            }
            query.refusals.push(refusal);
        }
    }

    /// Authorizes the request for its explicit port, or for port 80 if it has none.
    ///
    /// A request without a port is upgraded to TLS if the rules for port 443 have the better claim to it, which the
    /// audit record notes. Requests are never downgraded.
    fn decide(
        &self,
        query: &PolicyQuery<'_, impl RequestParts>,
        path: &CanonicalPath,
        record: &mut Record,
    ) -> Result<Permit, Reason> {
        let decider = &self.guest.egress.decider;
        let host = query.host;

        let input_for_port = |port| query.input(&self.guest.workload, port, path);
        match query.port {
            Some(port) if query.is_https => return decider.decide_https(input_for_port(port), record),
            Some(port) => return decider.decide_request(input_for_port(port), self.plaintext, record),
            None => {}
        }

        // The tunnel, or a rule whose filter has failed, may have been for port 443.
        record.set_dest(host.as_str(), 80);
        record.set_upgraded(false);

        let pod_uid = self.guest.spec.pod_uid.as_str();
        let is_exact = |target: &EgressTarget| target.specificity() == Specificity::Exact;
        match decider.decide_request(input_for_port(80), self.plaintext, record) {
            Ok(permit) if !permit.would_deny() && permit.target().is_some_and(is_exact) => return Ok(permit),
            Err(Reason::NoGrant) => {}
            _ if decider.prefers_https(pod_uid, input_for_port(80), input_for_port(443)) => {}
            decision => return decision,
        }

        record.set_dest(host.as_str(), 443);

        // Omitting the cleartext proof ensures that the request cannot be forwarded without TLS.
        let mut decision = decider.decide_request(input_for_port(443), None, record);
        if matches!(decision, Err(Reason::TlsDowngrade)) && self.guest.adds_tls(host, 443) {
            // A passthrough rule serves an upgraded request as it does an intercepted one.
            decision = decider.decide_https(input_for_port(443), record);
        }

        let permit = decision.map_err(|reason| match reason {
            Reason::TlsDowngrade => Reason::NoGrant,
            other => other,
        })?;

        record.set_upgraded(true);
        Ok(permit)
    }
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
    port: Option<u16>,
    is_https: bool,
    head: &'a H,
    method_override: Option<&'static str>,
    is_websocket: bool,
    message: Option<&'a McpMessage>,
    /// The filters that the request has failed so far.
    refusals: Vec<filter::Refusal>,
}

impl<H: RequestParts> PolicyQuery<'_, H> {
    fn input(&self, workload: &Arc<str>, port: u16, path: &CanonicalPath) -> Input {
        let connect_input = Input::egress_connect(Arc::clone(workload), self.host, port);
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
    target: Uri,
) -> Result<(), Reason> {
    headers::join_cookies(head.headers_mut());
    let authority = match route.filter(|route| route.is_external_name()) {
        // The server does not know the Service's name, and may serve other sites than the authorized one.
        Some(Route { host, port: 80 | 443, .. }) => HeaderValue::from_str(host.as_str()),
        Some(Route { host, port, .. }) => HeaderValue::from_str(&Authority::new(host, *port).to_string()),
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
