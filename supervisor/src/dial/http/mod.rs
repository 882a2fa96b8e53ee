//! HTTP client connections to an upstream or a guest's app: HTTP/1.1 behind the validator, one exchange at a time, or
//! multiplexed HTTP/2.

mod direct;
mod unread_body;
mod via_hyper;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use http::{Method, Response};
use nova_audit::{DetailCode, Reason};
use nova_framing::{MessageLimits, OpenedStreams, RejectReason, ValidatorHandle};
use tokio::time::timeout;

pub(crate) use self::direct::DirectRequest;
pub(crate) use self::via_hyper::HyperRequest;
use super::balance::{Peer, PendingProbe};
use super::http1::Http1Connection;
use super::http2::InterimHandler;
use super::keepalive::PROBE_TIMEOUT;
use super::multiplexed::{Http2Connection, StreamReservation};
use super::retry_copy::{ExchangeFailureKind, RetryCopy};
use crate::cause::causes;
use crate::conn::ConnectionTimer;
use crate::conn::body::{RequestBody, RequestBodyMeter, Upload, UpstreamBody, is_out_of_memory};
use crate::endpoint::quota::{Lease, UpstreamQuota};
use crate::limits::addresses::Address;
use crate::limits::dial_queue::Ticket;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::message::{Headers, Message, RequestParts, ResponseParts};
use crate::protocol::preamble::PROBE_AFTER;
use crate::tls::{Callee, is_certificate_rejection};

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
    Http1 { connection: Box<Http1Connection>, ticket: Ticket },
    Http2 { connection: Http2Connection, _reservation: StreamReservation },
}

impl HttpUpstream {
    /// Starts HTTP/1.1 on a new connection. Responses are subject to `limits`, and no exchange starts after
    /// `expires_at`.
    pub(super) fn new_http1(
        stream: Stream,
        limits: MessageLimits,
        lease: Lease,
        ticket: Ticket,
        expires_at: Instant,
    ) -> Self {
        let peer = Peer::of(&stream);
        let connection = Http1Connection::new(stream, limits, lease);
        Self { kind: UpstreamKind::Http1 { connection, ticket }, pinned_to: None, peer, expires_at }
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
            UpstreamKind::Http1 { connection, .. } => {
                let validator = &connection.validator;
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

    /// Makes an HTTP/1.1 connection close after its exchange.
    pub(crate) fn retire(&mut self) {
        if let UpstreamKind::Http1 { connection, .. } = &mut self.kind {
            connection.is_retired = true;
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
            UpstreamKind::Http1 { connection, .. } => connection.is_usable(),
            UpstreamKind::Http2 { .. } => false,
        }
    }

    /// Like [`Self::is_usable`], for a connection that has been idle.
    pub(super) fn is_open(&self) -> bool {
        let UpstreamKind::Http1 { connection, .. } = &self.kind else { return false };
        connection.is_usable() && !connection.has_idle_event()
    }

    /// Notes that a request is about to use the connection, and returns whether it must [probe](Self::probe) it first.
    pub(crate) fn begin_use(&mut self) -> bool {
        let is_supervisor = self.is_supervisor();
        match &mut self.kind {
            // The callee's idle time starts later than the previous request, however long its response was buffered.
            UpstreamKind::Http1 { connection, .. } if is_supervisor => {
                let now = Instant::now();
                let previous = std::mem::replace(&mut connection.used_at, now);
                now.duration_since(previous) >= PROBE_AFTER
            }
            UpstreamKind::Http1 { .. } => false,
            UpstreamKind::Http2 { connection, .. } => connection.is_probing(),
        }
    }

    /// Returns whether the server still answers on the connection. One that a firewall or a load balancer has dropped
    /// would otherwise take a request that cannot be sent again. If the probe times out, the address is ejected.
    pub(crate) async fn probe(&mut self) -> bool {
        let is_alive = match &mut self.kind {
            UpstreamKind::Http1 { connection, .. } => {
                let mut pending = PendingProbe::start(self.peer.as_ref());
                timeout(PROBE_TIMEOUT, connection.probe()).await.is_ok_and(|is_alive| pending.finish(is_alive))
            }
            UpstreamKind::Http2 { connection, .. } => connection.wait_for_probe().await,
        };
        is_alive && Instant::now() < self.expires_at
    }

    /// Returns the stream after a 101 response.
    pub(crate) async fn take_upgraded(&mut self) -> Option<PrefixedStream> {
        let UpstreamKind::Http1 { connection, .. } = &mut self.kind else { return None };
        connection.take_upgraded().await
    }

    /// Waits for hyper to finish the previous exchange, and returns whether the connection has survived it.
    pub(super) async fn ready(&mut self) -> bool {
        let UpstreamKind::Http1 { connection, .. } = &mut self.kind else { return true };
        connection.ready().await && self.is_open()
    }

    /// Returns the callee, if the upstream is a workload.
    pub(super) fn callee(&self) -> Option<&Callee> {
        match &self.kind {
            UpstreamKind::Http1 { connection, .. } => connection.callee.as_deref(),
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
            UpstreamKind::Http1 { connection, .. } => connection.validator.rejection(),
            UpstreamKind::Http2 { .. } => None,
        };
        rejection.map_or((Reason::UpstreamClosed, None), self::rejection_reason)
    }

    /// Prepares the connection for pooling. Returns `None` if no idle capacity is left, and always for HTTP/2, whose
    /// reservation is released by dropping it. `is_private` means that the pool ends with the client's connection.
    pub(super) fn into_idle(self, is_private: bool) -> Option<Self> {
        let UpstreamKind::Http1 { connection, .. } = &self.kind else { return None };
        let lease = &connection.lease;
        (is_private && lease.is_charged_to_client() || lease.mark_idle()).then_some(self)
    }
}

/// A snapshot of a connection's progress, taken before a request is sent on it, so that the audit record never reports
/// a possibly processed request as denied.
pub(crate) enum SendMarker {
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
pub(crate) enum SendError<R> {
    /// None of the request was sent, so it can be retried on another connection.
    Unsent(R),
    /// The upstream reported that it did not process the request (RFC 9113 section 8.7).
    Unprocessed(R),
    /// The callee's supervisor could not deliver the request to the app. Holds the request if it can be retried.
    Unavailable(Option<R>),
    /// A previously idle connection closed before any response. The method is safe, so the request can be retried once.
    IdleClosed(R),
    /// HTTP/2 does not work with this upstream. Holds the request if it can be retried.
    Http2Unusable(Option<R>),
    /// The connection was aborted before the body could run as a request. The request is now safe to send.
    RequestInBody(R),
    /// The exchange failed, with this audit reason and detail.
    Failed(Reason, Option<DetailCode>),
}

/// The time allowed for a response head, counted from the last request byte that `meter` has seen.
pub(crate) struct ResponseTimeout<'a> {
    pub duration: Duration,
    pub meter: &'a RequestBodyMeter,
    pub timer: &'a ConnectionTimer,
}

/// A request in the representation of one of the two forwarding paths.
pub(crate) trait OutboundRequest: Sized {
    type Head: RequestParts;
    type ResponseHead: ResponseParts;

    fn from_message(message: Message<Self::Head, RequestBody>) -> Self;
    fn into_message(self) -> Message<Self::Head, RequestBody>;
    fn method(&self) -> &Method;
    fn headers_mut(&mut self) -> &mut impl Headers;
    fn body(&self) -> &RequestBody;

    /// Performs the part of [`send`] that depends on the path. Saves a request that may be retried in `copy`.
    async fn send_on(
        self,
        upstream: &mut HttpUpstream,
        attempt: &Attempt<'_, impl InterimHandler>,
        copy: &mut Option<RetryCopy<Self::Head>>,
    ) -> SendResult<Self>;
}

/// The response to a request of type `R`.
pub(crate) struct UpstreamResponse<R: OutboundRequest> {
    pub head: R::ResponseHead,
    pub body: UpstreamBody,
    /// Present unless the whole request has been sent.
    pub upload: Option<Box<dyn Upload>>,
}

impl<R: OutboundRequest> UpstreamResponse<R> {
    fn new(response: Response<UpstreamBody>, upload: Option<Box<dyn Upload>>) -> Self {
        let Message { head, body } = response.into();
        Self { head, body, upload }
    }
}

type SendResult<R> = Result<UpstreamResponse<R>, SendError<R>>;

/// The parameters of one attempt to send a request.
pub(crate) struct Attempt<'a, I> {
    pub on_interim: &'a I,
    pub timeout: ResponseTimeout<'a>,
    /// The limits for the response head.
    pub limits: &'a MessageLimits,
    /// The connection came from a pool, so the upstream may already have closed it.
    pub was_idle: bool,
}

/// Sends a request and waits for the response head.
pub(crate) async fn send<R: OutboundRequest>(
    upstream: &mut HttpUpstream,
    request: R,
    attempt: &Attempt<'_, impl InterimHandler>,
) -> SendResult<R> {
    attempt.timeout.meter.touch();
    let address = upstream.peer.as_ref().map(|peer| Arc::clone(&peer.address));
    let _pending = address.as_ref().map(Address::start_call);
    let probed = address.as_ref().filter(|address| address.is_ejected());

    let mut copy = None;
    let sent = request.send_on(upstream, attempt, &mut copy).await;

    match sent.as_ref().map(|response| upstream.refusal(response.head.headers())) {
        Ok(Some(reason @ Reason::CalleeUnavailable)) => {
            address.inspect(|address| address.eject(reason, None, Instant::now()));
            return Err(SendError::Unavailable(copy.and_then(RetryCopy::into_message).map(R::from_message)));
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

impl<I> Attempt<'_, I> {
    /// Returns whether a failure on this HTTP/1.1 connection could lead to a retry.
    fn may_retry(&self, connection: &Http1Connection, method: &Method) -> bool {
        connection.callee.is_some() || self.was_idle && method.is_safe()
    }

    /// Classifies the failure of an HTTP/1.1 request that may have been sent.
    fn http1_failure<R: OutboundRequest>(
        &self,
        connection: &Http1Connection,
        error: &(dyn std::error::Error + 'static),
        copy: Option<RetryCopy<R::Head>>,
    ) -> SendError<R> {
        if let Some(rejection) = connection.validator.rejection() {
            let (reason, detail) = rejection_reason(rejection);
            return SendError::Failed(reason, detail);
        }

        if is_out_of_memory(error) {
            return SendError::Failed(Reason::LimitMemory, None);
        }

        if causes(error).filter_map(|cause| cause.downcast_ref()).any(is_certificate_rejection) {
            return SendError::Failed(Reason::UpstreamIdentity, Some(DetailCode::RefusedByPeer));
        }

        ExchangeFailureKind::Closed.into_send_failure(copy, self.was_idle)
    }
}

impl ExchangeFailureKind {
    /// Classifies the failure for retry.
    fn into_send_failure<R: OutboundRequest>(
        self,
        retry_copy: Option<RetryCopy<R::Head>>,
        was_idle: bool,
    ) -> SendError<R> {
        let retry_copy = retry_copy.filter(|retry_copy| self == Self::Unprocessed || retry_copy.is_safe());
        match (self, retry_copy.and_then(RetryCopy::into_message).map(R::from_message)) {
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
    (Reason::UpstreamMalformed, Some(rejection.detail()))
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
