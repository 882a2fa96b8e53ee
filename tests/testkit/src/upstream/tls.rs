//! A TLS upstream that records each request, its connection and the negotiated protocol.

use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::http::h2::{Event, H2Conn};
pub use crate::pki::{
    LeafCert, dns, server_tls_config, server_tls_config_with_cert, server_tls_config_with_versions, uri,
};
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
        let connection = self.id;
        let peer_ip = self.peer_ip.clone();
        let alpn = self.alpn.clone();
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
        let log = RequestLog::default();
        let payload_bytes = Arc::<AtomicUsize>::default();
        let config: Shared<Arc<ServerConfig>> = Arc::new(Mutex::new(config));
        let next_id = AtomicUsize::new(0);
        let shared_log = log.clone();

        let counter = Arc::clone(&payload_bytes);
        let current = Arc::clone(&config);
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
            let id = next_id.fetch_add(1, Ordering::SeqCst);
            let log = shared_log.clone();
            serve(&UpstreamConn { id, peer_ip, alpn: alpn.unwrap_or_default(), log }, tls);
        });
        Self { upstream, log, config, payload_bytes }
    }

    /// Starts an upstream that responds to every request with 200 and the connection ID, over the negotiated HTTP
    /// version.
    pub fn start_ok(address: &str, config: Arc<ServerConfig>) -> Self {
        Self::start(address, config, |connection, tls| {
            if connection.alpn == "h2" {
                serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
            } else {
                serve_h1(connection, tls);
            }
        })
    }

    /// Starts an HTTP/2 upstream that records each request head and passes it to `respond` with its stream ID.
    pub fn start_h2(
        address: &str,
        config: Arc<ServerConfig>,
        respond: impl Fn(&UpstreamConn, &mut H2Conn<TlsServer>, u32, &[(String, String)]) + Send + Sync + 'static,
    ) -> Self {
        Self::start(address, config, move |connection, tls| {
            let Ok(mut h2) = H2Conn::server(tls) else { return };
            while let Ok(event) = h2.next_event() {
                if let Event::Headers { stream, fields, .. } = event {
                    connection.record_fields(&fields);
                    respond(connection, &mut h2, stream, &fields);
                }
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

/// Serves HTTP/2. Each complete request gets the headers that `respond` returns for its stream ID and head, with the
/// connection ID as the body.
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
