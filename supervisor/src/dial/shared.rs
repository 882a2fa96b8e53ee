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

use super::ask::{Hear, Unanswered, ask};
use crate::conn::body::{AnswerBody, RequestBody};
use crate::endpoint::quota::Lease;
use crate::limits::memory;
use crate::net::stream::{Prefixed, Stream};
use crate::protocol::framing::{CountedIo, OpenedStreams, Peer};
use crate::reason::Reason;
use crate::tls::{Callee, until_distrusted};

/// Most exchanges on one connection at a time, unless the app allows fewer.
const STREAMS: usize = 100;
/// Bytes that an app may send of an answer before its caller has taken any of it.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The same for all exchanges of a connection together: one whose caller takes nothing holds up none of the others.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * STREAMS as u32;
/// How long an app that allows no exchange may take to allow the one that waits.
pub(super) const SHUT_TIME: Duration = Duration::from_secs(5);
/// Bytes per exchange that wait in memory for an app that takes nothing.
const SEND_BUFFER: usize = 64 * 1024;
/// Longest head that the library reads. It takes a longer one for a fault in the HTTP/2 of the other side, so this is far above the limit
/// of every endpoint, which `gate::check_answer` keeps.
const HEAD_SIZE: u32 = 256 * 1024;

/// A connection, and how many exchanges are on it.
#[derive(Clone)]
pub(super) struct Shared {
    sender: SendRequest<Bytes>,
    use_: Rc<Use>,
    most: Most,
}

/// Exchanges that an app allows on one connection, as far as it has said; the same for all connections to it.
#[derive(Clone)]
pub(super) struct Most(Rc<Cell<usize>>);

impl Default for Most {
    fn default() -> Self {
        Self(Rc::new(Cell::new(STREAMS)))
    }
}

type Running = Connection<CountedIo<Prefixed>, Bytes>;

struct Use {
    /// Knows the app's settings; `None` when the connection has ended.
    connection: RefCell<Option<Running>>,
    streams: OpenedStreams,
    open: Cell<usize>,
    /// The app has answered, so its settings are known.
    answered: Cell<bool>,
    last: Cell<Instant>,
    since: Instant,
    until: Instant,
    addr: Option<SocketAddr>,
    scheme: Scheme,
    callee: Option<Arc<Callee>>,
}

/// One exchange's place on a connection; given back when dropped.
pub(super) struct Place(Rc<Use>);

impl Shared {
    /// Starts HTTP/2 on a fresh connection, whose other side is known to speak it. No exchange starts after `until`.
    pub(super) async fn start(stream: Stream, most: Most, lease: Lease, until: Instant) -> Result<Self, Reason> {
        let addr = stream.peer_addr();
        let scheme = if matches!(stream, Stream::TlsClient(..)) { Scheme::HTTPS } else { Scheme::HTTP };
        let callee = stream.callee().cloned();
        let stream = CountedIo::new(Prefixed::from(stream), Peer::Server).keeping(lease);
        let streams = stream.opened_streams();
        let starting = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(STREAMS)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buffer_size(SEND_BUFFER)
            // Small messages for one slow client must not close the connection. The memory limit bounds them.
            .data_frame_budget(usize::MAX)
            .max_header_list_size(HEAD_SIZE)
            .handshake(stream);
        let (sender, connection) = starting.await.map_err(|_| Reason::UpstreamClosed)?;
        let use_ = Rc::new(Use {
            connection: RefCell::new(Some(connection)),
            streams,
            open: Cell::new(0),
            answered: Cell::new(false),
            last: Cell::new(Instant::now()),
            since: Instant::now(),
            until,
            addr,
            scheme,
            callee,
        });
        let running = Rc::clone(&use_);
        // Ends when every sender is dropped, the app closes, or nobody vouches for it any more; its error is that of the exchanges in
        // progress.
        tokio::task::spawn_local(memory::charged_apart(async move {
            let ended = poll_fn(|cx| {
                let mut connection = running.connection.borrow_mut();
                let ended = connection.as_mut().is_none_or(|connection| Pin::new(connection).poll(cx).is_ready());
                if ended { Poll::Ready(()) } else { Poll::Pending }
            });
            tokio::select! {
                biased;
                () = ended => {}
                () = until_distrusted(running.callee.as_deref()) => {}
            }
            drop(running.connection.take());
        }));
        Ok(Self { sender, use_, most })
    }

    /// Sends a request and waits for its answer, as [`ask`].
    pub(super) async fn ask(
        &self,
        request: Request<RequestBody>,
        hear: &impl Hear,
    ) -> Result<Response<AnswerBody>, Unanswered> {
        ask(self.sender.clone(), self.streams(), request, hear).await
    }

    /// Takes a place on the connection, if it has one.
    pub(super) fn place(&self) -> Option<Place> {
        (self.is_open() && self.use_.open.get() < self.allowed()).then(|| {
            self.use_.open.set(self.use_.open.get() + 1);
            Place(Rc::clone(&self.use_))
        })
    }

    /// Most exchanges on the connection at a time. Until the app has answered on it, that is what other connections to
    /// the app have shown; but 0 on a connection that takes none.
    fn allowed(&self) -> usize {
        let Some(allowed) = self.use_.settings() else { return 0 };
        if allowed > 0 && self.use_.answered.get() {
            self.most.0.set(allowed);
        }
        if allowed == 0 { 0 } else { self.most.0.get() }
    }

    /// The app has answered: its settings are known, also for connections that are opened when this one is not asked any more.
    pub(super) fn answered(&self) {
        self.use_.answered.set(true);
        self.allowed();
    }

    /// The last stream on the connection: an exchange that starts now gets a later one.
    pub(super) fn last_stream(&self) -> u32 {
        self.use_.streams.last()
    }

    /// The streams that were opened on the connection.
    pub(super) fn streams(&self) -> OpenedStreams {
        self.use_.streams.clone()
    }

    /// To be awaited after [`SHUT_TIME`]. Resolves when the app allows no exchange and no stream was opened after
    /// `last`: then a request that waits to be sent would wait for good. A stream opened after `last` may be that
    /// request's, which then has the deadline of an answer.
    pub(super) async fn until_useless(&self, last: u32) {
        while self.last_stream() == last {
            if self.use_.settings() == Some(0) {
                return;
            }
            tokio::time::sleep(SHUT_TIME).await;
        }
        std::future::pending().await
    }

    /// When the connection was opened.
    pub(super) fn since(&self) -> Instant {
        self.use_.since
    }

    pub(super) fn addr(&self) -> Option<SocketAddr> {
        self.use_.addr
    }

    pub(super) fn until(&self) -> Instant {
        self.use_.until
    }

    pub(super) fn callee(&self) -> Option<&Callee> {
        self.use_.callee.as_deref()
    }

    pub(super) fn scheme(&self) -> &Scheme {
        &self.use_.scheme
    }

    pub(super) fn is_open(&self) -> bool {
        // An ended connection says so at once: this new handle has no stream that waits to be opened.
        let ended = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        !matches!(ended, Poll::Ready(Err(_)))
    }

    /// Whether the connection is open, and busy or used within `idle`.
    pub(super) fn is_worth_keeping(&self, idle: Duration) -> bool {
        self.is_open() && (self.use_.open.get() > 0 || self.use_.last.get().elapsed() < idle)
    }
}

impl Use {
    /// Exchanges that the app allows now, as far as it has said; `None` when the connection has ended.
    fn settings(&self) -> Option<usize> {
        let connection = self.connection.try_borrow().ok()?;
        connection.as_ref().map(|connection| connection.max_concurrent_send_streams().min(STREAMS))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.open.set(self.0.open.get() - 1);
        self.0.last.set(Instant::now());
    }
}
