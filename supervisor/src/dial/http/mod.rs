//! HTTP to an upstream or a guest's app: one exchange at a time on a connection of HTTP/1.1 behind the gate, or many on one
//! of HTTP/2.

use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::ask::{Hear, Unanswered};
use super::form;
use super::outgoing::Outgoing;
use super::retry_copy::{Fault, RetryCopy};
use super::shared::{Place, SHUT_TIME, Shared};
use crate::conn::body::{AnswerBody, Meter, RequestBody, is_short};
use crate::endpoint::quota::{Lease, Quota, SharedLease};
use crate::limits::memory;
use crate::net::stream::{Prefixed, Stream};
use crate::protocol::framing::io::GatedIo;
use crate::protocol::framing::{GateHandle, Limits, Refusal};
use crate::reason::Reason;
use crate::tls::{Callee, until_distrusted};

/// How long a pooled connection may take to finish its last exchange: after that it is stuck behind its peer.
const READY_DEADLINE: Duration = Duration::from_millis(100);

/// A connection that can carry one exchange, or a place on one that carries many.
pub struct HttpUpstream {
    kind: Kind,
    /// Set when the connection serves only one connection of a caller from now on.
    only_for: Option<Weak<Quota>>,
    addr: Option<SocketAddr>,
    until: Instant,
}

enum Kind {
    Http1 { sender: SendRequest<RequestBody>, gate: GateHandle, lease: SharedLease, callee: Option<Arc<Callee>> },
    Http2 { shared: Shared, _place: Place },
}

impl HttpUpstream {
    /// Starts HTTP/1.1 on a fresh connection. Answers must keep to `limits`, and no exchange starts after `until`.
    ///
    /// # Errors
    /// The reason for the record.
    pub(super) async fn http1(stream: Stream, limits: Limits, lease: Lease, until: Instant) -> Result<Self, Reason> {
        let (addr, callee) = (stream.peer_addr(), stream.callee().cloned());
        let lease = SharedLease::new(lease);
        let io = GatedIo::client(Prefixed::from(stream), limits);
        let gate = io.handle();
        let mut builder = http1::Builder::new();
        // Names from HTTP/1 keep their case. Ours and those from HTTP/2 get Title-Case, which some servers require.
        builder.max_buf_size(limits.buffer_bytes()).preserve_header_case(true).title_case_headers(true);
        let starting = builder.handshake(TokioIo::new(io));
        let (sender, connection) = starting.await.map_err(|_| Reason::UpstreamClosed)?;
        // Ends when the sender is dropped, the other side closes, the protocol changes, or nobody vouches for the other side any more; its
        // error is that of the exchange in progress.
        let (open, watched) = (lease.clone(), callee.clone());
        tokio::task::spawn_local(memory::charged_apart(async move {
            tokio::select! {
                biased;
                _ = connection.with_upgrades() => {}
                () = until_distrusted(watched.as_deref()) => {}
            }
            drop(open);
        }));
        Ok(Self { kind: Kind::Http1 { sender, gate, lease, callee }, only_for: None, addr, until })
    }

    pub(super) fn http2(shared: &Shared) -> Option<Self> {
        let place = shared.place()?;
        let (addr, until) = (shared.addr(), shared.until());
        Some(Self { kind: Kind::Http2 { shared: shared.clone(), _place: place }, only_for: None, addr, until })
    }

    /// The address that the connection leads to, if there is one.
    #[must_use]
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// To be called before a request is sent. The result tells afterwards whether the request has left.
    #[must_use]
    pub fn outgoing(&self) -> Outgoing {
        match &self.kind {
            Kind::Http1 { gate, .. } => Outgoing::Http1 { gate: gate.clone(), writes: gate.writes() },
            Kind::Http2 { shared, .. } => Outgoing::Http2 { streams: shared.streams(), last: shared.last_stream() },
        }
    }

    /// When the connection stops taking exchanges.
    pub(super) fn until(&self) -> Instant {
        self.until
    }

    /// Whether the connection is kept for one connection of a caller.
    pub(super) fn is_kept(&self) -> bool {
        self.only_for.is_some()
    }

    /// Keeps it for one connection of a caller: bytes that may still come on it belong to an exchange of that one.
    pub fn keep_for(&mut self, quota: &Rc<Quota>) {
        if matches!(self.kind, Kind::Http1 { .. }) {
            self.only_for = Some(Rc::downgrade(quota));
        }
    }

    /// Whether the connection may carry exchanges of this caller's connection.
    pub(super) fn serves(&self, quota: &Rc<Quota>) -> bool {
        self.only_for.as_ref().is_none_or(|only| only.as_ptr() == Rc::as_ptr(quota))
    }

    /// Whether a caller is left that the connection may serve.
    pub(super) fn is_wanted(&self) -> bool {
        self.only_for.as_ref().is_none_or(|only| only.strong_count() > 0)
    }

    /// Whether another exchange may start on the connection, now or as soon as hyper has seen the end of the last one.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        match &self.kind {
            Kind::Http1 { sender, gate, .. } => !sender.is_closed() && gate.is_reusable(),
            Kind::Http2 { shared, .. } => shared.is_open(),
        }
    }

    /// Whether the connection has ended, or is about to, because nobody vouches for the workload at its other end any more.
    fn is_distrusted(&self) -> bool {
        let callee = match &self.kind {
            Kind::Http1 { callee, .. } => callee.as_deref(),
            Kind::Http2 { shared, .. } => shared.callee(),
        };
        callee.is_some_and(Callee::is_distrusted)
    }

    /// Why the answer of its last exchange broke off.
    pub(super) fn broken(&self) -> (Reason, &'static str) {
        if self.is_distrusted() {
            return (Reason::UpstreamIdentity, "");
        }
        let refused = match &self.kind {
            Kind::Http1 { gate, .. } => gate.refusal(),
            Kind::Http2 { .. } => None,
        };
        refused.map_or((Reason::UpstreamClosed, ""), self::refused)
    }

    /// Makes the connection ready for a pool; `None` when there is no room for it. A place on a shared connection is
    /// given back by dropping it, not by keeping it. `is_own`: the pool ends with the caller's connection.
    pub(super) fn idle(self, is_own: bool) -> Option<Self> {
        let Kind::Http1 { lease, .. } = &self.kind else { return None };
        (is_own && lease.is_callers() || lease.idle()).then_some(self)
    }
}

/// How sending went wrong.
pub enum SendFailure {
    /// Nothing of the request was sent: it may be tried on another connection.
    Unsent(Box<Request<RequestBody>>),
    /// The other side has not processed the request, and said so (RFC 9113, section 8.7): it may be tried once more.
    Refused(Box<Request<RequestBody>>),
    /// The connection was idle and ended before any answer. The request only reads, so it may be tried once more all the same.
    Lost(Box<Request<RequestBody>>),
    /// HTTP/2 does not work with the other side. Has the request, if it may be tried once more.
    NoHttp2(Option<Box<Request<RequestBody>>>),
    /// The exchange failed: the reason, and which rule the answer breaks.
    Failed(Reason, &'static str),
}

/// Sends a request and waits for the head of the answer. `timeout` counts from the last body byte that `meter`
/// saw. `was_idle`: the other side may have closed the connection meanwhile.
///
/// # Errors
/// [`SendFailure`]
pub async fn send(
    upstream: &mut HttpUpstream,
    request: Request<RequestBody>,
    hear: &impl Hear,
    (meter, timeout): (&Meter, Duration),
    was_idle: bool,
) -> Result<Response<AnswerBody>, SendFailure> {
    meter.touch();
    let sent = match &mut upstream.kind {
        Kind::Http1 { sender, gate, .. } => send_http1(sender, gate, request, hear, (meter, timeout), was_idle).await,
        Kind::Http2 { shared, .. } => send_http2(shared, request, hear, (meter, timeout), was_idle).await,
    };
    sent.map_err(|failure| match failure {
        SendFailure::Failed(Reason::UpstreamClosed, _) if upstream.is_distrusted() => {
            SendFailure::Failed(Reason::UpstreamIdentity, "")
        }
        failure => failure,
    })
}

async fn send_http1(
    sender: &mut SendRequest<RequestBody>,
    gate: &GateHandle,
    mut request: Request<RequestBody>,
    hear: &impl Hear,
    (meter, timeout): (&Meter, Duration),
    was_idle: bool,
) -> Result<Response<AnswerBody>, SendFailure> {
    if !sender.is_ready() {
        let ready = tokio::time::timeout(READY_DEADLINE, sender.ready()).await;
        if !matches!(ready, Ok(Ok(()))) {
            return Err(SendFailure::Unsent(Box::new(request)));
        }
    }
    form::http1(&mut request).map_err(|reason| SendFailure::Failed(reason, ""))?;
    let hear = hear.clone();
    hyper::ext::on_informational(&mut request, move |answer| hear(answer.status(), answer.headers()));
    let spare = if was_idle { RetryCopy::of(&request).filter(RetryCopy::only_reads) } else { None };
    let mut error = match answer_in_time(sender.try_send_request(request), meter, timeout).await {
        Some(Ok(response)) => return Ok(response.map(AnswerBody::Http1)),
        Some(Err(error)) => error,
        None => return Err(SendFailure::Failed(Reason::UpstreamTimeout, "")),
    };
    if let Some(request) = error.take_message() {
        return Err(SendFailure::Unsent(Box::new(request)));
    }
    if let Some(refusal) = gate.refusal() {
        let (reason, detail) = refused(refusal);
        return Err(SendFailure::Failed(reason, detail));
    }
    if is_short(error.error()) {
        return Err(SendFailure::Failed(Reason::LimitMemory, ""));
    }
    Err(Fault::Closed.with(spare, was_idle))
}

async fn send_http2(
    shared: &Shared,
    mut request: Request<RequestBody>,
    hear: &impl Hear,
    (meter, timeout): (&Meter, Duration),
    was_idle: bool,
) -> Result<Response<AnswerBody>, SendFailure> {
    form::http2(&mut request, shared.scheme()).map_err(|reason| SendFailure::Failed(reason, ""))?;
    let (last, spare) = (shared.last_stream(), RetryCopy::of(&request));
    let mut answer = std::pin::pin!(shared.ask(request, hear));
    // Most answers come within this time: only later ones need the other timers.
    let answer = match tokio::time::timeout(SHUT_TIME.min(timeout), answer.as_mut()).await {
        Ok(answer) => Some(answer),
        Err(_) => tokio::select! {
            biased;
            answer = answer_in_time(answer, meter, timeout) => answer,
            () = shared.until_useless(last) => None,
        },
    };
    if answer.is_some() {
        shared.answered();
    }
    match answer {
        Some(Ok(response)) => Ok(response),
        Some(Err(Unanswered::Unsent(request))) => Err(SendFailure::Unsent(request)),
        Some(Err(Unanswered::Failed(error))) if is_short(&error) => Err(SendFailure::Failed(Reason::LimitMemory, "")),
        Some(Err(Unanswered::Failed(error))) => Err(Fault::of(&error).with(spare, was_idle)),
        Some(Err(Unanswered::Switches)) => {
            let (reason, detail) = refused(Refusal::UnaskedUpgrade);
            Err(SendFailure::Failed(reason, detail))
        }
        None => Err(SendFailure::Failed(Reason::UpstreamTimeout, "")),
    }
}

impl Fault {
    /// Says whether the request may be sent again. `spare` is a copy of it, if it has no body.
    fn with(self, spare: Option<RetryCopy>, was_idle: bool) -> SendFailure {
        let spare = spare.filter(|spare| self == Self::Undone || spare.only_reads());
        match (self, spare.map(|spare| Box::new(spare.request()))) {
            (Self::NoHttp2, again) => SendFailure::NoHttp2(again),
            (Self::Undone, Some(again)) => SendFailure::Refused(again),
            (Self::Closed, Some(again)) if was_idle => SendFailure::Lost(again),
            (Self::Cancelled, _) => SendFailure::Failed(Reason::UpstreamCancelled, ""),
            _ => SendFailure::Failed(Reason::UpstreamClosed, ""),
        }
    }
}

/// The reason and detail for bytes of the other side that the gate refused.
fn refused(refusal: Refusal) -> (Reason, &'static str) {
    let reason = match refusal {
        Refusal::HeadTimeout => Reason::UpstreamTimeout,
        _ => Reason::UpstreamMalformed,
    };
    (reason, refusal.as_str())
}

async fn answer_in_time<T>(answer: impl Future<Output = T>, meter: &Meter, timeout: Duration) -> Option<T> {
    let mut answer = std::pin::pin!(answer);
    loop {
        let remaining = timeout.checked_sub(meter.idle_time())?;
        if let Ok(answer) = tokio::time::timeout(remaining, answer.as_mut()).await {
            return Some(answer);
        }
    }
}

#[cfg(test)]
mod tests;
