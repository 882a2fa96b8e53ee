//! The HTTP/2 server. Each stream is authorized separately, and all streams run on the connection's task.
//!
//! A drain sends GOAWAY and lets open streams finish. A policy update that revokes one stream resets only that stream.
//! Revoking the connection itself, or reaching the drain deadline, closes the connection.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::RandomState;
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Reason as ErrorCode, RecvStream};
use http::{Request, StatusCode};
use nova_audit::{DetailCode, Reason};
use nova_framing::{
    CountedIo, FloodReason, FloodSignal, PeerRole, RejectReason, RejectedStreams, StreamBudget, StreamRejection,
};
use tokio::task::coop;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::graceful::drain_grace_period;
use super::unserved::{self, UnservedGuard};
use super::{CallState, ProxySide, ServeOutcome, sniff, still_allows, stream, upload};
use crate::cause::log_cause;
use crate::conn::HttpLimits;
use crate::conn::body::InboundBody;
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::limits::memory::{self, RESET_STREAM_TIMEOUT};
use crate::limits::time_slice::{Limited, TimeSlice};
use crate::net::stream::PrefixedStream;
use crate::sync::WakeFilter;

/// Per-stream receive window, in bytes.
const STREAM_WINDOW: u32 = 256 * 1024;
/// Per-connection receive window: the largest (RFC 9113, section 6.9.1), so that stalled streams cannot use it up. The
/// streams' windows and the memory budget bound the buffered data.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// Maximum bytes buffered per stream for a client that is not reading.
const MAX_SEND_BUFFER: usize = 64 * 1024;
/// Maximum number of streams reset locally because of client errors.
const MAX_LOCAL_RESETS: usize = 100;
/// Time allowed from the first byte to the end of the preface and SETTINGS.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the client to disconnect after GOAWAY, and again after its last stream ends.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed to flush a connection's final frames.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// An HTTP/2 connection and its open streams.
struct Http2Server<'a, S> {
    side: &'a S,
    slice: &'a TimeSlice,
    /// Whether the connection has used up its time slice, and waits for the next.
    needs_slice: bool,
    conn: Connection<CountedIo<PrefixedStream>, Bytes>,
    flood_signal: FloodSignal,
    rejected: RejectedStreams,
    open_streams: FuturesUnordered<Limited<'a, LocalBoxFuture<'a, u32>>>,
    calls: HashMap<u32, Rc<CallState>, RandomState>,
    idle_timer: Pin<Box<Sleep>>,
    /// Set once GOAWAY has been sent. Requests that arrive after this deadline are refused.
    goaway_deadline: Option<Instant>,
    has_request: bool,
    /// Whether a drain began before any request arrived, making the first request the last.
    close_after_first_request: bool,
    client_closed: bool,
    /// The reason to record if the connection closes cleanly.
    graceful_reason: Reason,
}

pub(super) async fn serve(
    side: &impl ProxySide,
    stream: PrefixedStream,
    close_watcher: &mut CloseWatcher,
) -> ServeOutcome {
    let budget = StreamBudget::for_client(side.limits().max_streams, side.is_authenticated());
    let stream = stream.with_write_timeout(side.limits().response_timeout);
    let stream = CountedIo::new(stream, PeerRole::Client).with_stream_budget(budget);
    let stream = if side.allows_socket_authority() { stream.with_socket_name_rewriting() } else { stream };
    let flood_signal = stream.flood_signal();
    let rejected = stream.rejected_streams();

    let conn = tokio::select! {
        biased;
        reason = sniff::until_close_required(side, close_watcher) => return ServeOutcome::new(reason),
        handshake = timeout(PREFACE_TIMEOUT, builder(side.limits()).handshake(stream)) => match handshake {
            Ok(Ok(conn)) => conn,
            Ok(Err(error)) => return error_outcome(&error),
            Err(_) => return ServeOutcome::new(Reason::IdleTimeout),
        },
    };

    close_watcher.replay_stage();
    let slice = TimeSlice::new();
    let mut server = Http2Server {
        side,
        slice: &slice,
        needs_slice: false,
        conn,
        flood_signal,
        rejected,
        open_streams: FuturesUnordered::new(),
        calls: HashMap::default(),
        idle_timer: Box::pin(sleep(side.limits().idle_timeout)),
        goaway_deadline: None,
        has_request: false,
        close_after_first_request: false,
        client_closed: false,
        graceful_reason: Reason::Done,
    };

    let outcome = server.run(close_watcher).await;
    let calls = server.end(&outcome).await;

    let uploading: Vec<_> = calls.iter().map(Rc::as_ref).collect();
    if !uploading.is_empty() {
        upload::finish_all(side, &uploading, close_watcher).await;
    }
    outcome
}

fn builder(limits: &HttpLimits) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(limits.max_streams)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buffer_size(MAX_SEND_BUFFER)
        // h2 would close the connection once a few thousand small messages wait for a slow reader. Their memory is
        // charged to the connection, which applies backpressure instead.
        .data_frame_budget(usize::MAX)
        .max_header_list_size(u32::try_from(limits.request_head.head_bytes).unwrap_or(u32::MAX))
        // h2 would count missed deadlines too. `CountedIo` limits rapid resets, and stops reading behind a backlog.
        .max_pending_accept_reset_streams(usize::MAX)
        // Late frames for a stream that h2 has forgotten count as client errors.
        .max_concurrent_reset_streams(limits.max_streams as usize)
        .reset_stream_duration(RESET_STREAM_TIMEOUT)
        .max_local_error_reset_streams(Some(MAX_LOCAL_RESETS));

    builder
}

impl<'a, S: ProxySide> Http2Server<'a, S> {
    async fn run(&mut self, close_watcher: &mut CloseWatcher) -> ServeOutcome {
        let set_busy = close_watcher.activity();
        loop {
            tokio::select! {
                biased;
                event = close_watcher.next() => match event {
                    ConnectionEvent::Draining if self.side.accepted_during_drain() => {}
                    // Let a new client send its first request before it receives GOAWAY.
                    ConnectionEvent::Draining if !self.has_request => {
                        self.close_after_first_request = true;
                        self.idle_timer.as_mut().reset(Instant::now() + drain_grace_period(self.side.endpoint()));
                    }
                    ConnectionEvent::Draining => self.conn.graceful_shutdown(),
                    ConnectionEvent::Shutdown(reason) => self.go_away(reason),
                    ConnectionEvent::LifetimeExpired => self.go_away(Reason::MaxLifetime),
                    ConnectionEvent::Abort(reason) => return ServeOutcome::new(reason),
                    ConnectionEvent::Closed => return ServeOutcome::new(Reason::Draining),
                    ConnectionEvent::PolicyChanged if self.side.is_still_allowed() => self.abort_revoked(),
                    ConnectionEvent::PolicyChanged => return ServeOutcome::new(Reason::PolicyRevoked),
                },
                outcome = self.serve_streams(&set_busy) => return outcome,
            }
        }
    }

    /// Serves streams, one time slice after another, until the connection ends. Cancel safe.
    async fn serve_streams(&mut self, set_busy: &impl Fn(bool)) -> ServeOutcome {
        // h2 does not wake its task after `graceful_shutdown`, so each event is followed by a new filter.
        let mut filter = WakeFilter::default();
        loop {
            if self.needs_slice {
                self.slice.renew(&self.side.spec().pod_uid).await;
                self.needs_slice = false;
            }

            let outcome = poll_fn(|cx| {
                let outcome = self.poll_streams(&mut filter, cx);
                set_busy(!self.open_streams.is_empty());
                outcome
            });
            match outcome.await {
                Some(outcome) => return outcome,
                None => self.needs_slice = true,
            }
        }
    }

    /// Accepts and serves streams until the connection ends, or until its time slice does, which yields `None`. Many
    /// wakeups concern only a stream, so `filter` guards the connection's own poll.
    fn poll_streams(&mut self, filter: &mut WakeFilter, cx: &mut Context<'_>) -> Poll<Option<ServeOutcome>> {
        self.slice.restart();
        while self.flood_signal.get().is_none() {
            while let Poll::Ready(Some(id)) = self.open_streams.poll_next_unpin(cx) {
                self.on_stream_end(id);
                if self.side.should_reconnect() {
                    self.conn.graceful_shutdown();
                    *filter = WakeFilter::default();
                }
            }

            // Polled before accepting, so that a steady flow of requests cannot postpone the shutdown.
            while self.open_streams.is_empty() && self.idle_timer.as_mut().poll(cx).is_ready() {
                if self.goaway_deadline.is_some() {
                    let was_idle = self.graceful_reason == Reason::Done;
                    let reason = if was_idle { Reason::IdleTimeout } else { self.graceful_reason };
                    return Poll::Ready(Some(ServeOutcome::new(reason)));
                }

                self.go_away(Reason::Done);
                *filter = WakeFilter::default();
            }

            // Accepting from h2's buffer does no I/O, so yield if the streams have used up the task's budget.
            let Poll::Ready(_) = coop::poll_proceed(cx) else { break };
            match filter.poll(cx, |cx| self.conn.poll_accept(cx)) {
                Poll::Ready(Some(Ok((request, respond)))) => self.start_stream(request, respond),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(error_outcome(&error))),
                Poll::Ready(None) => {
                    self.client_closed = true;
                    return Poll::Ready(Some(ServeOutcome::new(self.graceful_reason)));
                }
                Poll::Pending => {
                    // All valid requests are marked as delivered by now, so only rejected streams remain.
                    while let Some(rejection) = self.rejected.try_next() {
                        self.record_rejected(rejection);
                    }
                    break;
                }
            }

            if self.slice.is_over() {
                break;
            }
        }

        match self.flood_signal.get() {
            Some(flood) => Poll::Ready(Some(flood_outcome(flood))),
            None if self.slice.is_over() => Poll::Ready(None),
            None => Poll::Pending,
        }
    }

    /// Sends GOAWAY and sets a deadline.
    ///
    /// On its own, h2 keeps accepting streams until the client acknowledges a PING, which it may never do.
    fn go_away(&mut self, graceful_reason: Reason) {
        self.graceful_reason = graceful_reason;
        self.conn.graceful_shutdown();
        if self.goaway_deadline.is_none() {
            let deadline = Instant::now() + GOAWAY_TIMEOUT;
            self.goaway_deadline = Some(deadline);
            self.idle_timer.as_mut().reset(deadline);
        }
    }

    fn start_stream(&mut self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
        let id = respond.stream_id().as_u32();
        if self.side.accepted_during_drain() || self.close_after_first_request {
            self.conn.graceful_shutdown();
        }

        self.has_request = true;
        self.rejected.mark_delivered(id);

        let past_deadline = self.goaway_deadline.is_some_and(|deadline| deadline <= Instant::now());
        let refuse_reason = if past_deadline {
            Some(self.graceful_reason)
        } else {
            memory::is_over_budget().then_some(Reason::LimitMemory)
        };

        if let Some(reason) = refuse_reason {
            // REFUSED_STREAM tells the client that the request was not processed and is safe to retry.
            respond.send_reset(ErrorCode::REFUSED_STREAM);
            return unserved::record_unserved(self.side, reason, request.method().as_str());
        }

        let call = Rc::new(CallState::new(self.side, None));
        self.calls.insert(id, Rc::clone(&call));
        let pending = UnservedGuard::new(self.side, &call, request.method());
        let (head, body) = request.into_parts();
        let (body, body_drain) = InboundBody::from_h2(body, &head.headers);
        let request = Box::new(Request::from_parts(head, body));
        let stream = stream::serve(self.side, request, body_drain, respond, call, pending);
        self.open_streams.push(self.slice.limit(Box::pin(stream)));
    }

    /// Audits a stream that h2 rejected itself, because it was malformed or exceeded the stream limit.
    fn record_rejected(&self, rejection: StreamRejection) {
        let mut record = self.side.new_record();
        let (reason, detail) = match rejection {
            StreamRejection::Reset(code) if ErrorCode::from(code) == ErrorCode::REFUSED_STREAM => {
                (Reason::LimitConnections, DetailCode::H2Streams)
            }
            StreamRejection::Reset(_) => (Reason::Malformed, DetailCode::H2StreamError),
            StreamRejection::Responded => {
                record.set_status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE.as_u16());
                (Reason::Malformed, RejectReason::HeadTooLarge.detail())
            }
        };

        record.deny(reason);
        record.set_detail(detail);
        record.set_close_reason(reason);
    }

    fn on_stream_end(&mut self, id: u32) {
        self.calls.remove(&id);
        if self.open_streams.is_empty() {
            let delay = if self.goaway_deadline.is_some() { GOAWAY_TIMEOUT } else { self.side.limits().idle_timeout };
            self.idle_timer.as_mut().reset(Instant::now() + delay);
        }
    }

    /// Aborts the streams that the policy no longer allows.
    fn abort_revoked(&self) {
        for call in self.calls.values().filter(|call| !still_allows(self.side, call)) {
            call.abort(Reason::PolicyRevoked);
        }
    }

    /// Sends a final GOAWAY and closes the connection.
    ///
    /// Open streams end with the connection rather than being reset individually, so the client sees a server shutdown
    /// and retries elsewhere. Returns the calls whose uploads have outlasted their responses.
    async fn end(mut self, outcome: &ServeOutcome) -> Vec<Rc<CallState>> {
        let abort_reason = if self.client_closed { Reason::Done } else { outcome.reason };
        for call in self.calls.values() {
            // Must precede dropping the bodies, whose audit records include the abort reason.
            call.in_flight.abort(abort_reason);
        }

        let flooded = self.flood_signal.get().is_some();
        self.conn.abrupt_shutdown(if flooded { ErrorCode::ENHANCE_YOUR_CALM } else { ErrorCode::NO_ERROR });
        let flush = poll_fn(|cx| self.conn.poll_closed(cx));

        // Best effort: the client may have stopped reading.
        let _ = timeout(FLUSH_TIMEOUT, flush).await;
        while let Some(rejection) = self.rejected.try_next() {
            self.record_rejected(rejection);
        }

        let pod = &self.side.spec().pod_uid;
        self.slice.restart();

        // After EOF, h2 yields no more requests, even those that it had already received.
        while self.rejected.next_dropped().is_some() {
            unserved::record_unserved(self.side, outcome.reason, "");
            self.slice.renew(pod).await;
        }

        // Each stream writes its audit record when it is dropped.
        drop(self.conn);
        for stream in self.open_streams {
            drop(stream);
            self.slice.renew(pod).await;
        }

        self.calls.into_values().filter(|call| call.is_uploading()).collect()
    }
}

fn flood_outcome(flood: FloodReason) -> ServeOutcome {
    ServeOutcome { reason: Reason::Malformed, violation: Some(flood.detail().into()) }
}

/// Maps an h2 connection error to an outcome. Client protocol errors count as violations; h2 has already sent GOAWAY
/// for them.
fn error_outcome(error: &h2::Error) -> ServeOutcome {
    log_cause!(error, "HTTP/2 client connection failed");
    let error_code = if error.is_library() { error.reason() } else { None };
    let detail = error_code.map(|code| match code {
        ErrorCode::ENHANCE_YOUR_CALM => DetailCode::H2Flood,
        ErrorCode::FLOW_CONTROL_ERROR => DetailCode::H2FlowControl,
        ErrorCode::FRAME_SIZE_ERROR => DetailCode::H2FrameSize,
        ErrorCode::COMPRESSION_ERROR => DetailCode::H2Compression,
        ErrorCode::STREAM_CLOSED => DetailCode::H2StreamClosed,
        _ => DetailCode::H2Protocol,
    });

    let reason = if detail.is_some() { Reason::Malformed } else { Reason::Reset };
    ServeOutcome { reason, violation: detail.map(Into::into) }
}
