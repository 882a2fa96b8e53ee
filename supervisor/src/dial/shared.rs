//! HTTP/2 connections to apps and upstreams, each shared by many exchanges.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{Builder, Connection, SendRequest};
use http::uri::Scheme;
use http::{Request, Response};

use super::ask::{InterimHandler, Http2SendError, send_request};
use crate::conn::body::{UpstreamBody, RequestBody};
use crate::endpoint::quota::Lease;
use crate::limits::memory;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::framing::{CountedIo, OpenedStreams, PeerRole};
use crate::reason::Reason;
use crate::tls::{Callee, until_distrusted};

/// Most exchanges on one connection at a time, unless the app allows fewer.
const MAX_STREAMS: usize = 100;
/// Bytes that an app may send of an answer before its caller has taken any of it.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The same for all exchanges of a connection together: one whose caller takes nothing holds up none of the others.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * MAX_STREAMS as u32;
/// How long an app that allows no exchange may take to allow the one that waits.
pub(super) const ZERO_STREAMS_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes per exchange that wait in memory for an app that takes nothing.
const SEND_BUFFER_SIZE: usize = 64 * 1024;
/// Longest head that the library reads. It takes a longer one for a fault in the HTTP/2 of the other side, so this is far above the limit
/// of every endpoint, which `gate::check_answer` keeps.
const MAX_HEADER_LIST_SIZE: u32 = 256 * 1024;

/// A connection, and how many exchanges are on it.
#[derive(Clone)]
pub(super) struct Http2Connection {
    sender: SendRequest<Bytes>,
    state: Rc<ConnectionState>,
    max_streams: MaxConcurrentStreams,
}

/// Exchanges that an app allows on one connection, as far as it has said; the same for all connections to it.
#[derive(Clone)]
pub(super) struct MaxConcurrentStreams(Rc<Cell<usize>>);

impl Default for MaxConcurrentStreams {
    fn default() -> Self {
        Self(Rc::new(Cell::new(MAX_STREAMS)))
    }
}

type ClientConnection = Connection<CountedIo<PrefixedStream>, Bytes>;

struct ConnectionState {
    /// Knows the app's settings; `None` when the connection has ended.
    connection: RefCell<Option<ClientConnection>>,
    streams: OpenedStreams,
    active_streams: Cell<usize>,
    /// The app has answered, so its settings are known.
    settings_known: Cell<bool>,
    last_used: Cell<Instant>,
    opened_at: Instant,
    expires_at: Instant,
    addr: Option<SocketAddr>,
    scheme: Scheme,
    callee: Option<Arc<Callee>>,
}

/// One exchange's place on a connection; given back when dropped.
pub(super) struct StreamReservation(Rc<ConnectionState>);

impl Http2Connection {
    /// Starts HTTP/2 on a fresh connection, whose other side is known to speak it. No exchange starts after `until`.
    pub(super) async fn handshake(stream: Stream, max_streams: MaxConcurrentStreams, lease: Lease, expires_at: Instant) -> Result<Self, Reason> {
        let addr = stream.peer_addr();
        let scheme = if matches!(stream, Stream::TlsClient(..)) { Scheme::HTTPS } else { Scheme::HTTP };
        let callee = stream.callee().cloned();
        let stream = CountedIo::new(PrefixedStream::from(stream), PeerRole::Server).with_guard(lease);
        let streams = stream.opened_streams();
        let handshake = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(MAX_STREAMS)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buffer_size(SEND_BUFFER_SIZE)
            // Small messages for one slow client must not close the connection. The memory limit bounds them.
            .data_frame_budget(usize::MAX)
            .max_header_list_size(MAX_HEADER_LIST_SIZE)
            .handshake(stream);
        let (sender, connection) = handshake.await.map_err(|_| Reason::UpstreamClosed)?;
        let state = Rc::new(ConnectionState {
            connection: RefCell::new(Some(connection)),
            streams,
            active_streams: Cell::new(0),
            settings_known: Cell::new(false),
            last_used: Cell::new(Instant::now()),
            opened_at: Instant::now(),
            expires_at,
            addr,
            scheme,
            callee,
        });
        let task_state = Rc::clone(&state);
        // Ends when every sender is dropped, the app closes, or nobody vouches for it any more; its error is that of the exchanges in
        // progress.
        tokio::task::spawn_local(memory::with_new_account(async move {
            let closed = poll_fn(|cx| {
                let mut connection = task_state.connection.borrow_mut();
                let closed = connection.as_mut().is_none_or(|connection| Pin::new(connection).poll(cx).is_ready());
                if closed { Poll::Ready(()) } else { Poll::Pending }
            });
            tokio::select! {
                biased;
                () = closed => {}
                () = until_distrusted(task_state.callee.as_deref()) => {}
            }
            drop(task_state.connection.take());
        }));
        Ok(Self { sender, state, max_streams })
    }

    /// Sends a request and waits for its answer, as [`ask`].
    pub(super) async fn send_request(
        &self,
        request: Request<RequestBody>,
        observer: &impl InterimHandler,
    ) -> Result<Response<UpstreamBody>, Http2SendError> {
        send_request(self.sender.clone(), self.streams(), request, observer).await
    }

    /// Takes a place on the connection, if it has one.
    pub(super) fn try_reserve(&self) -> Option<StreamReservation> {
        (self.is_open() && self.state.active_streams.get() < self.stream_limit()).then(|| {
            self.state.active_streams.set(self.state.active_streams.get() + 1);
            StreamReservation(Rc::clone(&self.state))
        })
    }

    /// Most exchanges on the connection at a time. Until the app has answered on it, that is what other connections to
    /// the app have shown; but 0 on a connection that takes none.
    fn stream_limit(&self) -> usize {
        let Some(allowed) = self.state.advertised_stream_limit() else { return 0 };
        if allowed > 0 && self.state.settings_known.get() {
            self.max_streams.0.set(allowed);
        }
        if allowed == 0 { 0 } else { self.max_streams.0.get() }
    }

    /// The app has answered: its settings are known, also for connections that are opened when this one is not asked any more.
    pub(super) fn on_response(&self) {
        self.state.settings_known.set(true);
        self.stream_limit();
    }

    /// The last stream on the connection: an exchange that starts now gets a later one.
    pub(super) fn last_stream_id(&self) -> u32 {
        self.state.streams.last_id()
    }

    /// The streams that were opened on the connection.
    pub(super) fn streams(&self) -> OpenedStreams {
        self.state.streams.clone()
    }

    /// To be awaited after [`SHUT_TIME`]. Resolves when the app allows no exchange and no stream was opened after
    /// `last`: then a request that waits to be sent would wait for good. A stream opened after `last` may be that
    /// request's, which then has the deadline of an answer.
    pub(super) async fn wait_until_stalled(&self, last: u32) {
        while self.last_stream_id() == last {
            if self.state.advertised_stream_limit() == Some(0) {
                return;
            }
            tokio::time::sleep(ZERO_STREAMS_TIMEOUT).await;
        }
        std::future::pending().await
    }

    /// When the connection was opened.
    pub(super) fn opened_at(&self) -> Instant {
        self.state.opened_at
    }

    pub(super) fn addr(&self) -> Option<SocketAddr> {
        self.state.addr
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

    pub(super) fn is_open(&self) -> bool {
        // An ended connection says so at once: this new handle has no stream that waits to be opened.
        let readiness = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        !matches!(readiness, Poll::Ready(Err(_)))
    }

    /// Whether the connection is open, and busy or used within `idle`.
    pub(super) fn should_keep(&self, idle: Duration) -> bool {
        self.is_open() && (self.state.active_streams.get() > 0 || self.state.last_used.get().elapsed() < idle)
    }
}

impl ConnectionState {
    /// Exchanges that the app allows now, as far as it has said; `None` when the connection has ended.
    fn advertised_stream_limit(&self) -> Option<usize> {
        let connection = self.connection.try_borrow().ok()?;
        connection.as_ref().map(|connection| connection.max_concurrent_send_streams().min(MAX_STREAMS))
    }
}

impl Drop for StreamReservation {
    fn drop(&mut self) {
        self.0.active_streams.set(self.0.active_streams.get() - 1);
        self.0.last_used.set(Instant::now());
    }
}
