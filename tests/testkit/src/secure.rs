//! A host outside that speaks TLS: what it agreed on, and what came on which connection.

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

/// A request, and the connection that it came on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedRequest {
    pub connection: usize,
    /// Who connected.
    pub peer_ip: String,
    /// What the handshake agreed on.
    pub alpn: String,
    /// The head: as it came, or the fields of HTTP/2, one a line.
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
        self.0.lock().expect("no panic").clone()
    }

    /// The connections that requests came on.
    pub fn connections(&self) -> Vec<usize> {
        let mut ids: Vec<_> = self.requests().iter().map(|request| request.connection).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

/// What a server gets of each connection.
pub struct UpstreamConn {
    pub id: usize,
    pub peer_ip: String,
    pub alpn: String,
    pub log: RequestLog,
}

impl UpstreamConn {
    pub fn record(&self, head: String) {
        let (connection, peer_ip, alpn) = (self.id, self.peer_ip.clone(), self.alpn.clone());
        self.log.0.lock().expect("no panic").push(RecordedRequest { connection, peer_ip, alpn, head });
    }

    pub fn record_fields(&self, fields: &[(String, String)]) {
        self.record(fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect());
    }
}

pub struct TlsUpstream {
    pub upstream: Upstream,
    pub log: RequestLog,
    config: Shared<Arc<ServerConfig>>,
    /// Payload that came on connections, whatever became of their handshake.
    pub payload_bytes: Arc<AtomicUsize>,
}

impl TlsUpstream {
    /// Every connection whose handshake ends well goes to `serve`.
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
            let config = Arc::clone(&current.lock().expect("no panic"));
            let peer_ip = tcp.peer_addr().map(|peer| peer.ip().to_string()).unwrap_or_default();
            let mut tls = StreamOwned::new(ServerConnection::new(config).expect("a server"), tcp);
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

    /// Answers every request with 200 and the number of its connection, in the version that was agreed on.
    pub fn start_ok(address: &str, config: Arc<ServerConfig>) -> Self {
        Self::start(address, config, |connection, tls| {
            if connection.alpn == "h2" {
                serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
            } else {
                serve_h1(connection, tls);
            }
        })
    }

    /// Other certificates or protocols for connections that come from now on.
    pub fn set_config(&self, config: Arc<ServerConfig>) {
        *self.config.lock().expect("no panic") = config;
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

/// Each whole request gets the head that `answer` makes of its stream and head, and the connection's number as body.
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

/// A server with the certificate of `who` and these protocols.
pub fn server_tls_config(identity: &IssuedCertificate, alpn: &[&str]) -> Arc<ServerConfig> {
    server_tls_config_with_cert(identity.chain.clone(), identity.key_der(), alpn)
}

pub fn server_tls_config_with_cert(chain: Vec<CertificateDer<'static>>, key: &[u8], alpn: &[&str]) -> Arc<ServerConfig> {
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
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .expect("a usable key");
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    Arc::new(config)
}

/// A certificate of which a test decides everything, with its key.
pub struct LeafCert {
    pub chain: Vec<CertificateDer<'static>>,
    key: KeyPair,
}

impl LeafCert {
    /// One of `ca`, for no name unless `spoil` says so.
    pub fn issued_by(ca: &DevCa, customize: impl FnOnce(&mut CertificateParams)) -> Self {
        let text = ca.to_pem().expect("a CA");
        let key = text.find("-----BEGIN PRIVATE KEY").map(|start| &text[start..]).expect("a key");
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).expect("PEM");
        let certificate = pem.parse_x509().expect("a certificate");
        let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let mut ca_params = CertificateParams::default();
        ca_params.distinguished_name = DistinguishedName::new();
        ca_params.distinguished_name.push(DnType::CommonName, name.expect("a name"));
        let issuer = Issuer::new(ca_params, KeyPair::from_pem(key).expect("a key"));
        let (params, key) = Self::base_params(customize);
        Self { chain: vec![params.signed_by(&key, &issuer).expect("signed").into()], key }
    }

    /// One that vouches for itself.
    pub fn self_signed(customize: impl FnOnce(&mut CertificateParams)) -> Self {
        let (params, key) = Self::base_params(customize);
        Self { chain: vec![params.self_signed(&key).expect("signed").into()], key }
    }

    fn base_params(customize: impl FnOnce(&mut CertificateParams)) -> (CertificateParams, KeyPair) {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        customize(&mut params);
        (params, KeyPair::generate().expect("a key"))
    }

    pub fn server_config(&self, alpn: &[&str]) -> Arc<ServerConfig> {
        server_tls_config_with_cert(self.chain.clone(), self.key.serialized_der(), alpn)
    }
}

pub fn dns(names: &[&str]) -> Vec<SanType> {
    names.iter().map(|name| SanType::DnsName((*name).try_into().expect("ASCII"))).collect()
}

pub fn uri(id: &str) -> SanType {
    SanType::URI(id.try_into().expect("ASCII"))
}
