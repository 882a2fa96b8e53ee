//! HTTP from an app: absolute-form requests to the proxy, CONNECT, and requests inside a tunnel. `serve` carries the
//! connection; this module decides each request and says where it goes.
//!
//! Every request goes through [`Connection::checked`]: there is no second way to the decision, and no second place where what
//! is sent is made.

mod connect;
mod prepare;

use std::rc::Rc;
use std::sync::Arc;

use http::{Method, Request, Response};
use hyper::body::Incoming;

use super::tunnel::{self, Inside, Opened};
use super::{Guest, credential};
use crate::audit::{AuditSink, Record};
use crate::authz::{Decider, Permit};
use crate::conn::body::{Inbound, ReplyBody};
use crate::conn::{Cut, HttpBounds};
use crate::credentials::Body;
use crate::endpoint::quota::Quota;
use crate::endpoint::{Endpoint, EndpointSpec, Stage};
use crate::limits::flow::Flow;
use crate::net::stream::{Plaintext, Prefixed, Stream};
use crate::proxy::copy::Forward;
use crate::proxy::serve;
use crate::proxy::serve::{Call, LastNamed, Ready, Side};
use crate::reason::Reason;

/// What the requests of a connection are allowed to name.
pub(super) enum Mode {
    /// The proxy port: any destination, in absolute form.
    Proxy,
    /// The egress socket: as the proxy port, in HTTP/2 as well, which clients of `unix://` speak at once, and as a server is asked, since
    /// clients of Unix sockets know no proxies.
    Socket,
    /// Inside a tunnel: the tunnel's destination only.
    Inside(Inside),
}

/// What is the same for every request of a connection.
struct Connection {
    guest: Rc<Guest>,
    /// The workload's id, for decision inputs.
    workload: Arc<str>,
    mode: Mode,
    /// Proof that the requests come without TLS; none: the supervisor answered the app's TLS.
    plaintext: Option<Plaintext>,
    bounds: HttpBounds,
    quota: Rc<Quota>,
    last_named: LastNamed,
    /// The connection came while the endpoint drained. Only its first request is served: the app may need it to finish.
    is_late: bool,
}

/// Carries an opened tunnel to its end: as bytes, or as the requests inside it.
pub(super) async fn carry(guest: Rc<Guest>, opened: Opened, caller: Prefixed, record: Record) {
    if let Some((caller, inside)) = tunnel::carry(&guest, opened, caller, record).await {
        // Boxed, because the future that serves a CONNECT contains this one.
        Box::pin(serve(guest, caller, Mode::Inside(inside))).await;
    }
}

/// Serves HTTP until the connection ends, its endpoint closes, or what is on its way is no longer allowed.
pub(super) async fn serve(guest: Rc<Guest>, stream: Prefixed, mode: Mode) {
    let cut = Cut::watch(&guest.endpoint, &guest.egress.policy).evictable(guest.endpoint.evictable(None));
    let bounds = HttpBounds::new(&guest.endpoint, &guest.spec.limits, Flow::FromGuest);
    let is_late = guest.endpoint.stage() >= Stage::Draining;
    let connection = Connection {
        quota: Quota::new(&guest.endpoint),
        workload: guest.spec.workload.id.as_str().into(),
        last_named: LastNamed::default(),
        guest,
        mode,
        plaintext: stream.plaintext(),
        bounds,
        is_late,
    };
    let end = match connection.mode {
        // Proxies are spoken to in HTTP/1.
        Mode::Proxy => serve::serve_http1(&connection, stream, cut).await,
        Mode::Socket | Mode::Inside(_) => serve::serve(&connection, stream, cut).await,
    };
    connection.guest.ended(end.close);
    if let Some(refused) = end.refused {
        let mut record = connection.guest.record();
        record.deny(Reason::Malformed);
        refused.note(&mut record);
        connection.guest.throttle().await;
    }
}

impl Side for Connection {
    fn endpoint(&self) -> &Arc<Endpoint> {
        &self.guest.endpoint
    }

    fn spec(&self) -> &EndpointSpec {
        &self.guest.spec
    }

    fn bounds(&self) -> &HttpBounds {
        &self.bounds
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

    /// False if the supervisor answered the app's TLS and the policy now wants that TLS to reach the destination.
    fn may_go_on(&self) -> bool {
        match &self.mode {
            Mode::Inside(Inside { host, port }) if self.plaintext.is_none() => {
                tunnel::is_intercepted(&self.guest, host, *port)
            }
            _ => true,
        }
    }

    fn may_name_a_socket(&self) -> bool {
        self.is_on_socket()
    }

    fn is_late(&self) -> bool {
        self.is_late
    }

    fn record(&self) -> Record {
        self.guest.record()
    }

    fn prepare(&self, request: Request<Inbound>, call: &Call) -> Result<Ready, Box<Response<ReplyBody>>> {
        self.checked(request, call)
    }

    async fn answer_locally(
        &self,
        request: Request<Incoming>,
        call: &Call,
    ) -> Result<Response<ReplyBody>, Request<Incoming>> {
        if request.method() == Method::CONNECT && matches!(self.mode, Mode::Proxy | Mode::Socket) {
            return Ok(connect::handle(&self.guest, request, call).await);
        }
        Err(request)
    }

    async fn complete(
        &self,
        permit: &Permit,
        forward: Forward,
        body: Body,
        record: &mut Record,
    ) -> Result<Forward, Reason> {
        credential::complete(&self.guest, permit, forward, body, record).await
    }

    async fn open(&self, permit: &Permit, record: &mut Record) -> Result<Stream, Reason> {
        self.guest.egress.dialer.upstream(permit, &self.guest.endpoint, record).await
    }
}
