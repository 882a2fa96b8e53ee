//! One request: checked, decided, and re-made from what was decided.

use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Request, Response, Uri, header, request};
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;
use nova_model::host::{Authority, Host};

use super::{Connection, Mode};
use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::body::{GoAhead, Inbound, ReplyBody, RequestBody};
use crate::conn::reply::{Form, refusal};
use crate::conn::{canonical_path, literal_path};
use crate::credentials::Body;
use crate::dial::Speaks;
use crate::protocol::framing::{in_a_uri, names_a_socket};
use crate::protocol::headers;
use crate::protocol::headers::join_cookies;
use crate::proxy::accept::CallSocket;
use crate::proxy::copy::Forward;
use crate::proxy::egress::credential;
use crate::proxy::egress::tunnel::Inside;
use crate::proxy::serve::{
    Asked, Call, Named, Ready, asks_for_tls, asks_for_websocket, body_rules, check_fields, method_override, question,
    readdress,
};
use crate::reason::Reason;

impl Connection {
    /// Checks, decides and re-makes a request; `Err` is the refusal to answer with. What is decided is what is sent.
    pub(super) fn checked(&self, request: Request<Inbound>, call: &Call) -> Result<Ready, Box<Response<ReplyBody>>> {
        let mut record = self.guest.record();
        if self.plaintext.is_none() {
            record.intercepted();
        }
        let asked = Asked::of(&request);
        let form = Form::of(request.headers());
        let expects = headers::expects(request.headers());
        match self.admit(request, call, &mut record) {
            Ok((permit, forward, body)) => {
                Ok(Ready { permit, forward, body, record, form, expects, asked: Some(asked) })
            }
            Err(reason) => {
                record.deny(reason);
                Err(Box::new(refusal(&mut record, reason, Some(&asked.text()), form)))
            }
        }
    }

    fn admit(
        &self,
        request: Request<Inbound>,
        call: &Call,
        record: &mut Record,
    ) -> Result<(Permit, Forward, Body), Reason> {
        let (mut head, body) = request.into_parts();
        record.request(head.method.as_str(), "");
        check_fields(&head, &body, &self.bounds.gate, record)?;
        let upgrades = asks_for_websocket(&head);
        if self.is_on_socket() {
            let leads_to_one = matches!(self.mode, Mode::Inside(_));
            forget(&mut head, |named| names_a_socket(named) || (leads_to_one && stands_in(named)));
        }
        let named = self.named(&head, upgrades, record)?;
        // Inside a tunnel the scheme is ignored: the tunnel decides on TLS.
        let is_https = !matches!(self.mode, Mode::Inside(_)) && asks_for_tls(&head.uri, upgrades) == Some(true);
        let port = self.port(&named.authority).or(is_https.then_some(443));
        record.dest(named.authority.host().as_str(), port.unwrap_or(80));
        let method_override = method_override(&head, record)?;
        let asked = Question { host: named.authority.host(), port, is_https, head: &head, method_override, upgrades };
        let path = self.path(&asked, record)?;
        record.request(head.method.as_str(), path.path());
        if headers::asks_for_datagrams(&head.headers) {
            return Err(Reason::Unsupported);
        }
        let permit = self.decide(&asked, &path, record).inspect_err(|reason| asked.explain(*reason, record))?;
        let expects = headers::expects(&head.headers);
        headers::strip_request_headers(&mut head.headers);
        let permit = if in_a_uri(path.path_and_query()).is_ascii() { permit } else { permit.in_http1() };
        if !head.headers.get(header::HOST).is_some_and(|host| named.is_spelled(host.as_bytes())) {
            note_host(&head.headers, &named.authority, if is_https { 443 } else { 80 }, record);
        }
        call.granted(&permit);
        self.guest.serves();
        if upgrades {
            headers::set_websocket(&mut head.headers);
        }
        let speaks = Speaks::of(&permit, head.version);
        finish(&mut head, &named, &path)?;
        let rules = body_rules(&self.bounds, &body, speaks);
        let may_wait = expects && speaks != Speaks::Http2 && matches!(body, Inbound::Http1(_));
        let (body, meter) = RequestBody::new(body);
        let (body, todo) = credential::give(&permit, &mut head, body.under(rules), record)?;
        let secret = credential::secret_of(&permit, &mut head);
        let pool = self.guest.egress.dialer.pool(&permit, &self.guest.endpoint, speaks, self.bounds.answer_gate);
        let request = Request::from_parts(head, body);
        // A body that is read here does not wait until the destination wants it.
        let request = if may_wait && !todo.is_read_first() { asking_first(request) } else { request };
        let (quota, in_flight) = (Rc::clone(&self.quota), call.in_flight());
        let forward = Forward { request, meter, pool, quota, in_flight, secret };
        Ok((permit, forward, todo))
    }

    /// Whether the requests come over a socket of the node, whose clients may know no host. Inside a CONNECT they do.
    pub(super) fn is_on_socket(&self) -> bool {
        matches!(
            (&self.mode, &self.guest.on),
            (Mode::Socket, Some(CallSocket::Proxy)) | (Mode::Inside(_), Some(CallSocket::To(_)))
        )
    }

    /// The destination, from the one place that may name it.
    fn named(&self, head: &request::Parts, upgrades: bool, record: &mut Record) -> Result<Rc<Named>, Reason> {
        let request::Parts { uri, headers, .. } = head;
        match &self.mode {
            // As a server is asked: clients of Unix sockets know no proxies.
            Mode::Socket if uri.authority().is_none() => {
                let Some(host) = headers.get(header::HOST) else {
                    record.detail("authority_mismatch");
                    record.fault(NO_HOST.to_owned());
                    return Err(Reason::BadDestination);
                };
                self.last_named.read(host.as_bytes())
            }
            Mode::Proxy | Mode::Socket => {
                // On the port, origin form is a request to the proxy itself.
                if asks_for_tls(uri, upgrades).is_none() {
                    return Err(Reason::Unsupported);
                }
                self.last_named.read(uri.authority().ok_or(Reason::BadDestination)?.as_str().as_bytes())
            }
            Mode::Inside(Inside { host, port }) => {
                record.dest(host.as_str(), *port);
                let target = uri.authority().map(|target| target.as_str().as_bytes());
                let written = target.into_iter().chain(headers.get(header::HOST).map(HeaderValue::as_bytes));
                let mut first = None;
                for raw in written {
                    let named = self.last_named.read(raw)?;
                    if named.authority.host() != host || named.authority.port_or(*port) != *port {
                        record.detail("authority_mismatch");
                        return Err(Reason::BadDestination);
                    }
                    first.get_or_insert(named);
                }
                match first {
                    // Whatever its client knows of it, the socket leads to one destination.
                    None if self.is_on_socket() => {
                        self.last_named.read(Authority::of(host, *port).to_string().as_bytes())
                    }
                    named => named.ok_or(Reason::BadDestination),
                }
            }
        }
    }

    fn port(&self, authority: &Authority) -> Option<u16> {
        match self.mode {
            Mode::Proxy | Mode::Socket => authority.port(),
            Mode::Inside(Inside { port, .. }) => Some(port),
        }
    }

    /// Returns the path to decide and forward: the literal one if a rule grants it, otherwise the canonical one.
    fn path(&self, asked: &Question<'_>, record: &mut Record) -> Result<CanonicalPath, Reason> {
        let request::Parts { method, uri, .. } = asked.head;
        let Some(literal) = literal_path(method, uri) else { return canonical_path(method, uri, record) };
        let is_granted = |port| {
            let input = asked.input(&self.workload, port, &literal);
            self.guest.egress.decider.would_grant(self.guest.spec.pod_uid.as_str(), input)
        };
        if asked.port.map_or_else(|| is_granted(80) || is_granted(443), is_granted) {
            return Ok(literal);
        }
        canonical_path(method, uri, record).inspect_err(|_| {
            let fault = format!("{}; keys of an object store need a rule with literal_paths", record.fault_text());
            record.fault(fault);
        })
    }

    /// Decides on the named port. Without one it is 80, or 443 with TLS when 80 has no rule at all and 443 has: an upgrade
    /// that the record notes. It never goes the other way.
    fn decide(&self, asked: &Question<'_>, path: &CanonicalPath, record: &mut Record) -> Result<Permit, Reason> {
        let (decider, host) = (&self.guest.egress.decider, asked.host);
        let on = |port| asked.input(&self.workload, port, path);
        match asked.port {
            Some(port) if asked.is_https => return decider.decide_https(on(port), record),
            Some(port) => return decider.decide_read(on(port), self.plaintext, record),
            None => {}
        }
        match decider.decide_read(on(80), self.plaintext, record) {
            Err(Reason::NoGrant) => {}
            decided => return decided,
        }
        record.dest(host.as_str(), 443);
        // `None` instead of the proof that the request came without TLS: then it cannot leave without TLS either.
        let permit = decider.decide_read(on(443), None, record).map_err(|reason| match reason {
            Reason::TlsDowngrade => Reason::NoGrant,
            other => other,
        })?;
        record.upgraded();
        Ok(permit)
    }
}

/// What an app is told whose client has named nothing but the socket.
const NO_HOST: &str = "the call names no host: set Host or the authority to the destination, or call on the socket of a dependency, which leads to it by itself";

/// Whether an authority is one that people make up for clients that need some host in a URL: `http://docker/` or `http://unix/`.
fn stands_in(authority: &[u8]) -> bool {
    !authority.iter().any(|byte| matches!(byte, b'.' | b'['))
}

/// Takes the authorities out of a head that name no host.
fn forget(head: &mut request::Parts, names_none: impl Fn(&[u8]) -> bool) {
    if head.uri.authority().is_some_and(|named| names_none(named.as_str().as_bytes())) {
        let mut parts = std::mem::take(&mut head.uri).into_parts();
        (parts.scheme, parts.authority) = (None, None);
        // Without scheme and host, a path is an address by itself.
        head.uri = Uri::from_parts(parts).unwrap_or_default();
    }
    if head.headers.get(header::HOST).is_some_and(|named| names_none(named.as_bytes())) {
        head.headers.remove(header::HOST);
    }
}

/// What a request asks for.
struct Question<'a> {
    host: &'a Host,
    port: Option<u16>,
    is_https: bool,
    head: &'a request::Parts,
    method_override: Option<&'static str>,
    upgrades: bool,
}

impl Question<'_> {
    fn input(&self, workload: &Arc<str>, port: u16, path: &CanonicalPath) -> Input {
        let pair = Input::egress_connect(Arc::clone(workload), self.host, port);
        question(&pair, self.head, self.method_override, path, self.upgrades)
    }

    /// Names the rule option that a denied request needs besides its method and path.
    fn explain(&self, reason: Reason, record: &mut Record) {
        let needs = match self.method_override {
            _ if reason != Reason::L7Mismatch => return,
            Some(other) => {
                format!("a method override needs one rule with both {} and {other} in `methods`", self.head.method)
            }
            None if self.upgrades => "a WebSocket handshake needs a rule with `upgrade: [websocket]`".to_owned(),
            None => return,
        };
        record.fault(format!("no rule grants this call; {needs}"));
    }
}

/// Notes that Host names something else than the target of a request, which alone decides.
pub(super) fn note_host(headers: &HeaderMap, target: &Authority, default: u16, record: &mut Record) {
    let Some(named) = headers.get(header::HOST) else { return };
    let named = named.to_str().ok().and_then(|named| Authority::parse(named).ok());
    let same = |named: &Authority| named.host() == target.host() && named.port_or(default) == target.port_or(default);
    if !named.as_ref().is_some_and(same) {
        record.detail("host_mismatch");
    }
}

/// The last step on every way to a destination: gives the head of a permitted request the form in which it is sent. What an
/// app must not have a say in is put into it here, after everything that came from the app was checked.
fn finish(head: &mut request::Parts, named: &Named, path: &CanonicalPath) -> Result<(), Reason> {
    join_cookies(&mut head.headers);
    readdress(head, named.canonical.clone(), path)
}

/// Passes an app's `Expect: 100-continue` on: its body is sent only when the destination wants it.
fn asking_first(request: Request<RequestBody>) -> Request<RequestBody> {
    let mut request = request.map(|body| body.held_by(GoAhead::default()));
    request.headers_mut().insert(header::EXPECT, HeaderValue::from_static(headers::CONTINUE));
    request
}
