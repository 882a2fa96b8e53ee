//! A blocking TLS client that presents any chosen certificate and does not verify the server.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;

use nova_identity::IssuedCertificate;
use rustls::client::WantsClientCert;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, StreamOwned, SupportedProtocolVersion};
use socket2::{Domain, Socket, Type};

use crate::pki::no_verifier::NoVerifier;
use crate::{HttpResponse, TIMEOUT, read_response};

pub struct TlsClient(StreamOwned<ClientConnection, TcpStream>);

impl TlsClient {
    pub fn connect(from: &str, to: &str, identity: Option<&IssuedCertificate>) -> io::Result<Self> {
        Self::handshake(dial(from, to)?, client_config(identity), "service-a.t.nova")
    }

    pub fn handshake(tcp: TcpStream, config: Arc<ClientConfig>, name: &str) -> io::Result<Self> {
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let client = ClientConnection::new(config, name).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(client, tcp);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        Ok(Self(stream))
    }

    pub fn conn(&self) -> &ClientConnection {
        &self.0.conn
    }

    /// Returns the negotiated ALPN protocol.
    pub fn alpn(&self) -> Option<String> {
        self.0.conn.alpn_protocol().map(|name| String::from_utf8_lossy(name).into_owned())
    }

    /// Returns the server's leaf certificate.
    pub fn server_certificate(&self) -> CertificateDer<'static> {
        self.0.conn.peer_certificates().unwrap()[0].clone().into_owned()
    }

    pub fn tcp(&self) -> &TcpStream {
        &self.0.sock
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.write_all(bytes.as_ref()).unwrap();
    }

    pub fn read_response(&mut self) -> io::Result<HttpResponse> {
        read_response(self)
    }

    /// Sends one request and reads its response.
    pub fn round_trip(&mut self, request: impl AsRef<[u8]>) -> HttpResponse {
        self.send(request);
        self.read_response().unwrap()
    }

    /// Like [`Self::round_trip`], for a connection that the server may already have closed.
    pub fn try_round_trip(&mut self, request: impl AsRef<[u8]>) -> io::Result<HttpResponse> {
        let _ = self.write_all(request.as_ref());
        self.read_response()
    }

    /// Returns whether the server closes the connection without sending more data.
    pub fn is_closed(&mut self) -> bool {
        indicates_close(self.0.read(&mut [0]))
    }

    pub fn close_notify(&mut self) {
        self.0.conn.send_close_notify();
        let _ = self.0.flush();
    }
}

impl Read for TlsClient {
    /// Reads even after the server has stopped reading. `rustls::StreamOwned` would fail on flushing pending writes
    /// first.
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let StreamOwned { conn, sock } = &mut self.0;
        loop {
            match conn.reader().read(buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }

            while conn.wants_write() && conn.write_tls(sock).is_ok_and(|written| written > 0) {}
            conn.read_tls(sock)?;

            if let Err(error) = conn.process_new_packets() {
                // Flush any pending alert to the server.
                let _ = conn.write_tls(sock);
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
}

impl Write for TlsClient {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Returns whether a read ended with EOF or a connection error. A read timeout is neither.
pub(crate) fn indicates_close(result: io::Result<usize>) -> bool {
    match result {
        Ok(len) => len == 0,
        Err(error) => !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut),
    }
}

pub fn dial(from: &str, to: &str) -> io::Result<TcpStream> {
    let from: IpAddr = from.parse().unwrap();
    let to: SocketAddr = to.parse().unwrap();
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(from, 0).into())?;
    socket.connect_timeout(&to.into(), TIMEOUT)?;
    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

pub fn client_config(identity: Option<&IssuedCertificate>) -> Arc<ClientConfig> {
    client_config_with_versions(identity, rustls::DEFAULT_VERSIONS)
}

pub fn client_config_with_versions(
    identity: Option<&IssuedCertificate>,
    versions: &[&'static SupportedProtocolVersion],
) -> Arc<ClientConfig> {
    let builder = unverified_builder(versions);
    Arc::new(match identity {
        None => builder.with_no_client_auth(),
        Some(issued) => {
            let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(issued.key_der().to_vec()));
            builder.with_client_auth_cert(issued.chain.clone(), key).unwrap()
        }
    })
}

pub fn client_config_with_cert(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Arc<ClientConfig> {
    Arc::new(unverified_builder(rustls::DEFAULT_VERSIONS).with_client_auth_cert(chain, key).unwrap())
}

fn unverified_builder(versions: &[&'static SupportedProtocolVersion]) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    builder.with_protocol_versions(versions).unwrap().dangerous().with_custom_certificate_verifier(Arc::new(NoVerifier))
}

/// Returns a ClientHello record with `name` as its SNI, or without SNI if `name` is an IP address.
pub fn client_hello(name: &str) -> Vec<u8> {
    let mut client = ClientConnection::new(client_config(None), name.to_owned().try_into().unwrap()).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    hello
}
