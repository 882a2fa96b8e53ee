//! Describes how a client reaches the app through a proxy, and the request it sends.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, ensure};
use nova_proto::hello::{Hello, HelloKind};
use rustls::client::Resumption;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::programs::link::Duplex;

/// Maximum size of a CONNECT response head, in bytes.
const MAX_HEAD_LEN: usize = 4096;

/// The transport to the proxy.
#[derive(Clone)]
pub(super) enum Transport {
    Tcp(SocketAddr),
    Unix(PathBuf),
    /// A guest's hybrid vsock socket. Each connection starts with a hello, as the guest relay's would.
    Guest {
        socket: PathBuf,
        token: [u8; 16],
    },
}

/// The tunnel to establish through the proxy before talking to the app.
#[derive(Clone)]
pub(super) enum Tunnel {
    Connect(String),
    Socks(String, u16),
}

/// A route to the app and the request to send over it.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) transport: Transport,
    pub(super) tunnel: Option<Tunnel>,
    pub(super) tls: Option<(ServerName<'static>, TlsConnector)>,
    pub(super) request: Arc<str>,
}

impl Target {
    /// Connects to the app, or to a proxy that parses the requests.
    pub(super) async fn connect(&self) -> anyhow::Result<Box<dyn Duplex>> {
        let mut stream = self.transport.open(HelloKind::Proxy).await?;
        match &self.tunnel {
            None => {}
            Some(Tunnel::Connect(target)) => http_connect(&mut stream, target).await?,
            Some(Tunnel::Socks(host, port)) => socks5_connect(&mut stream, host, *port).await?,
        }
        Ok(match &self.tls {
            None => stream,
            Some((name, connector)) => Box::new(connector.connect(name.clone(), stream).await?),
        })
    }

    /// Returns a copy that sends `request` instead.
    pub(super) fn with_request(&self, request: &str) -> Self {
        Self { request: request.into(), ..self.clone() }
    }
}

impl Transport {
    pub(super) async fn open(&self, kind: HelloKind) -> anyhow::Result<Box<dyn Duplex>> {
        Ok(match self {
            Self::Tcp(addr) => {
                let tcp = TcpStream::connect(addr).await?;
                tcp.set_nodelay(true)?;
                Box::new(tcp)
            }
            Self::Unix(path) => Box::new(UnixStream::connect(path).await?),
            Self::Guest { socket, token } => {
                let mut stream = UnixStream::connect(socket).await?;
                let hello = Hello { kind, framed: false, token: *token, target: String::new() };
                stream.write_all(&hello.encode()?).await?;
                Box::new(stream)
            }
        })
    }
}

/// Returns a connector that trusts `ca` and presents `identity`, both in PEM. Resumption is disabled so that neither
/// proxy benefits from it.
pub(super) fn connector(ca: &str, identity: Option<&str>) -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
        roots.add(certificate?)?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots);
    let mut config = match identity.map(str::as_bytes) {
        Some(pem) => {
            let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?;
            builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(pem)?)?
        }
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Establishes an HTTP CONNECT tunnel (RFC 9110, section 9.3.6).
async fn http_connect(stream: &mut Box<dyn Duplex>, target: &str) -> anyhow::Result<()> {
    stream.write_all(format!("CONNECT {target} HTTP/1.1\r\nhost: {target}\r\n\r\n").as_bytes()).await?;
    let mut head = Vec::with_capacity(256);
    while !head.ends_with(b"\r\n\r\n") {
        // The client speaks first in the tunnel, so this cannot read past the head.
        ensure!(stream.read_buf(&mut head).await? > 0 && head.len() < MAX_HEAD_LEN, "no response to CONNECT");
    }
    ensure!(head.starts_with(b"HTTP/1.1 200 "), "CONNECT: {}", String::from_utf8_lossy(&head));
    Ok(())
}

/// Performs a SOCKS5 handshake without authentication (RFC 1928).
async fn socks5_connect(stream: &mut Box<dyn Duplex>, host: &str, port: u16) -> anyhow::Result<()> {
    stream.write_all(&[5, 1, 0]).await?;
    let mut method = [0; 2];
    stream.read_exact(&mut method).await?;
    ensure!(method == [5, 0], "SOCKS5: {method:?}");
    let length = u8::try_from(host.len()).context("host name is too long")?;
    let request = [&[5, 1, 0, 3, length], host.as_bytes(), &port.to_be_bytes()].concat();
    stream.write_all(&request).await?;
    // Both proxies reply with an IPv4 address, so the length is fixed.
    let mut reply = [0; 10];
    stream.read_exact(&mut reply).await?;
    ensure!(reply[..4] == [5, 0, 0, 1], "SOCKS5: {reply:?}");
    Ok(())
}
