//! Multiplexed HTTP/2 client connections to apps and upstreams.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{Builder, Connection, SendRequest};
use h2::{Ping, PingPong};
use http::uri::Scheme;
use nova_audit::Reason;
use nova_framing::{CountedIo, OpenedStreams, PeerRole};
use tokio::sync::Notify;

use super::UpstreamProtocol;
use super::balance::{Peer, PendingProbe};
use super::keepalive::{Keepalive, KeepaliveAction, PROBE_TIMEOUT, TICK_INTERVAL};
use crate::cause::log_cause;
use crate::endpoint::quota::Lease;
use crate::limits::memory::{self, RESET_STREAM_TIMEOUT};
use crate::net::liveness::SendBacklog;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::preamble::PROBE_AFTER;
use crate::tls::{Callee, until_distrusted};

/// Maximum concurrent streams per connection. The server may advertise a lower limit.
const MAX_STREAMS: usize = 100;
/// Streams that a connection may cancel before it takes no new ones.
///
/// A connection carries the cancellations of many clients, which a server would take for a Rapid Reset attack. With
/// [`MAX_STREAMS`] still open, the total stays below the 200 that Netty allows at once.
const MAX_RESETS: u32 = 64;
/// For how many cancelled streams h2 ignores late frames instead of answering each with another reset.
const MAX_RESET_STREAMS: usize = 2 * MAX_STREAMS;
/// Per-stream receive window: the response bytes a server may send before the client reads any.
const STREAM_WINDOW: u32 = 256 * 1024;
/// Connection receive window, sized so that a stalled stream cannot block the others.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * MAX_STREAMS as u32;
/// Per-stream send buffer, in bytes, for a server that is not reading.
const SEND_BUFFER_SIZE: usize = 64 * 1024;
/// Maximum header list size accepted by h2. h2 treats a larger one as a protocol error, so this is well above any
/// endpoint's limit, which the validator enforces separately.
const MAX_HEADER_LIST_SIZE: u32 = 256 * 1024;

/// A cloneable handle to an HTTP/2 connection that tracks its active streams.
#[derive(Clone)]
pub(super) struct Http2Connection {
    sender: SendRequest<Bytes>,
    state: Rc<ConnectionState>,
    max_streams: MaxConcurrentStreams,
}

/// The server's last known `SETTINGS_MAX_CONCURRENT_STREAMS`, shared by all connections to it.
#[derive(Clone)]
pub(super) struct MaxConcurrentStreams(Rc<Cell<usize>>);

impl Default for MaxConcurrentStreams {
    fn default() -> Self {
        Self(Rc::new(Cell::new(MAX_STREAMS)))
    }
}

type ClientConnection = Connection<CountedIo<PrefixedStream>, Bytes>;

struct ConnectionState {
    /// Holds the server's settings. `None` once the connection has closed.
    connection: RefCell<Option<ClientConnection>>,
    streams: OpenedStreams,
    active_streams: Cell<usize>,
    /// Whether the server's settings have arrived, as a response implies.
    settings_known: Cell<bool>,
    /// Whether the server has left a PING unanswered, or cannot be probed.
    is_unresponsive: Cell<bool>,
    /// Whether requests must wait for the response to a PING, because the connection has been idle.
    is_probing: Cell<bool>,
    probe_started: Notify,
    probe_ended: Notify,
    last_used: Cell<Instant>,
    opened_at: Instant,
    expires_at: Instant,
    peer: Option<Peer>,
    scheme: Scheme,
    callee: Option<Arc<Callee>>,
}

/// A reservation for one stream on a connection, released on drop.
pub(super) struct StreamReservation(Rc<ConnectionState>);

impl Http2Connection {
    /// Performs the HTTP/2 handshake. No exchange starts after `expires_at`.
    ///
    /// # Errors
    /// Returns [`Reason::UpstreamMalformed`] if the probe of [`UpstreamProtocol::ProbedHttp2`] fails. Unlike a failure
    /// to connect, that does not make callers avoid the app.
    pub(super) async fn handshake(
        stream: Stream,
        protocol: UpstreamProtocol,
        max_streams: MaxConcurrentStreams,
        lease: Lease,
        expires_at: Instant,
    ) -> Result<Self, Reason> {
        let peer = Peer::of(&stream);
        let scheme = if matches!(stream, Stream::TlsClient(..)) { Scheme::HTTPS } else { Scheme::HTTP };
        let callee = stream.callee().cloned();
        let is_remote = peer.is_some();
        let is_probe = protocol == UpstreamProtocol::ProbedHttp2;
        let timeout = lease.write_timeout();
        let backlog = SendBacklog::default();
        let stream = PrefixedStream::monitored(stream, backlog.clone(), timeout);
        let stream = CountedIo::new(stream, PeerRole::Server).with_guard(lease);
        let streams = stream.opened_streams();

        let handshake = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(if is_probe { 0 } else { MAX_STREAMS })
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buffer_size(SEND_BUFFER_SIZE)
            // Small messages for one slow client must not close the connection. The memory limit bounds them.
            .data_frame_budget(usize::MAX)
            .max_header_list_size(MAX_HEADER_LIST_SIZE)
            .max_concurrent_reset_streams(MAX_RESET_STREAMS)
            .reset_stream_duration(RESET_STREAM_TIMEOUT)
            .handshake(stream);

        let (sender, mut connection) = handshake.await.map_err(|error| {
            log_cause!(&error, "upstream HTTP/2 handshake failed");
            if is_probe { Reason::UpstreamMalformed } else { Reason::UpstreamClosed }
        })?;

        if is_probe && !receives_settings(&mut connection, timeout).await {
            return Err(Reason::UpstreamMalformed);
        }

        // Another connection to a local app would reach the same process, so there is nothing to learn from a PING.
        let pings = connection.ping_pong().filter(|_| is_remote);
        let state = Rc::new(ConnectionState {
            connection: RefCell::new(Some(connection)),
            streams,
            active_streams: Cell::new(0),
            settings_known: Cell::new(is_probe),
            is_unresponsive: Cell::new(false),
            is_probing: Cell::new(false),
            probe_started: Notify::new(),
            probe_ended: Notify::new(),
            last_used: Cell::new(Instant::now()),
            opened_at: Instant::now(),
            expires_at,
            peer,
            scheme,
            callee,
        });

        let task_state = Rc::clone(&state);
        // Runs until all senders are dropped, the server closes or hangs, or its certificate is no longer trusted.
        // Errors surface through the active streams.
        tokio::task::spawn_local(memory::with_new_account(async move {
            let closed = poll_fn(|cx| {
                let mut connection = task_state.connection.borrow_mut();
                connection.as_mut().map_or(Poll::Ready(()), |connection| Pin::new(connection).poll(cx).map(drop))
            });

            tokio::select! {
                biased;
                () = closed => {}
                () = until_distrusted(task_state.callee.as_deref()) => {}
                () = task_state.until_hung(pings, &backlog) => {}
            }

            drop(task_state.connection.take());
            task_state.end_probe(false);
        }));

        Ok(Self { sender, state, max_streams })
    }

    pub(super) fn sender(&self) -> SendRequest<Bytes> {
        self.sender.clone()
    }

    /// Reserves a stream if the connection has capacity. Starts a probe if the server is remote and the connection has
    /// been idle for [`PROBE_AFTER`].
    pub(super) fn try_reserve(&self) -> Option<StreamReservation> {
        // The first check skips a full connection without taking h2's lock.
        let active = self.state.active_streams.get();
        if active >= MAX_STREAMS || active >= self.stream_limit() || !self.is_open() {
            return None;
        }

        if self.state.peer.is_some() && !self.is_fresh(PROBE_AFTER) && !self.state.is_probing.replace(true) {
            self.state.probe_started.notify_one();
        }

        self.state.active_streams.set(active + 1);
        Some(StreamReservation(Rc::clone(&self.state)))
    }

    pub(super) fn is_probing(&self) -> bool {
        self.state.is_probing.get()
    }

    /// Waits for the end of the current probe, and returns whether the connection takes requests.
    pub(super) async fn wait_for_probe(&self) -> bool {
        while self.is_probing() {
            self.state.probe_ended.notified().await;
        }
        self.is_open()
    }

    /// Returns the concurrent stream limit, or 0 if the connection accepts no streams.
    ///
    /// Until the first response arrives, this is the limit learned from other connections to the same server.
    fn stream_limit(&self) -> usize {
        let Some(allowed) = self.state.advertised_stream_limit() else { return 0 };
        if allowed > 0 && self.state.settings_known.get() {
            self.max_streams.0.set(allowed);
        }
        if allowed == 0 { 0 } else { self.max_streams.0.get() }
    }

    /// Records that a response has arrived and publishes the server's stream limit for future connections.
    pub(super) fn on_response(&self) {
        self.state.settings_known.set(true);
        self.stream_limit();
    }

    /// Returns the ID of the most recently opened stream. A new exchange gets a higher one.
    pub(super) fn last_stream_id(&self) -> u32 {
        self.state.streams.last_id()
    }

    pub(super) fn streams(&self) -> OpenedStreams {
        self.state.streams.clone()
    }

    pub(super) fn opened_at(&self) -> Instant {
        self.state.opened_at
    }

    pub(super) fn peer(&self) -> Option<&Peer> {
        self.state.peer.as_ref()
    }

    pub(super) fn expires_at(&self) -> Instant {
        self.state.expires_at
    }

    pub(super) fn callee(&self) -> Option<&Callee> {
        self.state.callee.as_deref()
    }

    pub(super) fn scheme(&self) -> &Scheme {
        &self.state.scheme
    }

    /// Returns whether the connection takes new requests.
    pub(super) fn is_open(&self) -> bool {
        if self.state.is_unresponsive.get() || self.state.streams.resets_sent() >= MAX_RESETS {
            return false;
        }
        // A fresh handle has no pending stream, so `poll_ready` reports a closed connection immediately.
        let readiness = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        !matches!(readiness, Poll::Ready(Err(_)))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.state.active_streams.get() > 0
    }

    /// Returns whether the connection is busy or was last used within `idle`.
    pub(super) fn is_fresh(&self, idle: Duration) -> bool {
        self.is_busy() || self.state.last_used.get().elapsed() < idle
    }
}

impl ConnectionState {
    /// Probes a silent server with PINGs, and resolves if the connection must be closed.
    async fn until_hung(&self, pings: Option<PingPong>, backlog: &SendBacklog) {
        let Some(mut pings) = pings else { return std::future::pending().await };
        let mut keepalive = Keepalive::new(self.callee.is_some());
        loop {
            if tokio::time::timeout(TICK_INTERVAL, self.probe_started.notified()).await.is_ok() {
                let is_alive = keepalive.try_probe(self.streams.take_activity()) && self.answers_ping(&mut pings).await;
                self.end_probe(is_alive);
                continue;
            }

            let is_delayed = backlog.is_set() || memory::is_over_budget();
            match keepalive.tick(self.streams.take_activity(), self.active_streams.get() > 0, is_delayed) {
                None => {}
                Some(KeepaliveAction::Ping) => send_ping(&mut pings),
                Some(KeepaliveAction::Retire) => {
                    if let Some(Peer { address, .. }) = &self.peer {
                        tracing::debug!(addr = %address.addr(), "upstream did not answer an HTTP/2 PING");
                        address.report_dead();
                    }
                    self.is_unresponsive.set(true);
                }
                Some(KeepaliveAction::Close) => return,
            }
        }
    }

    async fn answers_ping(&self, pings: &mut PingPong) -> bool {
        send_ping(pings);

        let mut pending = PendingProbe::start(self.peer.as_ref());
        let pong = tokio::time::timeout(PROBE_TIMEOUT, poll_fn(|cx| pings.poll_pong(cx))).await;
        pong.is_ok_and(|pong| pending.finish(pong.is_ok()))
    }

    fn end_probe(&self, is_alive: bool) {
        if !is_alive {
            self.is_unresponsive.set(true);
        }

        self.is_probing.set(false);
        self.probe_ended.notify_waiters();
    }

    /// Returns the server's current stream limit, or `None` if the connection has closed.
    fn advertised_stream_limit(&self) -> Option<usize> {
        let connection = self.connection.try_borrow().ok()?;
        connection.as_ref().map(|connection| connection.max_concurrent_send_streams().min(MAX_STREAMS))
    }
}

/// Sends a PING. h2 allows one at a time, so one that is still unanswered takes its place.
fn send_ping(pings: &mut PingPong) {
    let _ = pings.poll_pong(&mut Context::from_waker(Waker::noop()));
    let _ = pings.send_ping(Ping::opaque());
}

/// Drives a connection that assumes a stream limit of zero, and returns whether the server's SETTINGS raise it in time.
async fn receives_settings(connection: &mut ClientConnection, timeout: Duration) -> bool {
    let received = poll_fn(|cx| match Pin::new(&mut *connection).poll(cx) {
        Poll::Ready(result) => {
            let _ = result.inspect_err(|error| log_cause!(error, "the app did not accept HTTP/2"));
            Poll::Ready(false)
        }
        Poll::Pending if connection.max_concurrent_send_streams() > 0 => Poll::Ready(true),
        Poll::Pending => Poll::Pending,
    });

    tokio::time::timeout(timeout, received).await.unwrap_or(false)
}

impl Drop for StreamReservation {
    fn drop(&mut self) {
        self.0.active_streams.set(self.0.active_streams.get() - 1);
        self.0.last_used.set(Instant::now());
    }
}
