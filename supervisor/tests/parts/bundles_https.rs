//! Fetching bundles over TCP: plain HTTP on loopback, and HTTPS verified against the configured CA.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use nova_proto::ids::SpiffeId;
use nova_supervisor::config::{BundleSource, HttpSource, ServiceTransport, ServiceUrl};
use nova_supervisor::identity::{DevCa, IssuedCertificate};
use nova_supervisor::policy::bundles::BundleFeed;
use nova_testkit::bundles::{BundleFixture, ONLY_A, fast_timing, write_atomic};
use nova_testkit::server_config;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// Generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

trait ByteStream: Read + Write {}
impl<T: Read + Write> ByteStream for T {}

/// A server that sends the same response to every request, and counts the requests.
struct BundleServer {
    port: u16,
    response: Arc<Mutex<Vec<u8>>>,
    requests: Arc<AtomicUsize>,
}

impl BundleServer {
    /// Starts the server, with TLS if `certificate` is given. A non-zero `pause` is inserted after every 64 bytes of
    /// the response.
    fn start(certificate: Option<&IssuedCertificate>, pause: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (response, requests) = (Arc::<Mutex<Vec<u8>>>::default(), Arc::<AtomicUsize>::default());
        let config = certificate.map(server_config);
        let (bytes, count) = (Arc::clone(&response), Arc::clone(&requests));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bytes = bytes.lock().unwrap().clone();
                let _ = stream.set_read_timeout(Some(TIMEOUT));
                let mut io = wrap_stream(stream, config.as_ref());
                if read_bundle_request(io.as_mut()) {
                    count.fetch_add(1, Ordering::SeqCst);
                    write_response(io.as_mut(), &bytes, pause);
                }
            }
        });
        Self { port, response, requests }
    }

    fn publish(&self, bundle: &[u8]) {
        let mut response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", bundle.len()).into_bytes();
        response.extend_from_slice(bundle);
        *self.response.lock().unwrap() = response;
    }

    fn request_count(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }

    fn plain(&self) -> (ServiceTransport, String) {
        (ServiceTransport::Plain { host: "127.0.0.1".to_owned(), port: self.port }, format!("127.0.0.1:{}", self.port))
    }

    fn tls(&self) -> (ServiceTransport, String) {
        (ServiceTransport::Tls { host: "localhost".to_owned(), port: self.port }, format!("localhost:{}", self.port))
    }
}

fn wrap_stream(stream: TcpStream, config: Option<&Arc<ServerConfig>>) -> Box<dyn ByteStream> {
    match config {
        None => Box::new(stream),
        Some(config) => {
            let server = ServerConnection::new(Arc::clone(config)).unwrap();
            Box::new(StreamOwned::new(server, stream))
        }
    }
}

/// Reads a request head and returns whether it requests the bundle. Returns `false` if the client aborts the TLS
/// handshake.
fn read_bundle_request(io: &mut dyn ByteStream) -> bool {
    let (mut head, mut byte) = (Vec::new(), [0; 1]);
    while !head.ends_with(b"\r\n\r\n") {
        match io.read(&mut byte) {
            Ok(1) => head.push(byte[0]),
            _ => return false,
        }
    }
    head.starts_with(b"GET /bundles/node-1 HTTP/1.1\r\n")
}

fn write_response(io: &mut dyn ByteStream, bytes: &[u8], pause: Duration) {
    for chunk in bytes.chunks(if pause.is_zero() { bytes.len().max(1) } else { 64 }) {
        if io.write_all(chunk).and_then(|()| io.flush()).is_err() {
            return;
        }
        std::thread::sleep(pause);
    }
}

/// A node whose bundle feed polls a server.
struct BundleClient {
    node: BundleFixture,
    feed: Arc<BundleFeed>,
    _runtime: tokio::runtime::Runtime,
}

impl BundleClient {
    /// Starts the feed. `ca` is the content of the file configured as `policy.ca`.
    fn start((transport, authority): (ServiceTransport, String), ca: Option<&str>) -> Self {
        let mut node = BundleFixture::with_clock(SystemTime::now());
        let ca = ca.map(|pem| {
            let path = node.dir.path().join("ca.pem");
            write_atomic(&path, pem.as_bytes());
            path
        });
        let url = ServiceUrl { transport, authority, path: "/bundles/node-1".to_owned() };
        node.config.source = BundleSource::Http(HttpSource { url, ca, poll_wait: Duration::from_secs(1) });
        let feed = Arc::new(node.feed().with_timing(fast_timing()));
        feed.start(SystemTime::now());
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        runtime.spawn(Arc::clone(&feed).watch());
        Self { node, feed, _runtime: runtime }
    }

    fn wait_until(&self, description: &str, done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !done(self) {
            assert!(Instant::now() < deadline, "{description}: {:?}", self.feed.status(SystemTime::now()));
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn wait_rejected(&self, reason: &str) {
        let failures = |client: &Self| client.feed.status(SystemTime::now()).failures.get(reason).copied();
        self.wait_until(reason, |client| failures(client).unwrap_or(0) >= 2);
        assert_eq!(self.node.active_serial(), None);
    }
}

fn issue_for_host(ca: &DevCa, dns: &str) -> IssuedCertificate {
    let id = SpiffeId::new("spiffe://dev.invalid/bundles").unwrap();
    ca.issue(&id, dns, Duration::from_secs(3600)).unwrap()
}

#[test]
fn verifies_https_server_with_configured_ca() {
    let (ca, other_ca) = (DevCa::generate().unwrap(), DevCa::generate().unwrap());
    let server = BundleServer::start(Some(&issue_for_host(&ca, "localhost")), Duration::ZERO);
    let other_name = BundleServer::start(Some(&issue_for_host(&ca, "elsewhere")), Duration::ZERO);

    BundleClient::start(server.tls(), Some(&other_ca.certificate_pem())).wait_rejected("server_unreachable");
    BundleClient::start(server.tls(), None).wait_rejected("server_unreachable");
    BundleClient::start(server.tls(), Some("no certificate")).wait_rejected("server_ca");
    BundleClient::start(other_name.tls(), Some(&ca.certificate_pem())).wait_rejected("server_unreachable");
    assert_eq!(
        (server.request_count(), other_name.request_count()),
        (0, 0),
        "no request may be sent to an unverified server"
    );

    let client = BundleClient::start(server.tls(), Some(&ca.certificate_pem()));
    server.publish(&client.node.bundle(5, ONLY_A));
    client.wait_until("the bundle is active", |client| client.node.active_serial() == Some(5));
}

#[test]
fn fetches_over_plain_http_on_loopback() {
    let server = BundleServer::start(None, Duration::ZERO);
    let client = BundleClient::start(server.plain(), None);
    server.publish(&client.node.bundle(5, ONLY_A));
    client.wait_until("the bundle is active", |client| client.node.active_serial() == Some(5));
}

#[test]
fn times_out_slow_download() {
    let server = BundleServer::start(None, Duration::from_millis(100));
    let client = BundleClient::start(server.plain(), None);
    let bundle = client.node.bundle(5, ONLY_A);
    assert!(bundle.len() > 64 * 50, "the download must outlast the fetch timeout");
    server.publish(&bundle);
    client.wait_rejected("server_timeout");
}
