//! HTTP to an upstream or a guest's app: one exchange at a time on a connection of HTTP/1.1 behind the gate, or many on one
//! of HTTP/2.

use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::ask::{InterimHandler, Http2SendError};
use super::form;
use super::outgoing::SendMarker;
use super::retry_copy::{ExchangeFailureKind, RetryCopy};
use super::shared::{StreamReservation, ZERO_STREAMS_TIMEOUT, Http2Connection};
use crate::conn::body::{UpstreamBody, RequestBodyMeter, RequestBody, is_out_of_memory};
use crate::endpoint::quota::{Lease, UpstreamQuota, SharedLease};
use crate::limits::memory;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::framing::io::GatedIo;
use crate::protocol::framing::{GateHandle, MessageLimits, RejectReason};
use crate::reason::Reason;
use crate::tls::{Callee, until_distrusted};

/// How long a pooled connection may take to finish its last exchange: after that it is stuck behind its peer.
const READY_TIMEOUT: Duration = Duration::from_millis(100);

/// A connection that can carry one exchange, or a place on one that carries many.
pub struct HttpUpstream {
    kind: UpstreamKind,
    /// Set when the connection serves only one connection of a caller from now on.
    pinned_to: Option<Weak<UpstreamQuota>>,
    addr: Option<SocketAddr>,
    expires_at: Instant,
}

enum UpstreamKind {
    Http1 { sender: SendRequest<RequestBody>, gate: GateHandle, lease: SharedLease, callee: Option<Arc<Callee>> },
    Http2 { connection: Http2Connection, _reservation: StreamReservation },
}

impl HttpUpstream {
    /// Starts HTTP/1.1 on a fresh connection. Answers must keep to `limits`, and no exchange starts after `until`.
    ///
    /// # Errors
    /// The reason for the record.
    pub(super) async fn new_http1(stream: Stream, limits: MessageLimits, lease: Lease, expires_at: Instant) -> Result<Self, Reason> {
        let (addr, callee) = (stream.peer_addr(), stream.callee().cloned());
        let lease = SharedLease::new(lease);
        let io = GatedIo::client(PrefixedStream::from(stream), limits);
        let gate = io.handle();
        let mut builder = http1::Builder::new();
        // Names from HTTP/1 keep their case. Ours and those from HTTP/2 get Title-Case, which some servers require.
        builder.max_buf_size(limits.buffer_bytes()).preserve_header_case(true).title_case_headers(true);
        let handshake = builder.handshake(TokioIo::new(io));
        let (sender, connection) = handshake.await.map_err(|_| Reason::UpstreamClosed)?;
        // Ends when the sender is dropped, the other side closes, the protocol changes, or nobody vouches for the other side any more; its
        // error is that of the exchange in progress.
        let (task_lease, watched_callee) = (lease.clone(), callee.clone());
        tokio::task::spawn_local(memory::with_new_account(async move {
            tokio::select! {
                biased;
                _ = connection.with_upgrades() => {}
                () = until_distrusted(watched_callee.as_deref()) => {}
            }
            drop(task_lease);
        }));
        Ok(Self { kind: UpstreamKind::Http1 { sender, gate, lease, callee }, pinned_to: None, addr, expires_at })
    }

    pub(super) fn reserve_http2(connection: &Http2Connection) -> Option<Self> {
        let reservation = connection.try_reserve()?;
        let (addr, expires_at) = (connection.addr(), connection.expires_at());
        Some(Self { kind: UpstreamKind::Http2 { connection: connection.clone(), _reservation: reservation }, pinned_to: None, addr, expires_at })
    }

    /// The address that the connection leads to, if there is one.
    #[must_use]
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// To be called before a request is sent. The result tells afterwards whether the request has left.
    #[must_use]
    pub fn send_marker(&self) -> SendMarker {
        match &self.kind {
            UpstreamKind::Http1 { gate, .. } => SendMarker::Http1 { gate: gate.clone(), writes: gate.write_count() },
            UpstreamKind::Http2 { connection, .. } => SendMarker::Http2 { streams: connection.streams(), last_id: connection.last_stream_id() },
        }
    }

    /// When the connection stops taking exchanges.
    pub(super) fn expires_at(&self) -> Instant {
        self.expires_at
    }

    /// Whether the connection is kept for one connection of a caller.
    pub(super) fn is_pinned(&self) -> bool {
        self.pinned_to.is_some()
    }

    /// Keeps it for one connection of a caller: bytes that may still come on it belong to an exchange of that one.
    pub fn pin_to(&mut self, quota: &Rc<UpstreamQuota>) {
        if matches!(self.kind, UpstreamKind::Http1 { .. }) {
            self.pinned_to = Some(Rc::downgrade(quota));
        }
    }

    /// Whether the connection may carry exchanges of this caller's connection.
    pub(super) fn can_serve(&self, quota: &Rc<UpstreamQuota>) -> bool {
        self.pinned_to.as_ref().is_none_or(|owner| owner.as_ptr() == Rc::as_ptr(quota))
    }

    /// Whether a caller is left that the connection may serve.
    pub(super) fn has_live_client(&self) -> bool {
        self.pinned_to.as_ref().is_none_or(|owner| owner.strong_count() > 0)
    }

    /// Whether another exchange may start on the connection, now or as soon as hyper has seen the end of the last one.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        match &self.kind {
            UpstreamKind::Http1 { sender, gate, .. } => !sender.is_closed() && gate.is_reusable(),
            UpstreamKind::Http2 { connection, .. } => connection.is_open(),
        }
    }

    /// Whether the connection has ended, or is about to, because nobody vouches for the workload at its other end any more.
    fn is_distrusted(&self) -> bool {
        let callee = match &self.kind {
            UpstreamKind::Http1 { callee, .. } => callee.as_deref(),
            UpstreamKind::Http2 { connection, .. } => connection.callee(),
        };
        callee.is_some_and(Callee::is_distrusted)
    }

    /// Why the answer of its last exchange broke off.
    pub(super) fn failure_reason(&self) -> (Reason, &'static str) {
        if self.is_distrusted() {
            return (Reason::UpstreamIdentity, "");
        }
        let rejection = match &self.kind {
            UpstreamKind::Http1 { gate, .. } => gate.rejection(),
            UpstreamKind::Http2 { .. } => None,
        };
        rejection.map_or((Reason::UpstreamClosed, ""), self::rejection_reason)
    }

    /// Makes the connection ready for a pool; `None` when there is no room for it. A place on a shared connection is
    /// given back by dropping it, not by keeping it. `is_own`: the pool ends with the caller's connection.
    pub(super) fn into_idle(self, is_private: bool) -> Option<Self> {
        let UpstreamKind::Http1 { lease, .. } = &self.kind else { return None };
        (is_private && lease.is_charged_to_client() || lease.mark_idle()).then_some(self)
    }
}

/// How sending went wrong.
pub enum SendFailure {
    /// Nothing of the request was sent: it may be tried on another connection.
    Unsent(Box<Request<RequestBody>>),
    /// The other side has not processed the request, and said so (RFC 9113, section 8.7): it may be tried once more.
    Unprocessed(Box<Request<RequestBody>>),
    /// The connection was idle and ended before any answer. The request only reads, so it may be tried once more all the same.
    IdleClosed(Box<Request<RequestBody>>),
    /// HTTP/2 does not work with the other side. Has the request, if it may be tried once more.
    Http2Unusable(Option<Box<Request<RequestBody>>>),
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
    on_interim: &impl InterimHandler,
    (meter, timeout): (&RequestBodyMeter, Duration),
    was_idle: bool,
) -> Result<Response<UpstreamBody>, SendFailure> {
    meter.touch();
    let sent = match &mut upstream.kind {
        UpstreamKind::Http1 { sender, gate, .. } => send_http1(sender, gate, request, on_interim, (meter, timeout), was_idle).await,
        UpstreamKind::Http2 { connection, .. } => send_http2(connection, request, on_interim, (meter, timeout), was_idle).await,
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
    on_interim: &impl InterimHandler,
    (meter, timeout): (&RequestBodyMeter, Duration),
    was_idle: bool,
) -> Result<Response<UpstreamBody>, SendFailure> {
    if !sender.is_ready() {
        let ready = tokio::time::timeout(READY_TIMEOUT, sender.ready()).await;
        if !matches!(ready, Ok(Ok(()))) {
            return Err(SendFailure::Unsent(Box::new(request)));
        }
    }
    form::to_http1(&mut request).map_err(|reason| SendFailure::Failed(reason, ""))?;
    let on_interim = on_interim.clone();
    hyper::ext::on_informational(&mut request, move |response| on_interim(response.status(), response.headers()));
    let retry_copy = if was_idle { RetryCopy::from_request(&request).filter(RetryCopy::is_safe) } else { None };
    let mut error = match with_progress_timeout(sender.try_send_request(request), meter, timeout).await {
        Some(Ok(response)) => return Ok(response.map(UpstreamBody::Http1)),
        Some(Err(error)) => error,
        None => return Err(SendFailure::Failed(Reason::UpstreamTimeout, "")),
    };
    if let Some(request) = error.take_message() {
        return Err(SendFailure::Unsent(Box::new(request)));
    }
    if let Some(rejection) = gate.rejection() {
        let (reason, detail) = rejection_reason(rejection);
        return Err(SendFailure::Failed(reason, detail));
    }
    if is_out_of_memory(error.error()) {
        return Err(SendFailure::Failed(Reason::LimitMemory, ""));
    }
    Err(ExchangeFailureKind::Closed.into_send_failure(retry_copy, was_idle))
}

async fn send_http2(
    connection: &Http2Connection,
    mut request: Request<RequestBody>,
    on_interim: &impl InterimHandler,
    (meter, timeout): (&RequestBodyMeter, Duration),
    was_idle: bool,
) -> Result<Response<UpstreamBody>, SendFailure> {
    form::to_http2(&mut request, connection.scheme()).map_err(|reason| SendFailure::Failed(reason, ""))?;
    let (last_stream_id, retry_copy) = (connection.last_stream_id(), RetryCopy::from_request(&request));
    let mut response = std::pin::pin!(connection.send_request(request, on_interim));
    // Most answers come within this time: only later ones need the other timers.
    let response = match tokio::time::timeout(ZERO_STREAMS_TIMEOUT.min(timeout), response.as_mut()).await {
        Ok(response) => Some(response),
        Err(_) => tokio::select! {
            biased;
            response = with_progress_timeout(response, meter, timeout) => response,
            () = connection.wait_until_stalled(last_stream_id) => None,
        },
    };
    if response.is_some() {
        connection.on_response();
    }
    match response {
        Some(Ok(response)) => Ok(response),
        Some(Err(Http2SendError::Unsent(request))) => Err(SendFailure::Unsent(request)),
        Some(Err(Http2SendError::Failed(error))) if is_out_of_memory(&error) => Err(SendFailure::Failed(Reason::LimitMemory, "")),
        Some(Err(Http2SendError::Failed(error))) => Err(ExchangeFailureKind::from_h2(&error).into_send_failure(retry_copy, was_idle)),
        Some(Err(Http2SendError::UnexpectedUpgrade)) => {
            let (reason, detail) = rejection_reason(RejectReason::UnsolicitedUpgrade);
            Err(SendFailure::Failed(reason, detail))
        }
        None => Err(SendFailure::Failed(Reason::UpstreamTimeout, "")),
    }
}

impl ExchangeFailureKind {
    /// Says whether the request may be sent again. `spare` is a copy of it, if it has no body.
    fn into_send_failure(self, retry_copy: Option<RetryCopy>, was_idle: bool) -> SendFailure {
        let retry_copy = retry_copy.filter(|retry_copy| self == Self::Unprocessed || retry_copy.is_safe());
        match (self, retry_copy.map(|retry_copy| Box::new(retry_copy.into_request()))) {
            (Self::Http2Unusable, request) => SendFailure::Http2Unusable(request),
            (Self::Unprocessed, Some(request)) => SendFailure::Unprocessed(request),
            (Self::Closed, Some(request)) if was_idle => SendFailure::IdleClosed(request),
            (Self::Cancelled, _) => SendFailure::Failed(Reason::UpstreamCancelled, ""),
            _ => SendFailure::Failed(Reason::UpstreamClosed, ""),
        }
    }
}

/// The reason and detail for bytes of the other side that the gate refused.
fn rejection_reason(rejection: RejectReason) -> (Reason, &'static str) {
    let reason = match rejection {
        RejectReason::HeadTimeout => Reason::UpstreamTimeout,
        _ => Reason::UpstreamMalformed,
    };
    (reason, rejection.as_str())
}

async fn with_progress_timeout<T>(response: impl Future<Output = T>, meter: &RequestBodyMeter, timeout: Duration) -> Option<T> {
    let mut response = std::pin::pin!(response);
    loop {
        let remaining = timeout.checked_sub(meter.idle_time())?;
        if let Ok(response) = tokio::time::timeout(remaining, response.as_mut()).await {
            return Some(response);
        }
    }
}

#[cfg(test)]
mod tests;
