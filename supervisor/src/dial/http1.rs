//! An HTTP/1.1 client connection that serves both forwarding paths.
//!
//! A connection starts on the direct path. It moves to hyper and back between exchanges, whenever a request of the
//! other path takes it from the pool.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::task::AtomicWaker;
use http::{HeaderValue, Method, Response, StatusCode, Uri, Version, header};
use hyper::client::conn::http1::{self, Parts, SendRequest};
use hyper_util::rt::TokioIo;
use nova_framing::direct::{Connection, Fields, RequestHead};
use nova_framing::io::ValidatedIo;
use nova_framing::{MessageLimits, ValidatorHandle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::Instrument;

use crate::cause::log_cause;
use crate::conn::body::{RequestBody, Upload};
use crate::conn::direct::{DirectConnection, Http1Io};
use crate::conn::upgraded_stream;
use crate::endpoint::quota::{Lease, SharedLease};
use crate::limits::memory;
use crate::net::liveness::SendBacklog;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::headers::has_connection_option;
use crate::protocol::preamble::PROBE;
use crate::tls::{Callee, until_distrusted};

/// How long a pooled connection may take to finish its previous exchange before it is considered blocked on its peer.
const READY_TIMEOUT: Duration = Duration::from_millis(100);

type HyperIo = TokioIo<Http1Io>;

/// An HTTP/1.1 connection to an upstream or an app.
pub(super) struct Http1Connection {
    driver: Driver,
    pub(super) validator: ValidatorHandle,
    pub(super) lease: SharedLease,
    pub(super) callee: Option<Arc<Callee>>,
    /// When the latest request to a supervisor began.
    pub(super) used_at: Instant,
    /// Whether the current exchange is the last.
    pub(super) is_retired: bool,
    limits: MessageLimits,
    addr: Option<SocketAddr>,
}

#[derive(Default)]
enum Driver {
    Direct(Rc<DirectConnection>),
    Hyper(HyperDriver),
    #[default]
    Closed,
}

struct HyperDriver {
    sender: SendRequest<RequestBody>,
    /// Makes the task return its stream. If it is dropped, the task closes the stream.
    stop: oneshot::Sender<()>,
    task: JoinHandle<Option<Parts<HyperIo>>>,
    progress: Rc<TaskProgress>,
}

/// Lets an upload follow the task that drives hyper, which does not report when it has written a request.
#[derive(Default)]
struct TaskProgress {
    /// Woken whenever the task has run.
    waker: AtomicWaker,
    has_ended: Cell<bool>,
}

/// A request that hyper's task is still writing.
struct HyperUpload {
    validator: ValidatorHandle,
    progress: Rc<TaskProgress>,
    is_persistent: bool,
}

impl Http1Connection {
    /// Starts HTTP/1.1 on a new stream. Responses are subject to `limits`.
    pub(super) fn new(stream: Stream, limits: MessageLimits, lease: Lease) -> Box<Self> {
        let callee = stream.callee().cloned();
        let addr = stream.address().map(|address| address.addr());
        let stream = PrefixedStream::monitored(stream, SendBacklog::default(), lease.write_timeout());
        let io = Box::new(ValidatedIo::client(stream, limits));
        let lease = SharedLease::new(lease);
        let validator = io.handle();

        let mut connection = Box::new(Self {
            driver: Driver::Closed,
            validator,
            lease,
            callee,
            used_at: Instant::now(),
            is_retired: false,
            limits,
            addr,
        });
        connection.start_direct(io);
        connection
    }

    /// Returns whether another exchange can start, now or once hyper has finished the previous one, as far as the
    /// previous one has shown.
    pub(super) fn is_usable(&self) -> bool {
        let is_open = match &self.driver {
            Driver::Direct(connection) => connection.get().is_ok_and(|connection| connection.is_reusable()),
            Driver::Hyper(hyper) => !hyper.sender.is_closed(),
            Driver::Closed => false,
        };
        is_open && !self.is_retired && self.validator.is_reusable()
    }

    /// Returns whether the server is a supervisor that parses the requests.
    pub(super) fn is_supervisor(&self) -> bool {
        self.callee.as_ref().is_some_and(|callee| callee.filters_headers)
    }

    /// Returns whether the upstream has closed an idle connection or sent data on it, which no task watches for on the
    /// direct path. This makes no system call unless the socket has become readable.
    pub(super) fn has_idle_event(&self) -> bool {
        let Driver::Direct(connection) = &self.driver else { return false };
        let closed = poll_fn(|cx| connection.with(|connection| connection.poll_closed(cx)).unwrap_or(Poll::Ready(())));

        // Tokio reports no readiness to a task that has used up its budget.
        tokio::task::unconstrained(closed).now_or_never().is_some()
    }

    /// Waits for hyper to finish the previous exchange, and returns whether it has.
    pub(super) async fn ready(&mut self) -> bool {
        let Driver::Hyper(HyperDriver { sender, .. }) = &mut self.driver else { return true };
        sender.is_ready() || matches!(tokio::time::timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(())))
    }

    /// Returns the connection for a direct exchange, or `None` if it has closed.
    pub(super) async fn direct(&mut self) -> Option<Rc<DirectConnection>> {
        if matches!(self.driver, Driver::Hyper(_)) {
            Box::pin(self.leave_hyper()).await?;
        }

        let Driver::Direct(connection) = &self.driver else { return None };
        Some(Rc::clone(connection))
    }

    /// Sends a [`PROBE`] to the callee's supervisor, and returns whether that has answered and keeps the connection.
    pub(super) async fn probe(&mut self) -> bool {
        let Some(connection) = self.direct().await else { return false };
        let status = send_probe(&connection).await.inspect_err(|error| log_cause!(error, "HTTP/1 probe failed"));
        matches!(status, Ok(StatusCode::OK)) && self.is_usable()
    }

    /// Returns the sender for an exchange through hyper, or `None` if the connection has closed.
    pub(super) async fn hyper(&mut self) -> Option<&mut SendRequest<RequestBody>> {
        if let Driver::Direct(connection) = &self.driver {
            let io = connection.take_io()?;
            self.driver = Driver::Hyper(Box::pin(self.start_hyper(io)).await?);
        }

        let is_ready = self.ready().await;
        match &mut self.driver {
            Driver::Hyper(hyper) if is_ready => Some(&mut hyper.sender),
            _ => None,
        }
    }

    /// Returns the request that hyper has yet to finish writing, if any, although `response` has arrived.
    pub(super) fn unsent_upload<B>(&self, response: &Response<B>) -> Option<Box<dyn Upload>> {
        let Driver::Hyper(hyper) = &self.driver else { return None };
        if self.validator.is_request_sent() {
            return None;
        }

        let is_persistent = match response.version() {
            Version::HTTP_10 => has_connection_option(response.headers(), "keep-alive"),
            _ => !has_connection_option(response.headers(), "close"),
        };
        let progress = Rc::clone(&hyper.progress);
        Some(Box::new(HyperUpload { validator: self.validator.clone(), progress, is_persistent }))
    }

    /// Returns the stream after a 101 response.
    pub(super) async fn take_upgraded(&mut self) -> Option<PrefixedStream> {
        let Driver::Hyper(hyper) = &mut self.driver else { return None };
        let parts = (&mut hyper.task).await.ok().flatten();
        self.driver = Driver::Closed;

        parts.map(|parts| upgraded_stream(*parts.io.into_inner(), parts.read_buf))
    }

    fn start_direct(&mut self, mut io: Http1Io) {
        io.start_index();
        let Ok(connection) = Connection::new(io) else { return };
        let connection = DirectConnection::to_upstream(connection, self.lease.clone());

        if let Some(callee) = self.callee.clone() {
            let task = abort_when_distrusted(Rc::downgrade(&connection), callee);
            connection.own_task(tokio::task::spawn_local(task));
        }
        self.driver = Driver::Direct(connection);
    }

    async fn start_hyper(&self, io: Http1Io) -> Option<HyperDriver> {
        // Header names from HTTP/1 keep their case. Our own and those from HTTP/2 get Title-Case, which some servers
        // require.
        let mut builder = http1::Builder::new();
        builder.preserve_header_case(true).title_case_headers(true);

        // hyper must accept whatever the validator does.
        let buffer_bytes = self.limits.buffer_bytes();
        builder.max_buf_size(buffer_bytes).max_header_size(buffer_bytes).max_headers(self.limits.max_fields(false));

        let handshake = builder.handshake(TokioIo::new(io)).await;
        let (sender, connection) =
            handshake.inspect_err(|error| log_cause!(error, "upstream HTTP/1 handshake failed")).ok()?;

        let (stop, stopped) = oneshot::channel();
        let span = tracing::debug_span!("upstream", addr = self.addr.map(tracing::field::display));
        let progress = Rc::<TaskProgress>::default();

        let task = run_hyper(connection, stopped, Rc::clone(&progress), self.callee.clone(), self.lease.clone());
        let task = tokio::task::spawn_local(memory::with_new_account(task.instrument(span)));
        Some(HyperDriver { sender, stop, task, progress })
    }

    async fn leave_hyper(&mut self) -> Option<()> {
        if !self.ready().await {
            return None;
        }

        let Driver::Hyper(HyperDriver { sender, stop, task, .. }) = std::mem::take(&mut self.driver) else {
            return None;
        };
        stop.send(()).ok()?;
        let parts = task.await.ok()??;

        // Dropping the sender any earlier would make hyper close the connection.
        drop(sender);

        let mut io = parts.io.into_inner();
        io.unread(&parts.read_buf);
        self.start_direct(io);
        (self.is_usable() && !self.has_idle_event()).then_some(())
    }
}

impl Upload for HyperUpload {
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let is_sent = self.validator.is_request_sent();
        if is_sent || self.progress.has_ended.get() {
            return Poll::Ready(is_sent);
        }

        self.progress.waker.register(cx.waker());
        Poll::Pending
    }

    fn poll_abandoned(&mut self, _: &mut Context<'_>) -> Poll<()> {
        if self.validator.has_peer_stopped_reading() { Poll::Ready(()) } else { Poll::Pending }
    }

    fn is_persistent(&self) -> bool {
        self.is_persistent
    }
}

async fn send_probe(connection: &DirectConnection) -> io::Result<StatusCode> {
    let mut fields = Fields::default();
    fields.insert(&header::HOST, &HeaderValue::from_static("nova"));
    fields.insert(&PROBE, &HeaderValue::from_static("1"));

    let mut head = RequestHead { method: Method::OPTIONS, uri: Uri::from_static("*"), fields };
    connection.with(|connection| connection.queue_request(&mut head, false))?;
    poll_fn(|cx| connection.poll_flush(cx)).await?;

    let response = poll_fn(|cx| connection.with(|connection| connection.poll_response(cx))?).await?;
    Ok(response.status)
}

/// Drives hyper until its [`HyperDriver`] is dropped, the upstream closes, or its certificate is no longer trusted. Returns the
/// stream after an upgrade, or once `stopped` asks for it.
async fn run_hyper(
    mut connection: http1::Connection<HyperIo, RequestBody>,
    stopped: oneshot::Receiver<()>,
    progress: Rc<TaskProgress>,
    callee: Option<Arc<Callee>>,
    _lease: SharedLease,
) -> Option<Parts<HyperIo>> {
    let driving = poll_fn(|cx| {
        // Tasks of this thread do not run in parallel, so the upload sees the result of this poll.
        progress.waker.wake();
        Pin::new(&mut connection).poll(cx)
    });

    let parts = tokio::select! {
        biased;
        result = driving => {
            // hyper returns only the errors that it could not pass to an exchange.
            let result = result.inspect_err(|error| log_cause!(error, "upstream connection failed"));
            result.ok().map(|()| connection.into_parts()).filter(|parts| parts.io.inner().is_upgraded())
        }
        () = until_distrusted(callee.as_deref()) => None,
        // On its own, hyper would keep writing a request whose exchange has ended.
        stop = stopped => stop.ok().map(|()| connection.into_parts()),
    };

    progress.has_ended.set(true);
    parts
}

async fn abort_when_distrusted(connection: Weak<DirectConnection>, callee: Arc<Callee>) {
    until_distrusted(Some(&callee)).await;
    if let Some(connection) = connection.upgrade() {
        connection.abort();
    }
}
