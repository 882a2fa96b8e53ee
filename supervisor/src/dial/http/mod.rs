//! HTTP client connections to an upstream or a guest's app: HTTP/1.1 behind the validator, one exchange at a time, or
//! multiplexed HTTP/2.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use http::{Request, Response};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use nova_audit::{DetailCode, Reason};
use nova_framing::io::ValidatedIo;
use nova_framing::{MessageLimits, OpenedStreams, RejectReason, ValidatorHandle};
use tracing::Instrument;

use super::balance::Peer;
use super::http2::{Http2SendError, InterimHandler, send_request};
use super::multiplexed::{Http2Connection, StreamReservation, ZERO_STREAMS_TIMEOUT};
use super::retry_copy::{ExchangeFailureKind, RetryCopy};
use super::version;
use crate::cause::log_cause;
use crate::conn::ConnectionTimer;
use crate::conn::body::{RequestBody, RequestBodyMeter, UpstreamBody, is_out_of_memory};
use crate::endpoint::quota::{Lease, SharedLease, UpstreamQuota};
use crate::limits::addresses::Address;
use crate::limits::dial_queue::Ticket;
use crate::limits::memory;
use crate::net::liveness::SendBacklog;
use crate::net::stream::{PrefixedStream, Stream};
use crate::tls::{Callee, until_distrusted};

/// How long a pooled connection may take to finish its previous exchange before it is considered blocked on its peer.
const READY_TIMEOUT: Duration = Duration::from_millis(100);

/// An HTTP/1.1 connection, or a stream reservation on a shared HTTP/2 connection.
pub struct HttpUpstream {
    kind: UpstreamKind,
    /// Set once the connection is restricted to a single client connection.
    pinned_to: Option<Weak<UpstreamQuota>>,
    /// `None` for a guest.
    pub(super) peer: Option<Peer>,
    expires_at: Instant,
}

enum UpstreamKind {
    Http1 {
        sender: SendRequest<RequestBody>,
        validator: ValidatorHandle,
        lease: SharedLease,
        ticket: Ticket,
        callee: Option<Arc<Callee>>,
    },
    Http2 {
        connection: Http2Connection,
        _reservation: StreamReservation,
    },
}

impl HttpUpstream {
    /// Starts HTTP/1.1 on a new connection. Responses are subject to `limits`, and no exchange starts after
    /// `expires_at`.
    pub(super) async fn new_http1(
        stream: Stream,
        limits: MessageLimits,
        lease: Lease,
        ticket: Ticket,
        expires_at: Instant,
    ) -> Result<Self, Reason> {
        let peer = Peer::of(&stream);
        let callee = stream.callee().cloned();
        let lease = SharedLease::new(lease);
        let io = ValidatedIo::client(PrefixedStream::monitored(stream, SendBacklog::default()), limits);
        let validator = io.handle();
        let mut builder = http1::Builder::new();

        // Header names from HTTP/1 keep their case. Our own and those from HTTP/2 get Title-Case, which some servers
        // require.
        builder.max_buf_size(limits.buffer_bytes()).preserve_header_case(true).title_case_headers(true);
        let handshake = builder.handshake(TokioIo::new(io));
        let (sender, connection) = handshake.await.map_err(|error| {
            log_cause!(&error, "upstream HTTP/1 handshake failed");
            Reason::UpstreamClosed
        })?;

        // The task ends when the sender is dropped, the upstream closes or upgrades, or its certificate is no longer
        // trusted. hyper returns only the errors that it could not pass to an exchange.
        let task_lease = lease.clone();
        let watched_callee = callee.clone();
        let task = async move {
            tokio::select! {
                biased;
                result = connection.with_upgrades() => if let Err(error) = result {
                    log_cause!(&error, "upstream connection failed");
                },
                () = until_distrusted(watched_callee.as_deref()) => {}
            }
            drop(task_lease);
        };

        let span = tracing::debug_span!(
            "upstream",
            addr = peer.as_ref().map(|peer| tracing::field::display(peer.address.addr()))
        );

        tokio::task::spawn_local(memory::with_new_account(task.instrument(span)));
        let kind = UpstreamKind::Http1 { sender, validator, lease, ticket, callee };
        Ok(Self { kind, pinned_to: None, peer, expires_at })
    }

    pub(super) fn reserve_http2(connection: &Http2Connection) -> Option<Self> {
        let reservation = connection.try_reserve()?;
        let peer = connection.peer().cloned();
        let expires_at = connection.expires_at();
        let kind = UpstreamKind::Http2 { connection: connection.clone(), _reservation: reservation };
        Some(Self { kind, pinned_to: None, peer, expires_at })
    }

    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        self.peer.as_ref().map(|peer| peer.address.addr())
    }

    /// Returns a marker that later shows whether the request was sent. Call this before sending.
    pub(crate) fn send_marker(&self) -> SendMarker {
        match &self.kind {
            UpstreamKind::Http1 { validator, .. } => {
                SendMarker::Http1 { validator: validator.clone(), writes: validator.write_count() }
            }
            UpstreamKind::Http2 { connection, .. } => {
                SendMarker::Http2 { streams: connection.streams(), last_id: connection.last_stream_id() }
            }
        }
    }

    /// Returns the time after which no exchange may start.
    pub(super) fn expires_at(&self) -> Instant {
        self.expires_at
    }

    /// Returns the ticket of an HTTP/1.1 connection.
    pub(super) fn ticket(&self) -> Option<&Ticket> {
        let UpstreamKind::Http1 { ticket, .. } = &self.kind else { return None };
        Some(ticket)
    }

    /// Identifies the only client connection that may use this one. The address is not reused while `self` exists.
    pub(super) fn pinned_to(&self) -> Option<*const UpstreamQuota> {
        self.pinned_to.as_ref().map(Weak::as_ptr)
    }

    /// Pins an HTTP/1.1 connection to one client connection, because any late bytes on it belong to that client's
    /// exchange.
    pub(crate) fn pin_to(&mut self, quota: &Rc<UpstreamQuota>) {
        if matches!(self.kind, UpstreamKind::Http1 { .. }) {
            self.pinned_to = Some(Rc::downgrade(quota));
        }
    }

    /// Returns `false` if the connection is pinned to a client connection that has closed.
    pub(super) fn has_live_client(&self) -> bool {
        self.pinned_to.as_ref().is_none_or(|owner| owner.strong_count() > 0)
    }

    /// Returns whether another exchange can start, now or once hyper has finished the previous one. A stream reservation
    /// serves only one.
    pub(crate) fn is_usable(&self) -> bool {
        match &self.kind {
            UpstreamKind::Http1 { sender, validator, .. } => !sender.is_closed() && validator.is_reusable(),
            UpstreamKind::Http2 { .. } => false,
        }
    }

    /// Waits for hyper to finish the previous exchange, and returns whether the connection has survived it.
    pub(super) async fn ready(&mut self) -> bool {
        let UpstreamKind::Http1 { sender, .. } = &mut self.kind else { return true };
        until_ready(sender).await && self.is_usable()
    }

    /// Returns the callee, if the upstream is a workload.
    pub(super) fn callee(&self) -> Option<&Callee> {
        match &self.kind {
            UpstreamKind::Http1 { callee, .. } => callee.as_deref(),
            UpstreamKind::Http2 { connection, .. } => connection.callee(),
        }
    }

    /// Returns whether the connection is closed or closing because the callee's certificate is no longer trusted.
    fn is_distrusted(&self) -> bool {
        self.callee().is_some_and(Callee::is_distrusted)
    }

    /// Returns the audit reason and detail for a response that was cut short.
    pub(super) fn failure_reason(&self) -> (Reason, Option<DetailCode>) {
        if self.is_distrusted() {
            return (Reason::UpstreamIdentity, None);
        }

        let rejection = match &self.kind {
            UpstreamKind::Http1 { validator, .. } => validator.rejection(),
            UpstreamKind::Http2 { .. } => None,
        };
        rejection.map_or((Reason::UpstreamClosed, None), self::rejection_reason)
    }

    /// Prepares the connection for pooling. Returns `None` if no idle capacity is left, and always for HTTP/2, whose
    /// reservation is released by dropping it. `is_private` means that the pool ends with the client's connection.
    pub(super) fn into_idle(self, is_private: bool) -> Option<Self> {
        let UpstreamKind::Http1 { lease, .. } = &self.kind else { return None };
        (is_private && lease.is_charged_to_client() || lease.mark_idle()).then_some(self)
    }
}

/// A snapshot of a connection's progress, taken before a request is sent on it, so that the audit record never reports
/// a possibly processed request as denied.
pub enum SendMarker {
    /// The request has the connection to itself. `writes` counts the earlier writes.
    Http1 { validator: ValidatorHandle, writes: u32 },
    /// Other requests share the connection. `last_id` is the last stream opened before the request.
    Http2 { streams: OpenedStreams, last_id: u32 },
}

impl SendMarker {
    /// Returns whether any of the request may have been sent. On HTTP/2, any newly opened stream is assumed to be the
    /// request's.
    pub(crate) fn was_sent(&self) -> bool {
        match self {
            Self::Http1 { validator, writes } => validator.write_count() != *writes,
            Self::Http2 { streams, last_id } => streams.last_id() != *last_id,
        }
    }
}

/// An error from sending a request upstream.
pub enum SendError {
    /// None of the request was sent, so it can be retried on another connection.
    Unsent(Box<Request<RequestBody>>),
    /// The upstream reported that it did not process the request (RFC 9113 section 8.7).
    Unprocessed(Box<Request<RequestBody>>),
    /// The callee's supervisor could not deliver the request to the app. Holds the request if it can be retried.
    Unavailable(Option<Box<Request<RequestBody>>>),
    /// A previously idle connection closed before any response. The method is safe, so the request can be retried once.
    IdleClosed(Box<Request<RequestBody>>),
    /// HTTP/2 does not work with this upstream. Holds the request if it can be retried.
    Http2Unusable(Option<Box<Request<RequestBody>>>),
    /// The exchange failed, with this audit reason and detail.
    Failed(Reason, Option<DetailCode>),
}

/// The time allowed for a response head, counted from the last request byte that `meter` has seen.
pub struct ResponseTimeout<'a> {
    pub duration: Duration,
    pub meter: &'a RequestBodyMeter,
    pub timer: &'a ConnectionTimer,
}

/// Sends a request and waits for the response head.
///
/// `was_idle` means that the connection came from a pool, so the upstream may already have closed it.
pub async fn send(
    upstream: &mut HttpUpstream,
    request: Box<Request<RequestBody>>,
    on_interim: &impl InterimHandler,
    timeout: &ResponseTimeout<'_>,
    was_idle: bool,
) -> Result<Response<UpstreamBody>, SendError> {
    timeout.meter.touch();
    let address = upstream.peer.as_ref().map(|peer| Arc::clone(&peer.address));
    let _pending = address.as_ref().map(Address::start_call);
    let probed = address.as_ref().filter(|address| address.is_ejected());

    let mut copy = None;
    let sent = match &mut upstream.kind {
        UpstreamKind::Http1 { sender, validator, callee, .. } => {
            let may_retry = callee.is_some() || was_idle && request.method().is_safe();
            let copy = may_retry.then_some(&mut copy);
            send_http1(sender, validator, request, copy, on_interim, timeout, was_idle).await
        }
        UpstreamKind::Http2 { connection, .. } => {
            send_http2(connection, request, &mut copy, on_interim, timeout, was_idle).await
        }
    };

    match sent.as_ref().map(|response| upstream.refusal(response.headers())) {
        Ok(Some(reason @ Reason::CalleeUnavailable)) => {
            address.inspect(|address| address.eject(reason, None, Instant::now()));
            return Err(SendError::Unavailable(copy.and_then(RetryCopy::into_request)));
        }
        Ok(Some(reason)) => return Err(SendError::Failed(reason, None)),
        Ok(None) => {
            if let Some(address) = probed {
                address.report_success();
            }
        }
        Err(_) => {}
    }

    sent.map_err(|failure| match failure {
        SendError::Failed(Reason::UpstreamClosed, _) if upstream.is_distrusted() => {
            SendError::Failed(Reason::UpstreamIdentity, None)
        }
        failure => failure,
    })
}

/// Saves a copy of the request in `copy`, if one is given.
async fn send_http1(
    sender: &mut SendRequest<RequestBody>,
    validator: &ValidatorHandle,
    mut request: Box<Request<RequestBody>>,
    mut copy: Option<&mut Option<RetryCopy>>,
    on_interim: &impl InterimHandler,
    timeout: &ResponseTimeout<'_>,
    was_idle: bool,
) -> Result<Response<UpstreamBody>, SendError> {
    if !until_ready(sender).await {
        return Err(SendError::Unsent(request));
    }

    version::to_http1(&mut request).map_err(|reason| SendError::Failed(reason, None))?;
    if let Some(copy) = &mut copy {
        **copy = Some(RetryCopy::from_request(&mut request));
    }

    let on_interim = on_interim.clone();
    hyper::ext::on_informational(&mut request, move |response| on_interim(response.status(), response.headers()));

    let response = pin!(sender.try_send_request(*request));
    let mut error = match timeout.run(response).await {
        Some(Ok(response)) => return Ok(response.map(UpstreamBody::Http1)),
        Some(Err(error)) => error,
        None => return Err(SendError::Failed(Reason::UpstreamTimeout, None)),
    };

    log_cause!(error.error(), "upstream HTTP/1 request failed");
    if let Some(request) = error.take_message() {
        return Err(SendError::Unsent(Box::new(request)));
    }

    if let Some(rejection) = validator.rejection() {
        let (reason, detail) = rejection_reason(rejection);
        return Err(SendError::Failed(reason, detail));
    }

    if is_out_of_memory(error.error()) {
        return Err(SendError::Failed(Reason::LimitMemory, None));
    }

    Err(ExchangeFailureKind::Closed.into_send_failure(copy.and_then(Option::take), was_idle))
}

async fn until_ready(sender: &mut SendRequest<RequestBody>) -> bool {
    sender.is_ready() || matches!(tokio::time::timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(())))
}

async fn send_http2(
    connection: &Http2Connection,
    mut request: Box<Request<RequestBody>>,
    copy: &mut Option<RetryCopy>,
    on_interim: &impl InterimHandler,
    timeout: &ResponseTimeout<'_>,
    was_idle: bool,
) -> Result<Response<UpstreamBody>, SendError> {
    version::to_http2(&mut request, connection.scheme()).map_err(|reason| SendError::Failed(reason, None))?;
    *copy = Some(RetryCopy::from_request(&mut request));
    let last_stream_id = connection.last_stream_id();
    let mut response = pin!(send_request(connection.sender(), connection.streams(), request, on_interim));

    // Most responses arrive within this time, which avoids creating the other timers.
    let response = match tokio::time::timeout(ZERO_STREAMS_TIMEOUT.min(timeout.duration), response.as_mut()).await {
        Ok(response) => Some(response),
        Err(_) => tokio::select! {
            biased;
            response = timeout.run(response) => response,
            () = connection.wait_until_stalled(last_stream_id) => {
                tracing::debug!("upstream allows no concurrent HTTP/2 streams");
                None
            }
        },
    };

    if response.is_some() {
        connection.on_response();
    }

    match response {
        Some(Ok(response)) => Ok(response),
        Some(Err(Http2SendError::Unsent(request))) => Err(SendError::Unsent(request)),
        Some(Err(Http2SendError::Failed(error))) => {
            log_cause!(&error, "upstream HTTP/2 request failed");
            if is_out_of_memory(&error) {
                return Err(SendError::Failed(Reason::LimitMemory, None));
            }
            Err(ExchangeFailureKind::from_h2(&error).into_send_failure(copy.take(), was_idle))
        }
        Some(Err(Http2SendError::UnexpectedUpgrade)) => {
            let (reason, detail) = rejection_reason(RejectReason::UnsolicitedUpgrade);
            Err(SendError::Failed(reason, detail))
        }
        None => Err(SendError::Failed(Reason::UpstreamTimeout, None)),
    }
}

impl ExchangeFailureKind {
    /// Classifies the failure for retry.
    fn into_send_failure(self, retry_copy: Option<RetryCopy>, was_idle: bool) -> SendError {
        let retry_copy = retry_copy.filter(|retry_copy| self == Self::Unprocessed || retry_copy.is_safe());
        match (self, retry_copy.and_then(RetryCopy::into_request)) {
            (Self::Http2Unusable, request) => SendError::Http2Unusable(request),
            (Self::Unprocessed, Some(request)) => SendError::Unprocessed(request),
            (Self::Closed, Some(request)) if was_idle => SendError::IdleClosed(request),
            (Self::Cancelled, _) => SendError::Failed(Reason::UpstreamCancelled, None),
            _ => SendError::Failed(Reason::UpstreamClosed, None),
        }
    }
}

/// Maps the validator's rejection of a response to an audit reason and detail.
fn rejection_reason(rejection: RejectReason) -> (Reason, Option<DetailCode>) {
    let reason = match rejection {
        RejectReason::HeadTimeout => Reason::UpstreamTimeout,
        _ => Reason::UpstreamMalformed,
    };
    (reason, Some(rejection.detail()))
}

impl ResponseTimeout<'_> {
    /// Awaits `response`, or returns `None` on timeout.
    fn run<T>(&self, mut response: Pin<&mut impl Future<Output = T>>) -> impl Future<Output = Option<T>> {
        poll_fn(move |cx| {
            if let Poll::Ready(response) = response.as_mut().poll(cx) {
                return Poll::Ready(Some(response));
            }
            let Some(deadline) = self.meter.last_progress().checked_add(self.duration) else { return Poll::Pending };
            ready!(self.timer.poll_until(deadline, cx));
            tracing::debug!(timeout = ?self.duration, "timed out waiting for the response head");
            Poll::Ready(None)
        })
    }
}

#[cfg(test)]
mod tests;
