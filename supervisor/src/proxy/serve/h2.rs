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

use super::farewell::request_time;
use super::unserved::{self, Arrived};
use super::{Call, End, Side, sniff, still_allows, stream};
use crate::conn::body::Inbound;
use crate::conn::{Cut, Event};
use crate::limits::memory;
use crate::net::stream::Prefixed;
use crate::protocol::framing::{CountedIo, Flood, Flooded, Peer, Refusal, RefusedStreams, StreamRefusal};
use crate::reason::Reason;

/// Exchanges on a connection at a time: as many as Go's servers allow. Some clients, such as Java's, fail at one more instead of waiting.
const STREAMS: u32 = 250;
/// Bytes that a caller may send on a stream before the other side has taken any of them.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The same for all streams of a connection together: the most that waits in memory while the other side takes nothing.
const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// Bytes per stream that wait in memory for a caller that takes nothing.
const SEND_BUFFER: usize = 64 * 1024;
/// Most streams that the caller has reset before they were looked at.
const PENDING_RESETS: usize = 20;
/// Most streams that we reset for faults of the caller.
const LOCAL_RESETS: usize = 100;
/// From the first byte to the end of preface and settings.
const PREFACE_TIME: Duration = Duration::from_secs(10);
/// How long a caller may take to leave after GOAWAY, also once its last stream has ended.
const LEAVE_TIME: Duration = Duration::from_secs(5);
/// How long the last frames of a connection may take on their way.
const FLUSH_TIME: Duration = Duration::from_millis(200);

type Incoming = (Request<RecvStream>, SendResponse<Bytes>);

/// A connection of HTTP/2 and what is open on it.
struct Streams<'a, S> {
    side: &'a S,
    frames: Frames<CountedIo<Prefixed>, Bytes>,
    flooded: Flooded,
    refused: RefusedStreams,
    open: FuturesUnordered<Pin<Box<dyn Future<Output = u32> + 'a>>>,
    calls: HashMap<u32, Rc<Call>>,
    idle: Pin<Box<Sleep>>,
    /// The caller was asked to go, and nothing that it asks for after this moment is served.
    leave_by: Option<Instant>,
    has_begun: bool,
    /// The endpoint drains, and the first request is the last one.
    is_last: bool,
    /// The caller has ended the connection.
    has_left: bool,
    /// The reason to record when the connection ends in good order.
    done: Reason,
}

pub(super) async fn serve(side: &impl Side, stream: Prefixed, mut cut: Cut) -> End {
    let stream = CountedIo::new(stream, Peer::Client);
    let stream = if side.may_name_a_socket() { stream.renaming_sockets() } else { stream };
    let (flooded, refused) = (stream.flooded(), stream.refused_streams());
    let frames = tokio::select! {
        biased;
        close = sniff::until_unwanted(side, &mut cut) => return End::with(close),
        begun = timeout(PREFACE_TIME, builder(side).handshake(stream)) => match begun {
            Ok(Ok(frames)) => frames,
            Ok(Err(error)) => return ended_by(&error),
            Err(_) => return End::with(Reason::IdleTimeout),
        },
    };
    cut.again();
    let mut streams = Streams {
        side,
        frames,
        flooded,
        refused,
        open: FuturesUnordered::new(),
        calls: HashMap::new(),
        idle: Box::pin(sleep(side.bounds().idle)),
        leave_by: None,
        has_begun: false,
        is_last: false,
        has_left: false,
        done: Reason::Done,
    };
    let end = streams.run(&mut cut).await;
    streams.end(&end).await;
    end
}

fn builder(side: &impl Side) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(STREAMS)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buffer_size(SEND_BUFFER)
        // h2 would close the connection once a few thousand small messages wait for a slow reader. Their memory is
        // charged to the connection, which applies backpressure instead.
        .data_frame_budget(usize::MAX)
        .max_header_list_size(u32::try_from(side.bounds().gate.head_bytes).unwrap_or(u32::MAX))
        .max_pending_accept_reset_streams(PENDING_RESETS)
        .max_local_error_reset_streams(Some(LOCAL_RESETS));
    builder
}

impl<'a, S: Side> Streams<'a, S> {
    async fn run(&mut self, cut: &mut Cut) -> End {
        let is_busy = cut.activity();
        loop {
            is_busy(!self.open.is_empty());
            tokio::select! {
                biased;
                event = cut.next() => match event {
                    Event::Draining if self.side.is_late() => {}
                    // A caller that is told to go before it could ask would have come for nothing.
                    Event::Draining if !self.has_begun => {
                        self.is_last = true;
                        self.idle.as_mut().reset(Instant::now() + request_time(self.side.endpoint()));
                    }
                    Event::Draining => self.frames.graceful_shutdown(),
                    Event::PeerEnding(reason) => self.leave(reason),
                    Event::Aged => self.leave(Reason::MaxLifetime),
                    Event::PeerEnded(reason) => return End::with(reason),
                    Event::Closed => return End::with(Reason::Draining),
                    Event::PolicyChanged if self.side.may_go_on() => self.cut_revoked(),
                    Event::PolicyChanged => return End::with(Reason::PolicyRevoked),
                },
                flood = self.flooded.next() => return flooded_by(flood),
                Some(id) = self.open.next(), if !self.open.is_empty() => self.ended(id),
                // Before `accept`: whoever goes on asking without a pause must leave as well.
                () = self.idle.as_mut(), if self.open.is_empty() => {
                    if self.leave_by.is_some() {
                        let was_idle = self.done == Reason::Done;
                        return End::with(if was_idle { Reason::IdleTimeout } else { self.done });
                    }
                    self.leave(Reason::Done);
                }
                accepted = self.frames.accept() => match accepted {
                    Some(Ok(incoming)) => self.start(incoming),
                    Some(Err(error)) => return ended_by(&error),
                    None => {
                        self.has_left = true;
                        return End::with(self.done);
                    }
                },
                // Polled after `accept`, which hands out the streams that are requests: what is left never was one.
                turned = self.refused.next() => self.record_refused(turned),
            }
        }
    }

    /// Asks the caller to go. By itself h2 would take new streams until the caller answers a ping, which it may never do.
    fn leave(&mut self, done: Reason) {
        self.done = done;
        self.frames.graceful_shutdown();
        if self.leave_by.is_none() {
            let by = Instant::now() + LEAVE_TIME;
            self.leave_by = Some(by);
            self.idle.as_mut().reset(by);
        }
    }

    fn start(&mut self, (request, mut respond): Incoming) {
        let id = respond.stream_id().as_u32();
        if self.side.is_late() || self.is_last {
            self.frames.graceful_shutdown();
        }
        self.has_begun = true;
        self.refused.seen(id);
        let is_late = self.leave_by.is_some_and(|by| by <= Instant::now());
        let refused = if is_late { Some(self.done) } else { memory::is_short().then_some(Reason::LimitMemory) };
        if let Some(reason) = refused {
            // The client may try the request again: nothing was done with it.
            respond.send_reset(Code::REFUSED_STREAM);
            return unserved::record(self.side, reason, request.method().as_str());
        }
        let call = Rc::new(Call::new(self.side, None));
        self.calls.insert(id, Rc::clone(&call));
        let (head, body) = request.into_parts();
        let (body, rest) = Inbound::of_stream(body, &head.headers);
        let may_wait = is_without_body(&head);
        let mut request = Request::from_parts(head, body);
        let side = self.side;
        let arrived = Arrived::new(side, &call, request.method());
        self.open.push(Box::pin(async move {
            if may_wait {
                // After that time the request is taken for one with a body.
                let _ = timeout(side.bounds().gate.head_time, request.body_mut().begin()).await;
            }
            side.audit().turn(side.spec(), side.caller()).await;
            arrived.begin();
            // Pinned where it is made: it is large, and handing it on would copy it.
            let answering = pin!(async {
                stream::serve(side, request, respond, &call, &rest).await;
                !call.in_flight.is_cut()
            });
            rest.beside(answering).await;
            id
        }));
    }

    /// Records a stream that h2 has refused by itself, for a fault in it or because there were too many.
    fn record_refused(&self, turned: StreamRefusal) {
        let mut record = self.side.record();
        let (reason, detail) = match turned {
            StreamRefusal::Reset(code) if Code::from(code) == Code::REFUSED_STREAM => {
                (Reason::LimitConnections, "h2_streams")
            }
            StreamRefusal::Reset(_) => (Reason::Malformed, "h2_stream_error"),
            StreamRefusal::Answered => {
                record.status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE.as_u16());
                (Reason::Malformed, Refusal::HeadTooLarge.as_str())
            }
        };
        record.deny(reason);
        record.detail(detail);
        record.close(reason);
    }

    fn ended(&mut self, id: u32) {
        self.calls.remove(&id);
        if self.open.is_empty() {
            let time = if self.leave_by.is_some() { LEAVE_TIME } else { self.side.bounds().idle };
            self.idle.as_mut().reset(Instant::now() + time);
        }
    }

    /// Cuts the streams whose own decision no longer holds.
    fn cut_revoked(&self) {
        for call in self.calls.values().filter(|call| !still_allows(self.side, call)) {
            call.cut(Reason::PolicyRevoked);
        }
    }

    /// Says goodbye. Streams that are still open end with the connection, not one by one: a caller takes that as a server
    /// that went away, and tries again elsewhere.
    async fn end(mut self, end: &End) {
        let cut_by = if self.has_left { Reason::Done } else { end.close };
        for call in self.calls.values() {
            // Before the bodies are dropped: their records say why they were cut.
            call.in_flight.cut(cut_by);
        }
        let flooded = self.flooded.get().is_some();
        self.frames.abrupt_shutdown(if flooded { Code::ENHANCE_YOUR_CALM } else { Code::NO_ERROR });
        let flushing = std::future::poll_fn(|cx| self.frames.poll_closed(cx));
        // Whether the caller still reads it is its own affair.
        let _ = timeout(FLUSH_TIME, flushing).await;
        while let Some(turned) = self.refused.get() {
            self.record_refused(turned);
        }
        // Once h2 has found the end of the connection it hands out no more requests, not even those that came before.
        while self.refused.dropped().is_some() {
            unserved::record(self.side, end.close, "");
        }
    }
}

/// Whether such a request usually has no body. One with `Expect` is not waited for: its body comes after an answer.
fn is_without_body(head: &request::Parts) -> bool {
    let sends = [Method::POST, Method::PUT, Method::PATCH].contains(&head.method);
    !sends && !head.headers.contains_key(header::EXPECT)
}

fn flooded_by(flood: Flood) -> End {
    End { close: Reason::Malformed, refused: Some(flood.as_str().into()) }
}

/// How a connection ended whose frames cannot go on. Faults of the caller are refusals: h2 has answered them with GOAWAY.
fn ended_by(error: &h2::Error) -> End {
    let fault = error.reason().filter(|_| error.is_library());
    let refused = fault.map(|code| match code {
        Code::ENHANCE_YOUR_CALM => "h2_flood",
        Code::FLOW_CONTROL_ERROR => "h2_flow_control",
        Code::FRAME_SIZE_ERROR => "h2_frame_size",
        Code::COMPRESSION_ERROR => "h2_compression",
        Code::STREAM_CLOSED => "h2_stream_closed",
        _ => "h2_protocol",
    });
    End { close: if refused.is_some() { Reason::Malformed } else { Reason::Reset }, refused: refused.map(Into::into) }
}
