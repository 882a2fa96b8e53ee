//! HTTP/2: the streams of a connection, each decided on its own, all in the task of the connection.
//!
//! What ends them: a drain sends GOAWAY and lets open streams finish; a bundle that no longer allows a stream resets that
//! stream alone; one that no longer allows the pair, or the end of a drain, closes the connection.

use std::collections::HashMap;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use h2::server::{Builder, Connection as Frames, SendResponse};
use h2::{Reason as Code, RecvStream};
use http::{Method, Request, StatusCode, header, request};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::farewell::drain_grace_period;
use super::unserved::{self, UnservedGuard};
use super::{CallState, ServeOutcome, ProxySide, sniff, still_allows, stream};
use crate::conn::body::InboundBody;
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::limits::memory;
use crate::net::stream::PrefixedStream;
use crate::protocol::framing::{CountedIo, FloodKind, FloodSignal, PeerRole, RejectReason, RejectedStreams, StreamRejection};
use crate::reason::Reason;

/// Exchanges on a connection at a time: as many as Go's servers allow. Some clients, such as Java's, fail at one more instead of waiting.
const MAX_CONCURRENT_STREAMS: u32 = 250;
/// Bytes that a caller may send on a stream before the other side has taken any of them.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The same for all streams of a connection together: the most that waits in memory while the other side takes nothing.
const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// Bytes per stream that wait in memory for a caller that takes nothing.
const MAX_SEND_BUFFER: usize = 64 * 1024;
/// Most streams that the caller has reset before they were looked at.
const MAX_PENDING_RESETS: usize = 20;
/// Most streams that we reset for faults of the caller.
const MAX_LOCAL_RESETS: usize = 100;
/// From the first byte to the end of preface and settings.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a caller may take to leave after GOAWAY, also once its last stream has ended.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the last frames of a connection may take on their way.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

type IncomingStream = (Request<RecvStream>, SendResponse<Bytes>);

/// A connection of HTTP/2 and what is open on it.
struct Http2Server<'a, S> {
    side: &'a S,
    conn: Frames<CountedIo<PrefixedStream>, Bytes>,
    flood_signal: FloodSignal,
    rejected: RejectedStreams,
    open_streams: FuturesUnordered<Pin<Box<dyn Future<Output = u32> + 'a>>>,
    calls: HashMap<u32, Rc<CallState>>,
    idle_timer: Pin<Box<Sleep>>,
    /// The caller was asked to go, and nothing that it asks for after this moment is served.
    goaway_deadline: Option<Instant>,
    has_request: bool,
    /// The endpoint drains, and the first request is the last one.
    close_after_first_request: bool,
    /// The caller has ended the connection.
    client_closed: bool,
    /// The reason to record when the connection ends in good order.
    graceful_reason: Reason,
}

pub(super) async fn serve(side: &impl ProxySide, stream: PrefixedStream, mut close_watcher: CloseWatcher) -> ServeOutcome {
    let stream = CountedIo::new(stream, PeerRole::Client);
    let stream = if side.allows_socket_authority() { stream.with_socket_name_rewriting() } else { stream };
    let (flood_signal, rejected) = (stream.flood_signal(), stream.rejected_streams());
    let conn = tokio::select! {
        biased;
        reason = sniff::until_close_required(side, &mut close_watcher) => return ServeOutcome::new(reason),
        handshake = timeout(PREFACE_TIMEOUT, builder(side).handshake(stream)) => match handshake {
            Ok(Ok(conn)) => conn,
            Ok(Err(error)) => return error_outcome(&error),
            Err(_) => return ServeOutcome::new(Reason::IdleTimeout),
        },
    };
    close_watcher.replay_stage();
    let mut server = Http2Server {
        side,
        conn,
        flood_signal,
        rejected,
        open_streams: FuturesUnordered::new(),
        calls: HashMap::new(),
        idle_timer: Box::pin(sleep(side.limits().idle_timeout)),
        goaway_deadline: None,
        has_request: false,
        close_after_first_request: false,
        client_closed: false,
        graceful_reason: Reason::Done,
    };
    let outcome = server.run(&mut close_watcher).await;
    server.end(&outcome).await;
    outcome
}

fn builder(side: &impl ProxySide) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buffer_size(MAX_SEND_BUFFER)
        // h2 would close the connection once a few thousand small messages wait for a slow reader. Their memory is
        // charged to the connection, which applies backpressure instead.
        .data_frame_budget(usize::MAX)
        .max_header_list_size(u32::try_from(side.limits().request_head.head_bytes).unwrap_or(u32::MAX))
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .max_local_error_reset_streams(Some(MAX_LOCAL_RESETS));
    builder
}

impl<'a, S: ProxySide> Http2Server<'a, S> {
    async fn run(&mut self, close_watcher: &mut CloseWatcher) -> ServeOutcome {
        let set_busy = close_watcher.activity();
        loop {
            set_busy(!self.open_streams.is_empty());
            tokio::select! {
                biased;
                event = close_watcher.next() => match event {
                    ConnectionEvent::Draining if self.side.accepted_during_drain() => {}
                    // A caller that is told to go before it could ask would have come for nothing.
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
                flood = self.flood_signal.wait() => return flood_outcome(flood),
                Some(id) = self.open_streams.next(), if !self.open_streams.is_empty() => self.on_stream_end(id),
                // Before `accept`: whoever goes on asking without a pause must leave as well.
                () = self.idle_timer.as_mut(), if self.open_streams.is_empty() => {
                    if self.goaway_deadline.is_some() {
                        let was_idle = self.graceful_reason == Reason::Done;
                        return ServeOutcome::new(if was_idle { Reason::IdleTimeout } else { self.graceful_reason });
                    }
                    self.go_away(Reason::Done);
                }
                accepted = self.conn.accept() => match accepted {
                    Some(Ok(incoming)) => self.start_stream(incoming),
                    Some(Err(error)) => return error_outcome(&error),
                    None => {
                        self.client_closed = true;
                        return ServeOutcome::new(self.graceful_reason);
                    }
                },
                // Polled after `accept`, which hands out the streams that are requests: what is left never was one.
                rejection = self.rejected.next() => self.record_rejected(rejection),
            }
        }
    }

    /// Asks the caller to go. By itself h2 would take new streams until the caller answers a ping, which it may never do.
    fn go_away(&mut self, graceful_reason: Reason) {
        self.graceful_reason = graceful_reason;
        self.conn.graceful_shutdown();
        if self.goaway_deadline.is_none() {
            let deadline = Instant::now() + GOAWAY_TIMEOUT;
            self.goaway_deadline = Some(deadline);
            self.idle_timer.as_mut().reset(deadline);
        }
    }

    fn start_stream(&mut self, (request, mut respond): IncomingStream) {
        let id = respond.stream_id().as_u32();
        if self.side.accepted_during_drain() || self.close_after_first_request {
            self.conn.graceful_shutdown();
        }
        self.has_request = true;
        self.rejected.mark_delivered(id);
        let past_deadline = self.goaway_deadline.is_some_and(|deadline| deadline <= Instant::now());
        let refuse_reason = if past_deadline { Some(self.graceful_reason) } else { memory::is_over_budget().then_some(Reason::LimitMemory) };
        if let Some(reason) = refuse_reason {
            // The client may try the request again: nothing was done with it.
            respond.send_reset(Code::REFUSED_STREAM);
            return unserved::record_unserved(self.side, reason, request.method().as_str());
        }
        let call = Rc::new(CallState::new(self.side, None));
        self.calls.insert(id, Rc::clone(&call));
        let (head, body) = request.into_parts();
        let (body, body_drain) = InboundBody::from_h2(body, &head.headers);
        let expects_no_body = usually_has_no_body(&head);
        let mut request = Request::from_parts(head, body);
        let side = self.side;
        let pending = UnservedGuard::new(side, &call, request.method());
        self.open_streams.push(Box::pin(async move {
            if expects_no_body {
                // After that time the request is taken for one with a body.
                let _ = timeout(side.limits().request_head.head_timeout, request.body_mut().wait_for_start()).await;
            }
            side.audit().throttle(side.spec(), side.client_addr()).await;
            pending.disarm();
            // Pinned where it is made: it is large, and handing it on would copy it.
            let exchange = pin!(async {
                stream::serve(side, request, respond, &call, &body_drain).await;
                !call.in_flight.is_aborted()
            });
            body_drain.drain_during(exchange).await;
            id
        }));
    }

    /// Records a stream that h2 has refused by itself, for a fault in it or because there were too many.
    fn record_rejected(&self, rejection: StreamRejection) {
        let mut record = self.side.new_record();
        let (reason, detail) = match rejection {
            StreamRejection::Reset(code) if Code::from(code) == Code::REFUSED_STREAM => {
                (Reason::LimitConnections, "h2_streams")
            }
            StreamRejection::Reset(_) => (Reason::Malformed, "h2_stream_error"),
            StreamRejection::Responded => {
                record.set_status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE.as_u16());
                (Reason::Malformed, RejectReason::HeadTooLarge.as_str())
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

    /// Cuts the streams whose own decision no longer holds.
    fn abort_revoked(&self) {
        for call in self.calls.values().filter(|call| !still_allows(self.side, call)) {
            call.abort(Reason::PolicyRevoked);
        }
    }

    /// Says goodbye. Streams that are still open end with the connection, not one by one: a caller takes that as a server
    /// that went away, and tries again elsewhere.
    async fn end(mut self, end: &ServeOutcome) {
        let abort_reason = if self.client_closed { Reason::Done } else { end.reason };
        for call in self.calls.values() {
            // Before the bodies are dropped: their records say why they were cut.
            call.in_flight.abort(abort_reason);
        }
        let flooded = self.flood_signal.get().is_some();
        self.conn.abrupt_shutdown(if flooded { Code::ENHANCE_YOUR_CALM } else { Code::NO_ERROR });
        let flush = std::future::poll_fn(|cx| self.conn.poll_closed(cx));
        // Whether the caller still reads it is its own affair.
        let _ = timeout(FLUSH_TIMEOUT, flush).await;
        while let Some(rejection) = self.rejected.try_next() {
            self.record_rejected(rejection);
        }
        // Once h2 has found the end of the connection it hands out no more requests, not even those that came before.
        while self.rejected.next_dropped().is_some() {
            unserved::record_unserved(self.side, end.reason, "");
        }
    }
}

/// Whether such a request usually has no body. One with `Expect` is not waited for: its body comes after an answer.
fn usually_has_no_body(head: &request::Parts) -> bool {
    let has_body = [Method::POST, Method::PUT, Method::PATCH].contains(&head.method);
    !has_body && !head.headers.contains_key(header::EXPECT)
}

fn flood_outcome(flood: FloodKind) -> ServeOutcome {
    ServeOutcome { reason: Reason::Malformed, violation: Some(flood.as_str().into()) }
}

/// How a connection ended whose frames cannot go on. Faults of the caller are refusals: h2 has answered them with GOAWAY.
fn error_outcome(error: &h2::Error) -> ServeOutcome {
    let error_code = error.reason().filter(|_| error.is_library());
    let detail = error_code.map(|code| match code {
        Code::ENHANCE_YOUR_CALM => "h2_flood",
        Code::FLOW_CONTROL_ERROR => "h2_flow_control",
        Code::FRAME_SIZE_ERROR => "h2_frame_size",
        Code::COMPRESSION_ERROR => "h2_compression",
        Code::STREAM_CLOSED => "h2_stream_closed",
        _ => "h2_protocol",
    });
    ServeOutcome { reason: if detail.is_some() { Reason::Malformed } else { Reason::Reset }, violation: detail.map(Into::into) }
}
