//! A TLS upstream that records each request, its connection and the negotiated protocol.

use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use nova_supervisor::identity::{DevCa, IssuedCertificate};
use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, KeyUsagePurpose, SanType};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::h2::{Event, H2Conn};
use crate::{Shared, Upstream, read_request};

pub type TlsServer = StreamOwned<ServerConnection, TcpStream>;

/// A request received by the upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedRequest {
    pub connection: usize,
    /// The client's IP address.
    pub peer_ip: String,
    /// The negotiated ALPN protocol.
    pub alpn: String,
    /// The HTTP/1 request as received, or the HTTP/2 header fields, one per line.
    pub head: String,
}

impl RecordedRequest {
    pub fn has_line(&self, line: &str) -> bool {
        self.head.lines().any(|candidate| candidate == line)
    }
}

#[derive(Clone, Default)]
pub struct RequestLog(Shared<Vec<RecordedRequest>>);

impl RequestLog {
    pub fn requests(&self) -> Vec<RecordedRequest> {
        self.0.lock().unwrap().clone()
    }

    /// Returns the IDs of the connections that carried requests.
    pub fn connections(&self) -> Vec<usize> {
        let mut ids: Vec<_> = self.requests().iter().map(|request| request.connection).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

/// Per-connection state passed to a handler.
pub struct UpstreamConn {
    pub id: usize,
    pub peer_ip: String,
    pub alpn: String,
    pub log: RequestLog,
}

impl UpstreamConn {
    pub fn record(&self, head: String) {
        let (connection, peer_ip, alpn) = (self.id, self.peer_ip.clone(), self.alpn.clone());
        self.log.0.lock().unwrap().push(RecordedRequest { connection, peer_ip, alpn, head });
    }

    pub fn record_fields(&self, fields: &[(String, String)]) {
        self.record(fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect());
    }
}

pub struct TlsUpstream {
    pub upstream: Upstream,
    pub log: RequestLog,
    config: Shared<Arc<ServerConfig>>,
    /// Bytes of application data received on connections whose handshake failed.
    pub payload_bytes: Arc<AtomicUsize>,
}

impl TlsUpstream {
    /// Starts the upstream. Each connection that completes its handshake is passed to `serve`.
    pub fn start(
        address: &str,
        config: Arc<ServerConfig>,
        serve: impl Fn(&UpstreamConn, TlsServer) + Send + Sync + 'static,
    ) -> Self {
        let (log, payload_bytes) = (RequestLog::default(), Arc::<AtomicUsize>::default());
        let config: Shared<Arc<ServerConfig>> = Arc::new(Mutex::new(config));
        let next_id = AtomicUsize::new(0);
        let (shared_log, counter, current) = (log.clone(), Arc::clone(&payload_bytes), Arc::clone(&config));
        let upstream = Upstream::start(address, move |tcp| {
            let config = Arc::clone(&current.lock().unwrap());
            let peer_ip = tcp.peer_addr().map(|peer| peer.ip().to_string()).unwrap_or_default();
            let mut tls = StreamOwned::new(ServerConnection::new(config).unwrap(), tcp);
            while tls.conn.is_handshaking() {
                if tls.conn.complete_io(&mut tls.sock).is_err() {
                    let mut data = Vec::new();
                    let _ = std::io::Read::read_to_end(&mut tls.conn.reader(), &mut data);
                    counter.fetch_add(data.len(), Ordering::SeqCst);
                    return;
                }
            }
            let alpn = tls.conn.alpn_protocol().map(|name| String::from_utf8_lossy(name).into_owned());
            let (id, log) = (next_id.fetch_add(1, Ordering::SeqCst), shared_log.clone());
            serve(&UpstreamConn { id, peer_ip, alpn: alpn.unwrap_or_default(), log }, tls);
        });
        Self { upstream, log, config, payload_bytes }
    }

    /// Starts an upstream that responds to every request with 200 and the connection ID, over the
    /// negotiated HTTP version.
    pub fn start_ok(address: &str, config: Arc<ServerConfig>) -> Self {
        Self::start(address, config, |connection, tls| {
            if connection.alpn == "h2" {
                serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
            } else {
                serve_h1(connection, tls);
            }
        })
    }

    /// Replaces the TLS configuration for new connections.
    pub fn set_config(&self, config: Arc<ServerConfig>) {
        *self.config.lock().unwrap() = config;
    }
}

pub fn serve_h1(connection: &UpstreamConn, mut tls: TlsServer) {
    while let Ok(request) = read_request(&mut tls) {
        connection.record(request.replace("\r\n", "\n"));
        let body = connection.id.to_string();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        if std::io::Write::write_all(&mut tls, response.as_bytes()).is_err() {
            return;
        }
    }
}

/// Serves HTTP/2. Each complete request gets the headers that `respond` returns for its stream ID
/// and head, with the connection ID as the body.
pub fn serve_h2(
    connection: &UpstreamConn,
    tls: TlsServer,
    respond: impl Fn(u32, &str) -> Vec<(&'static str, &'static str)>,
) {
    let Ok(mut h2) = H2Conn::server(tls) else { return };
    let mut heads = std::collections::HashMap::new();
    while let Ok(event) = h2.next_event() {
        if let Event::Headers { stream, fields, .. } = &event {
            connection.record_fields(fields);
            heads.insert(*stream, fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect::<String>());
        }
        let (Event::Headers { stream, end: true, .. } | Event::Data { stream, end: true, .. }) = event else {
            continue;
        };
        let head = respond(stream, heads.get(&stream).map_or("", String::as_str));
        h2.headers(stream, &head, false);
        h2.data(stream, connection.id.to_string().as_bytes(), true);
    }
}

/// Returns a server configuration with this certificate and these ALPN protocols.
pub fn server_tls_config(identity: &IssuedCertificate, alpn: &[&str]) -> Arc<ServerConfig> {
    server_tls_config_with_cert(identity.chain.clone(), identity.key_der(), alpn)
}

pub fn server_tls_config_with_cert(
    chain: Vec<CertificateDer<'static>>,
    key: &[u8],
    alpn: &[&str],
) -> Arc<ServerConfig> {
    server_tls_config_with_versions(chain, key, alpn, rustls::DEFAULT_VERSIONS)
}

pub fn server_tls_config_with_versions(
    chain: Vec<CertificateDer<'static>>,
    key: &[u8],
    alpn: &[&str],
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Arc<ServerConfig> {
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.to_vec()));
    let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(versions)
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    Arc::new(config)
}

/// A leaf certificate and key whose parameters the test controls.
pub struct LeafCert {
    pub chain: Vec<CertificateDer<'static>>,
    key: KeyPair,
}

impl LeafCert {
    /// Issues a certificate from `ca`. It has no names unless `customize` adds them.
    pub fn issued_by(ca: &DevCa, customize: impl FnOnce(&mut CertificateParams)) -> Self {
        let text = ca.to_pem().unwrap();
        let key = text.find("-----BEGIN PRIVATE KEY").map(|start| &text[start..]).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).unwrap();
        let certificate = pem.parse_x509().unwrap();
        let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let mut ca_params = CertificateParams::default();
        ca_params.distinguished_name = DistinguishedName::new();
        ca_params.distinguished_name.push(DnType::CommonName, name.unwrap());
        let issuer = Issuer::new(ca_params, KeyPair::from_pem(key).unwrap());
        let (params, key) = Self::base_params(customize);
        Self { chain: vec![params.signed_by(&key, &issuer).unwrap().into()], key }
    }

    /// Creates a self-signed certificate.
    pub fn self_signed(customize: impl FnOnce(&mut CertificateParams)) -> Self {
        let (params, key) = Self::base_params(customize);
        Self { chain: vec![params.self_signed(&key).unwrap().into()], key }
    }

    fn base_params(customize: impl FnOnce(&mut CertificateParams)) -> (CertificateParams, KeyPair) {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        customize(&mut params);
        (params, KeyPair::generate().unwrap())
    }

    pub fn server_config(&self, alpn: &[&str]) -> Arc<ServerConfig> {
        server_tls_config_with_cert(self.chain.clone(), self.key.serialized_der(), alpn)
    }
}

pub fn dns(names: &[&str]) -> Vec<SanType> {
    names.iter().map(|name| SanType::DnsName((*name).try_into().unwrap())).collect()
}

pub fn uri(id: &str) -> SanType {
    SanType::URI(id.try_into().unwrap())
}
