//! Describes how a client reaches the app through a proxy, and the request it sends.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use nova_programs::link::Duplex;
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

/// The path of most requests.
pub(super) const ORDER: &str = "/v1/orders/42";
/// A placeholder for a path that has a new ID in every request.
pub(super) const UNIQUE_ORDER: &str = "/v1/orders/{id}";
/// The same, but the dot keeps these paths from sharing a cached decision.
pub(super) const UNCACHED_ORDER: &str = "/v1/orders/{id}.json";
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

/// A route to the app and the request to send over it.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) transport: Transport,
    /// The authority to send a CONNECT request for.
    pub(super) tunnel: Option<String>,
    pub(super) tls: Option<(&'static str, Arc<ClientConfig>)>,
    /// An HTTP/1.1 request head, or the URI of a gRPC method.
    pub(super) request: Arc<str>,
}

impl Target {
    pub(super) fn new(transport: Transport, request: &str) -> Self {
        Self { transport, tunnel: None, tls: None, request: request.into() }
    }

    /// Connects to the app, or to a proxy that parses the requests.
    pub(super) async fn connect(&self) -> anyhow::Result<Box<dyn Duplex>> {
        let mut stream = self.transport.open(HelloKind::Proxy).await?;
        if let Some(authority) = &self.tunnel {
            http_connect(&mut stream, authority).await?;
        }

        Ok(match &self.tls {
            None => stream,
            Some((name, config)) => {
                Box::new(TlsConnector::from(Arc::clone(config)).connect(ServerName::try_from(*name)?, stream).await?)
            }
        })
    }

    /// Returns the request, with a random ID in place of that in [`UNIQUE_ORDER`].
    pub(super) fn next_request(&self) -> Cow<'_, str> {
        match self.request.split_once("{id}") {
            Some((before, after)) => format!("{before}{:x}{after}", fastrand::u64(..)).into(),
            None => Cow::Borrowed(&self.request),
        }
    }

    /// Returns a copy whose request has one more header line.
    pub(super) fn with_header(&self, header: &str) -> Self {
        self.with_request(&format!("{}\r\n{header}\r\n\r\n", self.request.trim_end()))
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
                let hello = Hello { kind, framing: Framing::Raw, token: *token, target: String::new() };
                stream.write_all(&hello.encode()?).await?;
                Box::new(stream)
            }
        })
    }
}

pub(super) fn request_head(method_and_target: &str, host: &str) -> String {
    format!("{method_and_target} HTTP/1.1\r\nhost: {host}\r\nuser-agent: nova-lab\r\naccept: */*\r\n\r\n")
}

/// Returns a provider with one cipher suite and one key exchange, so that all proxies do the same cryptography.
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![aws_lc_rs::kx_group::X25519],
        ..aws_lc_rs::default_provider()
    })
}

/// Returns a TLS client that trusts `ca` and presents `identity`, both in PEM. Resumption is disabled so that neither
/// proxy benefits from it.
pub(super) fn client_config(ca: &str, identity: Option<&str>) -> anyhow::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
        roots.add(certificate?)?;
    }

    let builder = ClientConfig::builder_with_provider(crypto_provider())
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
    Ok(Arc::new(config))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varies_only_unique_paths() {
        let [same, unique] = [ORDER, UNIQUE_ORDER].map(|path| Target::new(Transport::Unix(PathBuf::new()), path));
        assert_eq!(same.next_request(), ORDER);
        assert_ne!(unique.next_request(), unique.next_request());
    }
}
