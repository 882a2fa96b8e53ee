//! The HTTP/1.1 and gRPC server behind every proxy.
//!
//! It listens on TCP, TLS, a Unix socket and a hybrid vsock socket. On the last it also acts as muxer and relay, so
//! that a single supervisor hop can be compared with a single hop of another proxy.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nova_programs::link::Duplex;
use nova_proto::frame::Framing;
use nova_proto::hello::{HEADER_LEN, HelloStatus, parse_header};
use nova_proto::link::MAX_HYBRID_LINE_LEN;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, UnixListener, UnixStream};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::grpc;
use super::target::crypto_provider;

/// Size of the `/large` response body, in bytes.
pub(super) const LARGE_BODY_LEN: usize = 1024 * 1024;
/// Size of the `/huge` response body, in multiples of the `/large` body.
pub(super) const HUGE_BODY_CHUNKS: usize = 512;
/// The bearer token that the paths from `/v1/locked` require.
pub(super) const BEARER_TOKEN: &str = "bench-key-0123456789abcdefghijklmnopqrstuvw";
/// Maximum size of a request head, in bytes.
const MAX_HEAD_LEN: usize = 12 * 1024;
/// Room for a whole burst of connections, so that no SYN is dropped.
const BACKLOG: u32 = 4096;
const BODY: &[u8; 44] = b"{\"order\": 42, \"state\": \"paid\", \"items\": 30}\n";
/// A part of a language model's streamed response, with the escapes that such text usually has.
const EVENT: &str = concat!(
    "event: content_block_delta\n",
    r#"data: {"type":"content_block_delta","index":0,"delta":{"type":"text_delta","text":" the \"next\" @words\n"}}"#,
    "\n\n"
);
const EVENT_INTERVAL: Duration = Duration::from_millis(5);

/// Number of completed link handshakes, which includes the supervisor's health checks.
pub(super) static LINK_HANDSHAKES: AtomicU32 = AtomicU32::new(0);
/// Number of connections served on all listeners, which also includes health checks.
pub(super) static CONNECTIONS: AtomicU32 = AtomicU32::new(0);

/// The upstream's accept loops. Connection errors are ignored because the clients count them.
pub(super) struct Upstream {
    runtime: Runtime,
    accept_loops: JoinSet<anyhow::Result<()>>,
}

static RESPONSES: LazyLock<Responses> = LazyLock::new(|| Responses {
    small: ok_response(BODY),
    large: ok_response(&vec![b'x'; LARGE_BODY_LEN]),
    huge_head: response_head("200 OK", HUGE_BODY_CHUNKS * LARGE_BODY_LEN),
    unauthorized: response_head("401 Unauthorized", 0),
});

/// Part of a response body that takes the most work per byte.
static TINY_CHUNKS: LazyLock<Vec<u8>> = LazyLock::new(|| b"1;a\r\nx\r\n".repeat(8192));

/// Precomputed responses.
struct Responses {
    small: Vec<u8>,
    large: Vec<u8>,
    huge_head: Vec<u8>,
    unauthorized: Vec<u8>,
}

impl Upstream {
    pub(super) fn new() -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { runtime, accept_loops: JoinSet::new() })
    }

    /// Adds a loopback listener and returns its address.
    pub(super) fn listen_tcp(&mut self, tls: Option<TlsAcceptor>) -> anyhow::Result<SocketAddr> {
        self.listen_on(SocketAddr::from(([127, 0, 0, 1], 0)), tls)
    }

    /// Adds a TCP listener and returns its address.
    pub(super) fn listen_on(&mut self, addr: SocketAddr, tls: Option<TlsAcceptor>) -> anyhow::Result<SocketAddr> {
        let _context = self.runtime.enter();
        let socket = TcpSocket::new_v4()?;
        socket.bind(addr)?;

        let listener = socket.listen(BACKLOG)?;
        let addr = listener.local_addr()?;
        self.accept_loops.spawn(accept_tcp(listener, tls));
        Ok(addr)
    }

    /// Adds a Unix socket, which is a guest's hybrid vsock socket if `is_hybrid` is set.
    pub(super) fn listen_unix(&mut self, path: &Path, is_hybrid: bool) -> anyhow::Result<()> {
        let _context = self.runtime.enter();
        let listener = UnixListener::bind(path).with_context(|| path.display().to_string())?;
        self.accept_loops.spawn(accept_unix(listener, is_hybrid));
        Ok(())
    }

    /// Adds a TLS 1.3 listener that uses the PEM chain and key in `identity`, and returns its address.
    pub(super) fn listen_tls(&mut self, identity: &str) -> anyhow::Result<SocketAddr> {
        let chain = CertificateDer::pem_slice_iter(identity.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(identity.as_bytes())?;
        let mut config = rustls::ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;

        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        self.listen_tcp(Some(TlsAcceptor::from(Arc::new(config))))
    }

    /// Serves on a background thread until the process exits.
    pub(super) fn serve(self) -> anyhow::Result<()> {
        std::thread::Builder::new().name("upstream".into()).spawn(move || {
            if let Err(error) = self.run() {
                eprintln!("upstream: {error:#}");
            }
        })?;
        Ok(())
    }

    /// Serves on this thread until an accept loop fails.
    pub(super) fn run(mut self) -> anyhow::Result<()> {
        self.runtime.block_on(self.accept_loops.join_next()).context("the upstream has no listener")??
    }
}

async fn accept_tcp(tcp: TcpListener, tls: Option<TlsAcceptor>) -> anyhow::Result<()> {
    loop {
        let (stream, _) = tcp.accept().await?;
        stream.set_nodelay(true)?;

        let tls = tls.clone();
        tokio::spawn(async move {
            match tls {
                Some(tls) => serve(tls.accept(stream).await?).await,
                None => serve(stream).await,
            }
        });
    }
}

async fn accept_unix(unix: UnixListener, is_hybrid: bool) -> anyhow::Result<()> {
    loop {
        let (mut stream, _) = unix.accept().await?;
        tokio::spawn(async move {
            if is_hybrid {
                accept_link_handshake(&mut stream).await?;
            }
            serve(stream).await
        });
    }
}

/// Performs the muxer's and the relay's side of the link handshake.
async fn accept_link_handshake(stream: &mut UnixStream) -> anyhow::Result<()> {
    let mut line = Vec::with_capacity(MAX_HYBRID_LINE_LEN);
    while line.last() != Some(&b'\n') {
        line.push(stream.read_u8().await?);
        ensure!(line.len() <= MAX_HYBRID_LINE_LEN, "CONNECT line is too long");
    }

    ensure!(line.starts_with(b"CONNECT "), "not a CONNECT line");
    stream.write_all(b"OK 1024\n").await?;
    let mut head = [0; HEADER_LEN];
    stream.read_exact(&mut head).await?;
    let head = parse_header(&head)?;
    let mut target = vec![0; head.target_len];
    stream.read_exact(&mut target).await?;
    ensure!(
        head.with_target(&target)?.framing == Framing::Raw,
        "unexpected framing on a link that preserves half-close"
    );

    stream.write_u8(HelloStatus::Ok as u8).await?;
    LINK_HANDSHAKES.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

async fn serve(mut stream: impl Duplex + 'static) -> anyhow::Result<()> {
    CONNECTIONS.fetch_add(1, Ordering::Relaxed);

    let mut buffer = vec![0; MAX_HEAD_LEN];
    let mut filled = 0;
    loop {
        let read = stream.read(&mut buffer[filled..]).await?;
        if read == 0 {
            return Ok(());
        }

        filled += read;
        if buffer.starts_with(b"POST /sink ") {
            return discard_body(stream).await;
        }

        if buffer.starts_with(b"PRI ") {
            buffer.truncate(filled);
            let (reader, writer) = tokio::io::split(stream);
            return Box::pin(grpc::serve(tokio::io::join(std::io::Cursor::new(buffer).chain(reader), writer))).await;
        }

        // Clients never pipeline, and no other request has a body.
        if buffer[..filled].ends_with(b"\r\n\r\n") {
            respond(&mut stream, &buffer[..filled]).await.context("failed to write response")?;
            filled = 0;
        } else if filled == buffer.len() {
            bail!("request head is too large");
        }
    }
}

async fn respond<S: AsyncWrite + Unpin>(stream: &mut S, head: &[u8]) -> anyhow::Result<()> {
    match head {
        _ if head.starts_with(b"GET /large ") => stream.write_all(&RESPONSES.large).await?,
        _ if head.starts_with(b"GET /huge ") => {
            stream.write_all(&RESPONSES.huge_head).await?;
            for _ in 0..HUGE_BODY_CHUNKS {
                stream.write_all(&RESPONSES.large[RESPONSES.large.len() - LARGE_BODY_LEN..]).await?;
            }
        }
        _ if head.starts_with(b"GET /endless/tiny ") => write_endless_body(stream, &TINY_CHUNKS).await?,
        _ if head.starts_with(b"GET /endless/large ") => {
            let chunk = format!("{LARGE_BODY_LEN:x}\r\n{}\r\n", "x".repeat(LARGE_BODY_LEN));
            write_endless_body(stream, chunk.as_bytes()).await?;
        }
        _ if head.starts_with(b"GET /v1/locked") && !has_bearer_token(head) => {
            stream.write_all(&RESPONSES.unauthorized).await?
        }
        _ if head.starts_with(b"GET /v1/events ") || head.starts_with(b"GET /v1/locked/events ") => {
            write_events(stream).await?;
        }
        _ => stream.write_all(&RESPONSES.small).await?,
    }
    Ok(stream.flush().await?)
}

/// Responds with `chunks`, repeated until the connection fails.
async fn write_endless_body<S: AsyncWrite + Unpin>(stream: &mut S, chunks: &[u8]) -> anyhow::Result<()> {
    stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await?;
    loop {
        stream.write_all(chunks).await?;
        // This thread also serves the calls whose latency is measured.
        tokio::task::yield_now().await;
    }
}

/// Responds with an event every [`EVENT_INTERVAL`], until the connection fails.
async fn write_events<S: AsyncWrite + Unpin>(stream: &mut S) -> anyhow::Result<()> {
    stream
        .write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
        .await?;

    let chunk = format!("{:x}\r\n{EVENT}\r\n", EVENT.len());
    loop {
        stream.write_all(chunk.as_bytes()).await?;
        stream.flush().await?;
        tokio::time::sleep(EVENT_INTERVAL).await;
    }
}

fn has_bearer_token(head: &[u8]) -> bool {
    let needle = format!("Bearer {BEARER_TOKEN}\r\n");
    head.windows(needle.len()).any(|window| window == needle.as_bytes())
}

/// Discards an endless request body.
async fn discard_body<S: AsyncRead + Unpin>(mut stream: S) -> anyhow::Result<()> {
    let mut buffer = vec![0; 256 * 1024];
    while stream.read(&mut buffer).await? > 0 {}
    Ok(())
}

fn ok_response(body: &[u8]) -> Vec<u8> {
    [&response_head("200 OK", body.len()), body].concat()
}

fn response_head(status: &str, length: usize) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n").into_bytes()
}
