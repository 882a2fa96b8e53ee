//! Clients and servers that misbehave as planned, and report what they saw.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use http::{Request, Response, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nova_testkit::Node;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;

use super::routes::{Io, REVOKED, Route, Version};

const CHUNK_INTERVAL: Duration = Duration::from_millis(20);
/// The chunk size for a peer that does not read. It soon fills every buffer on the way.
const FLOOD_CHUNK_LEN: usize = 256 * 1024;
/// The number of chunks in a body that ends, fails or stalls.
const CHUNKS: usize = 3;

type Body = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

/// One request, as planned and as observed.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) route: &'static Route,
    version: Version,
    pub(super) path: String,
    pub(super) upload: Course,
    pub(super) reply: Reply,
    /// Whether the request has `Content-Length`.
    has_length: bool,
    request: Transfer,
    response: Transfer,
    has_arrived: AtomicBool,
    /// Has a further reference for as long as the server reads or writes anything of the call.
    server_activity: Arc<()>,
    has_ended_at_client: AtomicBool,
    resumed: SetOnce<()>,
}

/// The course of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Course {
    Complete,
    Endless,
    Stall,
    Reset,
}

/// The course of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reply {
    AfterUpload,
    /// Complete at once, without waiting for the upload.
    Early,
    Never,
    Endless,
    Stall,
    Reset,
}

/// One direction of a call.
#[derive(Debug)]
struct Transfer {
    chunk_len: usize,
    /// Whether the receiver reads nothing until it is resumed.
    is_receiver_stalled: bool,
    received: AtomicU64,
    /// Whether the receiver saw a regular end.
    is_complete: AtomicBool,
    is_aborted: AtomicBool,
}

/// The server behind every route.
#[derive(Clone)]
pub(super) struct Server(Arc<[Arc<Call>]>);

impl Call {
    pub(super) fn random(route: &'static Route, version: Version, path: String, rng: &mut fastrand::Rng) -> Self {
        let uploads =
            [Course::Complete, Course::Complete, Course::Endless, Course::Endless, Course::Stall, Course::Reset];
        let replies =
            [Reply::AfterUpload, Reply::Early, Reply::Early, Reply::Never, Reply::Endless, Reply::Stall, Reply::Reset];
        let upload = rng.choice(uploads).unwrap();
        let reply = rng.choice(replies).unwrap();
        let has_length = rng.bool();

        // Such an exchange can complete while its body is unread, and the server would then stall the connection's next
        // call as well.
        let mut request = Transfer::random(rng);
        request.is_receiver_stalled &= (upload, reply) != (Course::Complete, Reply::Early);

        Self {
            route,
            version,
            path,
            upload,
            reply,
            has_length,
            request,
            response: Transfer::random(rng),
            has_arrived: AtomicBool::default(),
            server_activity: Arc::default(),
            has_ended_at_client: AtomicBool::default(),
            resumed: SetOnce::new(),
        }
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.path.starts_with(REVOKED)
    }

    /// Makes stalled receivers read.
    pub(super) fn resume(&self) {
        self.resumed.set(()).unwrap();
    }

    /// Returns whether the server has seen the request.
    pub(super) fn has_arrived(&self) -> bool {
        self.has_arrived.load(SeqCst)
    }

    pub(super) fn has_ended_at_server(&self) -> bool {
        // After a failed read, hyper's HTTP/1.1 server leaves it to the handler to give up.
        Arc::strong_count(&self.server_activity) == 1 || self.request.is_aborted.load(SeqCst)
    }

    pub(super) fn has_ended_at_client(&self) -> bool {
        self.has_ended_at_client.load(SeqCst)
    }

    /// Returns whether the client has received the server's whole response.
    pub(super) fn has_complete_response(&self) -> bool {
        self.response.is_complete.load(SeqCst) && self.response.has_all_chunks()
    }

    /// Returns whether the server has read the client's whole body.
    pub(super) fn has_complete_request(&self) -> bool {
        self.request.is_complete.load(SeqCst) && self.request.has_all_chunks()
    }

    /// Returns the body bytes that the server and the client have received from each other.
    pub(super) fn delivered(&self) -> (u64, u64) {
        (self.request.received.load(SeqCst), self.response.received.load(SeqCst))
    }

    /// Returns whether the server saw a regular end of a body that it did not receive in full.
    pub(super) fn is_truncation_hidden(&self) -> bool {
        let is_whole = self.upload == Course::Complete && self.request.has_all_chunks();
        self.request.is_complete.load(SeqCst) && !is_whole
    }

    fn build_request(&self) -> Request<Body> {
        let authority = format!("{}:{}", self.route.host, self.route.port);
        let is_absolute = self.version == Version::Http2 || self.route.is_forward_proxy(self.version);
        let origin = if is_absolute { format!("http://{authority}") } else { String::new() };

        let mut request = Request::post(format!("{origin}{}", self.path)).header(header::HOST, authority);
        if self.version == Version::Http1Trailers {
            request = request.header(header::TE, "trailers");
        }
        if self.has_length {
            let length = if self.upload == Course::Complete { CHUNKS * self.request.chunk_len } else { 1 << 40 };
            request = request.header(header::CONTENT_LENGTH, length);
        }

        request.body(StreamBody::new(self.request.chunks(self.upload, CHUNK_INTERVAL))).unwrap()
    }
}

impl Transfer {
    fn random(rng: &mut fastrand::Rng) -> Self {
        let is_receiver_stalled = rng.u8(..4) == 0;
        let chunk_len = if is_receiver_stalled { FLOOD_CHUNK_LEN } else { rng.choice([1, 1000]).unwrap() };
        Self {
            chunk_len,
            is_receiver_stalled,
            received: AtomicU64::default(),
            is_complete: AtomicBool::default(),
            is_aborted: AtomicBool::default(),
        }
    }

    fn has_all_chunks(&self) -> bool {
        self.received.load(SeqCst) == (CHUNKS * self.chunk_len) as u64
    }

    /// Returns the frames of a body that takes this `course`.
    fn chunks(&self, course: Course, interval: Duration) -> BoxStream<'static, io::Result<Frame<Bytes>>> {
        let chunk = Bytes::from(vec![b'x'; self.chunk_len]);

        // After the first chunks, an endless body only has to last, so it trickles once the buffers must be full.
        let lengths = (0..).map(|index| if index < 40 { usize::MAX } else { 1 });
        let chunks = stream::iter(lengths).then(move |max_len| {
            let frame = Frame::data(chunk.slice(..chunk.len().min(max_len)));
            async move {
                tokio::time::sleep(interval).await;
                Ok(frame)
            }
        });

        match course {
            Course::Endless => chunks.boxed(),
            Course::Complete => chunks.take(CHUNKS).boxed(),
            Course::Stall => chunks.take(CHUNKS).chain(stream::pending()).boxed(),
            Course::Reset => chunks.take(CHUNKS).chain(stream::iter([Err(io::Error::other("reset"))])).boxed(),
        }
    }

    async fn receive(&self, mut body: Incoming, resumed: &SetOnce<()>) {
        if self.is_receiver_stalled {
            resumed.wait().await;
        }

        // hyper's HTTP/1.1 server yields no end for a body with a length that outlasts its response.
        while !body.is_end_stream()
            && let Some(frame) = body.frame().await
        {
            let Ok(frame) = frame else { return self.is_aborted.store(true, SeqCst) };
            self.received.fetch_add(frame.data_ref().map_or(0, Bytes::len) as u64, SeqCst);
        }
        self.is_complete.store(true, SeqCst);
    }
}

/// Makes the call, and keeps its connection open until the runtime is dropped.
pub(super) async fn run_client(node: Arc<Node>, call: Arc<Call>) {
    let mut tasks = JoinSet::new();
    let io = TokioIo::new(call.route.connect(node, call.version).await.unwrap());

    let response = if call.version == Version::Http2 {
        let (mut sender, connection) = client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
        tasks.spawn(connection);
        sender.send_request(call.build_request()).await
    } else {
        let (mut sender, connection) = client::conn::http1::handshake(io).await.unwrap();
        tasks.spawn(connection);
        sender.send_request(call.build_request()).await
    };

    // The supervisor's own responses are not part of the transfer.
    if let Some(response) = response.ok().filter(|response| !response.headers().contains_key("x-nova-decision-id")) {
        call.response.receive(response.into_body(), &call.resumed).await;
    }

    call.has_ended_at_client.store(true, SeqCst);
    std::future::pending().await
}

impl Server {
    pub(super) fn new(calls: &[Arc<Call>]) -> Self {
        Self(calls.into())
    }

    /// Serves a connection of either HTTP version.
    pub(super) async fn serve(self, stream: Box<dyn Io>) {
        let mut stream = BufReader::new(stream);
        let is_http2 = stream.fill_buf().await.is_ok_and(|bytes| bytes.starts_with(b"PRI"));

        let io = TokioIo::new(stream);
        let service = service_fn(move |request| self.clone().respond(request));

        // Most connections are meant to fail.
        let _ = if is_http2 {
            let mut builder = server::conn::http2::Builder::new(TokioExecutor::new());
            builder.initial_connection_window_size(1 << 30).max_pending_accept_reset_streams(1000);
            builder.serve_connection(io, service).await
        } else {
            server::conn::http1::Builder::new().serve_connection(io, service).await
        };
    }

    async fn respond(self, request: Request<Incoming>) -> io::Result<Response<Body>> {
        let call = Arc::clone(self.0.iter().find(|call| call.path == request.uri().path()).unwrap());
        let activity = Arc::clone(&call.server_activity);
        call.has_arrived.store(true, SeqCst);

        // The upload is read whatever becomes of the response.
        let reading = tokio::spawn(read_upload(Arc::clone(&call), request.into_body(), Arc::clone(&activity)));

        let course = match call.reply {
            Reply::AfterUpload => reading.await.map(|()| Course::Complete)?,
            Reply::Early => Course::Complete,
            Reply::Never => std::future::pending().await,
            Reply::Endless => Course::Endless,
            Reply::Stall => Course::Stall,
            Reply::Reset => Course::Reset,
        };

        let interval = if call.reply == Reply::Early { Duration::ZERO } else { CHUNK_INTERVAL };
        let chunks = call.response.chunks(course, interval).inspect(move |_| drop(Arc::clone(&activity)));
        Ok(Response::new(StreamBody::new(chunks.boxed())))
    }
}

async fn read_upload(call: Arc<Call>, body: Incoming, _activity: Arc<()>) {
    call.request.receive(body, &call.resumed).await;
}
