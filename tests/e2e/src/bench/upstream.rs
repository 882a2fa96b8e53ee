//! The HTTP/1.1 keep-alive server behind every proxy.
//!
//! It listens on TCP, TLS, a Unix socket and a hybrid vsock socket. On the last it also acts as muxer and relay, so
//! that a single supervisor hop can be compared with a single hop of another proxy.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use nova_proto::hello::{HEADER_LEN, HelloStatus, parse_header};
use nova_proto::link::MAX_HYBRID_LINE_LEN;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio_rustls::TlsAcceptor;

/// Size of the `/large` response body, in bytes.
pub(super) const LARGE_BODY_LEN: usize = 1024 * 1024;
/// Size of the `/huge` response body, in multiples of the `/large` body.
pub(super) const HUGE_BODY_CHUNKS: usize = 512;
/// The bearer token that `/v1/locked` requires.
pub(super) const BEARER_TOKEN: &str = "bench-key-0123456789abcdef";
/// Maximum size of a request head, in bytes.
const MAX_HEAD_LEN: usize = 8192;
const BODY: &[u8; 44] = b"{\"order\": 42, \"state\": \"paid\", \"items\": 30}\n";

/// The upstream's listeners.
pub(super) struct Upstream {
    tcp: std::net::TcpListener,
    tls: Option<(std::net::TcpListener, TlsAcceptor)>,
    unix: Option<std::os::unix::net::UnixListener>,
    hybrid: Option<std::os::unix::net::UnixListener>,
}

/// Precomputed responses.
struct Responses {
    small: Vec<u8>,
    large: Vec<u8>,
    huge_head: Vec<u8>,
    unauthorized: Vec<u8>,
}

impl Upstream {
    /// Binds a loopback TCP listener.
    pub(super) fn bind() -> anyhow::Result<Self> {
        Ok(Self { tcp: listener()?, tls: None, unix: None, hybrid: None })
    }

    pub(super) fn addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.tcp.local_addr()?)
    }

    pub(super) fn listen_unix(&mut self, path: &Path) -> anyhow::Result<()> {
        self.unix = Some(unix_listener(path)?);
        Ok(())
    }

    /// Also listens on a guest's hybrid vsock socket.
    pub(super) fn listen_hybrid(&mut self, path: &Path) -> anyhow::Result<()> {
        self.hybrid = Some(unix_listener(path)?);
        Ok(())
    }

    /// Adds a TLS 1.3 listener that uses the PEM chain and key in `identity`, and returns its address.
    pub(super) fn listen_tls(&mut self, identity: &str) -> anyhow::Result<SocketAddr> {
        let chain = CertificateDer::pem_slice_iter(identity.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(identity.as_bytes())?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let tcp = listener()?;
        let addr = tcp.local_addr()?;
        self.tls = Some((tcp, TlsAcceptor::from(Arc::new(config))));
        Ok(addr)
    }

    /// Serves on a background thread until the process exits.
    pub(super) fn serve(self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("upstream".into()).spawn(move || {
            if let Err(error) = runtime.block_on(accept(self)) {
                eprintln!("upstream: {error:#}");
            }
        })?;
        Ok(())
    }
}

fn listener() -> anyhow::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn unix_listener(path: &Path) -> anyhow::Result<std::os::unix::net::UnixListener> {
    let listener = std::os::unix::net::UnixListener::bind(path).with_context(|| path.display().to_string())?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Runs all accept loops. Connection errors are ignored here because the clients count them.
async fn accept(upstream: Upstream) -> anyhow::Result<()> {
    let responses: &'static Responses = Box::leak(Box::new(Responses::new()));
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(accept_tcp(upstream.tcp, None, responses));
    if let Some((tcp, acceptor)) = upstream.tls {
        tasks.spawn(accept_tcp(tcp, Some(acceptor), responses));
    }
    if let Some(unix) = upstream.unix {
        tasks.spawn(accept_unix(unix, false, responses));
    }
    if let Some(hybrid) = upstream.hybrid {
        tasks.spawn(accept_unix(hybrid, true, responses));
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(())
}

async fn accept_tcp(
    tcp: std::net::TcpListener,
    tls: Option<TlsAcceptor>,
    responses: &'static Responses,
) -> anyhow::Result<()> {
    let tcp = TcpListener::from_std(tcp)?;
    loop {
        let (stream, _) = tcp.accept().await?;
        stream.set_nodelay(true)?;
        let tls = tls.clone();
        tokio::spawn(async move {
            match tls {
                Some(tls) => serve(tls.accept(stream).await?, responses).await,
                None => serve(stream, responses).await,
            }
        });
    }
}

async fn accept_unix(
    unix: std::os::unix::net::UnixListener,
    is_hybrid: bool,
    responses: &'static Responses,
) -> anyhow::Result<()> {
    let unix = UnixListener::from_std(unix)?;
    loop {
        let (mut stream, _) = unix.accept().await?;
        tokio::spawn(async move {
            if is_hybrid {
                accept_link_handshake(&mut stream).await?;
            }
            serve(stream, responses).await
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
    ensure!(!head.with_target(&target)?.framed, "unexpected framing on a link that preserves half-close");
    stream.write_u8(HelloStatus::Ok as u8).await?;
    Ok(())
}

async fn serve<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, responses: &Responses) -> anyhow::Result<()> {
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
        // Clients never pipeline, and no other request has a body.
        if buffer[..filled].ends_with(b"\r\n\r\n") {
            respond(&mut stream, &buffer[..filled], responses).await.context("failed to write response")?;
            filled = 0;
        } else if filled == buffer.len() {
            bail!("request head is too large");
        }
    }
}

async fn respond<S: AsyncWrite + Unpin>(stream: &mut S, head: &[u8], responses: &Responses) -> anyhow::Result<()> {
    match head {
        _ if head.starts_with(b"GET /large ") => stream.write_all(&responses.large).await?,
        _ if head.starts_with(b"GET /huge ") => {
            stream.write_all(&responses.huge_head).await?;
            for _ in 0..HUGE_BODY_CHUNKS {
                stream.write_all(&responses.large[responses.large.len() - LARGE_BODY_LEN..]).await?;
            }
        }
        _ if head.starts_with(b"GET /v1/locked ") && !has_bearer_token(head) => {
            stream.write_all(&responses.unauthorized).await?
        }
        _ => stream.write_all(&responses.small).await?,
    }
    Ok(stream.flush().await?)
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

impl Responses {
    fn new() -> Self {
        Self {
            small: ok_response(BODY),
            large: ok_response(&vec![b'x'; LARGE_BODY_LEN]),
            huge_head: response_head("200 OK", HUGE_BODY_CHUNKS * LARGE_BODY_LEN),
            unauthorized: response_head("401 Unauthorized", 0),
        }
    }
}

fn ok_response(body: &[u8]) -> Vec<u8> {
    [&response_head("200 OK", body.len()), body].concat()
}

fn response_head(status: &str, length: usize) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n").into_bytes()
}
