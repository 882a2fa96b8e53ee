//! A raw mTLS client that presents a given identity and reports which stage the connection reached.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rustls::client::WebPkiServerVerifier;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::block_on;

/// Arguments of `nova-lab client`.
#[derive(clap::Args)]
pub struct Args {
    /// Address to connect to
    #[arg(long)]
    connect: SocketAddr,
    /// Server name to send and to verify
    #[arg(long)]
    sni: String,
    /// PEM file of trusted root certificates
    #[arg(long)]
    roots: PathBuf,
    /// Inherited descriptor holding the client chain and key (PEM), if any
    #[arg(long)]
    identity_fd: Option<u32>,
    /// Source address to bind
    #[arg(long)]
    bind: Option<IpAddr>,
    /// Path to GET
    #[arg(long, default_value = "/")]
    get: String,
    /// Raw request to send instead of the GET
    #[arg(long)]
    raw: Option<String>,
    /// Overall timeout in milliseconds
    #[arg(long, default_value_t = 60_000)]
    timeout_ms: u64,
}

/// Progress and result of one connection.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct ClientOutcome {
    /// Whether the TCP connection was established.
    pub connected: bool,
    /// Whether the client finished the handshake. In TLS 1.3 the server may still reject the client certificate
    /// afterwards.
    pub handshake: bool,
    /// The server's leaf certificate, hex-encoded.
    pub certificate: String,
    /// HTTP response status.
    pub status: Option<u16>,
    /// Response body.
    pub body: String,
    /// Response head.
    pub head: String,
    /// The error that occurred before a response arrived.
    pub error: Option<String>,
}

/// Sends one request and prints the outcome as JSON. Succeeds whatever the outcome, which the lab evaluates.
///
/// # Errors
/// Fails if the identity or the roots cannot be read.
pub fn run(args: Args) -> anyhow::Result<()> {
    let config = config(&args.roots, args.identity_fd)?;
    block_on(async move {
        let mut outcome = ClientOutcome::default();
        let timeout = Duration::from_millis(args.timeout_ms);
        match tokio::time::timeout(timeout, send_request(&args, config, &mut outcome)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => outcome.error = Some(format!("{error:#}")),
            Err(_) => outcome.error = Some("timeout".into()),
        }

        println!("{}", serde_json::to_string(&outcome)?);
        Ok(())
    })
}

/// Builds a client config that trusts `roots_file` and presents the identity read from `identity_fd`, if given.
pub(crate) fn config(roots_file: &Path, identity_fd: Option<u32>) -> anyhow::Result<ClientConfig> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(roots_file).with_context(|| roots_file.display().to_string())? {
        roots.add(root?)?;
    }

    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build()?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_webpki_verifier(verifier);
    let Some(fd) = identity_fd else { return Ok(builder.with_no_client_auth()) };

    // Reopening the descriptor through `/proc` avoids `unsafe`.
    let pem = std::fs::read(format!("/proc/self/fd/{fd}")).with_context(|| format!("descriptor {fd}"))?;
    let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>()?;
    Ok(builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(&pem)?)?)
}

async fn send_request(args: &Args, config: ClientConfig, outcome: &mut ClientOutcome) -> anyhow::Result<()> {
    let socket = TcpSocket::new_v4()?;
    if let Some(ip) = args.bind {
        socket.bind(SocketAddr::new(ip, 0))?;
    }

    let stream = socket.connect(args.connect).await.context("connect")?;
    stream.set_nodelay(true)?;
    outcome.connected = true;
    let name = ServerName::try_from(args.sni.clone())?;
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.context("handshake")?;
    outcome.handshake = true;
    let presented = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    outcome.certificate = presented.map(hex::encode).unwrap_or_default();
    let get = || format!("GET {} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\r\n", args.get, args.sni);
    let request = args.raw.clone().unwrap_or_else(get);
    stream.write_all(request.as_bytes()).await.context("request")?;
    read_response(&mut stream, outcome).await
}

async fn read_response(stream: &mut TlsStream<TcpStream>, outcome: &mut ClientOutcome) -> anyhow::Result<()> {
    let mut bytes = Vec::new();
    let result = stream.read_to_end(&mut bytes).await;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    outcome.status = text.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)).and_then(|code| code.parse().ok());

    if let Some((head, body)) = text.split_once("\r\n\r\n") {
        outcome.head = head.to_owned();
        outcome.body = body.to_owned();
    }

    match (result, outcome.status) {
        (Err(error), None) => Err(error).context("response"),
        (Ok(_), None) => anyhow::bail!("connection closed without a response"),
        _ => Ok(()),
    }
}
