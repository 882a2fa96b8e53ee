//! One request: checked, decided, and re-made from what was decided.

use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Request, Response, Uri, header, request};
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;
use nova_model::host::{Authority, Host};

use super::{Connection, HttpMode};
use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::body::{ContinueSignal, InboundBody, ResponseBody, RequestBody};
use crate::conn::reply::{ErrorFormat, error_response};
use crate::conn::{canonical_path, literal_path};
use crate::credentials::BodyAction;
use crate::dial::UpstreamProtocol;
use crate::protocol::framing::{escape_target, is_socket_authority};
use crate::protocol::headers;
use crate::protocol::headers::join_cookies;
use crate::proxy::accept::EgressSocket;
use crate::proxy::copy::ForwardRequest;
use crate::proxy::egress::credential;
use crate::proxy::egress::tunnel::TunnelTarget;
use crate::proxy::serve::{
    RequestSummary, CallState, ParsedAuthority, PreparedRequest, scheme_uses_tls, is_websocket_upgrade, body_rules, check_fields, method_override, request_input,
    rewrite_target,
};
use crate::reason::Reason;

impl Connection {
    /// Checks, decides and re-makes a request; `Err` is the refusal to answer with. What is decided is what is sent.
    pub(super) fn authorize(&self, request: Request<InboundBody>, call: &CallState) -> Result<PreparedRequest, Box<Response<ResponseBody>>> {
        let mut record = self.guest.open_record();
        if self.plaintext.is_none() {
            record.mark_intercepted();
        }
        let summary = RequestSummary::from_request(&request);
        let error_format = ErrorFormat::from_headers(request.headers());
        let expects_continue = headers::expects_continue(request.headers());
        match self.check_and_rebuild(request, call, &mut record) {
            Ok((permit, forward, body)) => {
                Ok(PreparedRequest { permit, forward, body, record, error_format, expects_continue, summary: Some(summary) })
            }
            Err(reason) => {
                record.deny(reason);
                Err(Box::new(error_response(&mut record, reason, Some(&summary.format()), error_format)))
            }
        }
    }

    fn check_and_rebuild(
        &self,
        request: Request<InboundBody>,
        call: &CallState,
        record: &mut Record,
    ) -> Result<(Permit, ForwardRequest, BodyAction), Reason> {
        let (mut head, body) = request.into_parts();
        record.set_request(head.method.as_str(), "");
        check_fields(&head, &body, &self.limits.request_head, record)?;
        let is_websocket = is_websocket_upgrade(&head);
        if self.is_on_socket() {
            let has_fixed_destination = matches!(self.mode, HttpMode::Tunnel(_));
            remove_dummy_authority(&mut head, |authority| is_socket_authority(authority) || (has_fixed_destination && is_dummy_authority(authority)));
        }
        let destination = self.destination(&head, is_websocket, record)?;
        // Inside a tunnel the scheme is ignored: the tunnel decides on TLS.
        let is_https = !matches!(self.mode, HttpMode::Tunnel(_)) && scheme_uses_tls(&head.uri, is_websocket) == Some(true);
        let port = self.port(&destination.authority).or(is_https.then_some(443));
        record.set_dest(destination.authority.host().as_str(), port.unwrap_or(80));
        let method_override = method_override(&head, record)?;
        let query = PolicyQuery { host: destination.authority.host(), port, is_https, head: &head, method_override, is_websocket };
        let path = self.select_path(&query, record)?;
        record.set_request(head.method.as_str(), path.path());
        if headers::requests_datagrams(&head.headers) {
            return Err(Reason::Unsupported);
        }
        let permit = self.decide(&query, &path, record).inspect_err(|reason| query.explain(*reason, record))?;
        let expects_continue = headers::expects_continue(&head.headers);
        headers::strip_request_headers(&mut head.headers);
        let permit = if escape_target(path.path_and_query()).is_ascii() { permit } else { permit.require_http1() };
        if !head.headers.get(header::HOST).is_some_and(|host| destination.matches_raw(host.as_bytes())) {
            record_host_mismatch(&head.headers, &destination.authority, if is_https { 443 } else { 80 }, record);
        }
        call.set_permit(&permit);
        self.guest.mark_active();
        if is_websocket {
            headers::set_websocket(&mut head.headers);
        }
        let protocol = UpstreamProtocol::for_permit(&permit, head.version);
        finalize_head(&mut head, &destination, &path)?;
        let rules = body_rules(&self.limits, &body, protocol);
        let can_await_continue = expects_continue && protocol != UpstreamProtocol::Http2 && matches!(body, InboundBody::Http1(_));
        let (body, meter) = RequestBody::new(body);
        let (body, body_action) = credential::inject(&permit, &mut head, body.with_rules(rules), record)?;
        let secret = credential::prepare_leak_check(&permit, &mut head);
        let pool = self.guest.egress.dialer.pool(&permit, &self.guest.endpoint, protocol, self.limits.response_head);
        let request = Request::from_parts(head, body);
        // A body that is read here does not wait until the destination wants it.
        let request = if can_await_continue && !body_action.requires_buffering() { with_expect_continue(request) } else { request };
        let (quota, in_flight) = (Rc::clone(&self.quota), call.in_flight());
        let forward = ForwardRequest { request, meter, pool, quota, in_flight, secret };
        Ok((permit, forward, body_action))
    }

    /// Whether the requests come over a socket of the node, whose clients may know no host. Inside a CONNECT they do.
    pub(super) fn is_on_socket(&self) -> bool {
        matches!(
            (&self.mode, &self.guest.app_socket),
            (HttpMode::Socket, Some(EgressSocket::Proxy)) | (HttpMode::Tunnel(_), Some(EgressSocket::Dependency(_)))
        )
    }

    /// The destination, from the one place that may name it.
    fn destination(&self, head: &request::Parts, is_websocket: bool, record: &mut Record) -> Result<Rc<ParsedAuthority>, Reason> {
        let request::Parts { uri, headers, .. } = head;
        match &self.mode {
            // As a server is asked: clients of Unix sockets know no proxies.
            HttpMode::Socket if uri.authority().is_none() => {
                let Some(host) = headers.get(header::HOST) else {
                    record.set_detail("authority_mismatch");
                    record.set_fault(NO_HOST_MESSAGE.to_owned());
                    return Err(Reason::BadDestination);
                };
                self.authority_cache.get_or_parse(host.as_bytes())
            }
            HttpMode::Proxy | HttpMode::Socket => {
                // On the port, origin form is a request to the proxy itself.
                if scheme_uses_tls(uri, is_websocket).is_none() {
                    return Err(Reason::Unsupported);
                }
                self.authority_cache.get_or_parse(uri.authority().ok_or(Reason::BadDestination)?.as_str().as_bytes())
            }
            HttpMode::Tunnel(TunnelTarget { host, port }) => {
                record.set_dest(host.as_str(), *port);
                let target = uri.authority().map(|target| target.as_str().as_bytes());
                let authorities = target.into_iter().chain(headers.get(header::HOST).map(HeaderValue::as_bytes));
                let mut first = None;
                for raw in authorities {
                    let destination = self.authority_cache.get_or_parse(raw)?;
                    if destination.authority.host() != host || destination.authority.port_or(*port) != *port {
                        record.set_detail("authority_mismatch");
                        return Err(Reason::BadDestination);
                    }
                    first.get_or_insert(destination);
                }
                match first {
                    // Whatever its client knows of it, the socket leads to one destination.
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
            HttpMode::Tunnel(TunnelTarget { port, .. }) => Some(port),
        }
    }

    /// Returns the path to decide and forward: the literal one if a rule grants it, otherwise the canonical one.
    fn select_path(&self, query: &PolicyQuery<'_>, record: &mut Record) -> Result<CanonicalPath, Reason> {
        let request::Parts { method, uri, .. } = query.head;
        let Some(literal) = literal_path(method, uri) else { return canonical_path(method, uri, record) };
        let is_granted = |port| {
            let input = query.input(&self.workload, port, &literal);
            self.guest.egress.decider.would_allow(self.guest.spec.pod_uid.as_str(), input)
        };
        if query.port.map_or_else(|| is_granted(80) || is_granted(443), is_granted) {
            return Ok(literal);
        }
        canonical_path(method, uri, record).inspect_err(|_| {
            let message = format!("{}; keys of an object store need a rule with literal_paths", record.fault_text());
            record.set_fault(message);
        })
    }

    /// Decides on the named port. Without one it is 80, or 443 with TLS when 80 has no rule at all and 443 has: an upgrade
    /// that the record notes. It never goes the other way.
    fn decide(&self, query: &PolicyQuery<'_>, path: &CanonicalPath, record: &mut Record) -> Result<Permit, Reason> {
        let (decider, host) = (&self.guest.egress.decider, query.host);
        let input_for_port = |port| query.input(&self.workload, port, path);
        match query.port {
            Some(port) if query.is_https => return decider.decide_https(input_for_port(port), record),
            Some(port) => return decider.decide_request(input_for_port(port), self.plaintext, record),
            None => {}
        }
        match decider.decide_request(input_for_port(80), self.plaintext, record) {
            Err(Reason::NoGrant) => {}
            decision => return decision,
        }
        record.set_dest(host.as_str(), 443);
        // `None` instead of the proof that the request came without TLS: then it cannot leave without TLS either.
        let permit = decider.decide_request(input_for_port(443), None, record).map_err(|reason| match reason {
            Reason::TlsDowngrade => Reason::NoGrant,
            other => other,
        })?;
        record.mark_upgraded();
        Ok(permit)
    }
}

/// What an app is told whose client has named nothing but the socket.
const NO_HOST_MESSAGE: &str = "the call names no host: set Host or the authority to the destination, or call on the socket of a dependency, which leads to it by itself";

/// Whether an authority is one that people make up for clients that need some host in a URL: `http://docker/` or `http://unix/`.
fn is_dummy_authority(authority: &[u8]) -> bool {
    !authority.iter().any(|byte| matches!(byte, b'.' | b'['))
}

/// Takes the authorities out of a head that name no host.
fn remove_dummy_authority(head: &mut request::Parts, is_dummy: impl Fn(&[u8]) -> bool) {
    if head.uri.authority().is_some_and(|authority| is_dummy(authority.as_str().as_bytes())) {
        let mut parts = std::mem::take(&mut head.uri).into_parts();
        (parts.scheme, parts.authority) = (None, None);
        // Without scheme and host, a path is an address by itself.
        head.uri = Uri::from_parts(parts).unwrap_or_default();
    }
    if head.headers.get(header::HOST).is_some_and(|authority| is_dummy(authority.as_bytes())) {
        head.headers.remove(header::HOST);
    }
}

/// What a request asks for.
struct PolicyQuery<'a> {
    host: &'a Host,
    port: Option<u16>,
    is_https: bool,
    head: &'a request::Parts,
    method_override: Option<&'static str>,
    is_websocket: bool,
}

impl PolicyQuery<'_> {
    fn input(&self, workload: &Arc<str>, port: u16, path: &CanonicalPath) -> Input {
        let connect_input = Input::egress_connect(Arc::clone(workload), self.host, port);
        request_input(&connect_input, self.head, self.method_override, path, self.is_websocket)
    }

    /// Names the rule option that a denied request needs besides its method and path.
    fn explain(&self, reason: Reason, record: &mut Record) {
        let hint = match self.method_override {
            _ if reason != Reason::L7Mismatch => return,
            Some(other) => {
                format!("a method override needs one rule with both {} and {other} in `methods`", self.head.method)
            }
            None if self.is_websocket => "a WebSocket handshake needs a rule with `upgrade: [websocket]`".to_owned(),
            None => return,
        };
        record.set_fault(format!("no rule grants this call; {hint}"));
    }
}

/// Notes that Host names something else than the target of a request, which alone decides.
pub(super) fn record_host_mismatch(headers: &HeaderMap, target: &Authority, default_port: u16, record: &mut Record) {
    let Some(host) = headers.get(header::HOST) else { return };
    let host = host.to_str().ok().and_then(|host| Authority::parse(host).ok());
    let matches_target = |authority: &Authority| authority.host() == target.host() && authority.port_or(default_port) == target.port_or(default_port);
    if !host.as_ref().is_some_and(matches_target) {
        record.set_detail("host_mismatch");
    }
}

/// The last step on every way to a destination: gives the head of a permitted request the form in which it is sent. What an
/// app must not have a say in is put into it here, after everything that came from the app was checked.
fn finalize_head(head: &mut request::Parts, destination: &ParsedAuthority, path: &CanonicalPath) -> Result<(), Reason> {
    join_cookies(&mut head.headers);
    rewrite_target(head, destination.canonical.clone(), path)
}

/// Passes an app's `Expect: 100-continue` on: its body is sent only when the destination wants it.
fn with_expect_continue(request: Request<RequestBody>) -> Request<RequestBody> {
    let mut request = request.map(|body| body.with_continue_signal(ContinueSignal::default()));
    request.headers_mut().insert(header::EXPECT, HeaderValue::from_static(headers::CONTINUE));
    request
}
