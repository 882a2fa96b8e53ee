//! Fetching bundles over TCP: plain HTTP on loopback, and HTTPS verified against the configured CA.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use nova_identity::{DevCa, IssuedCertificate};
use nova_supervisor_config::{HttpSource, ServiceTransport, ServiceUrl};
use nova_testkit::bundles::{BundleFixture, ONLY_A, fast_timing, write_atomic};
use nova_testkit::{TIMEOUT, issue_cert, read_raw_head, server_config};
use rustls::{ServerConnection, StreamOwned};

use crate::bundles_http::BundleClient;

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
        let response = Arc::<Mutex<Vec<u8>>>::default();
        let requests = Arc::<AtomicUsize>::default();
        let config = certificate.map(server_config);

        let bytes = Arc::clone(&response);
        let count = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bytes = bytes.lock().unwrap().clone();
                let _ = stream.set_read_timeout(Some(TIMEOUT));

                match &config {
                    None => serve(stream, &count, &bytes, pause),
                    Some(config) => {
                        let tls = ServerConnection::new(Arc::clone(config)).unwrap();
                        serve(StreamOwned::new(tls, stream), &count, &bytes, pause);
                    }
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

/// Counts and answers a request for the bundle. Does nothing if the client aborts the TLS handshake.
fn serve(mut io: impl Read + Write, count: &AtomicUsize, response: &[u8], pause: Duration) {
    if !read_raw_head(&mut io).is_ok_and(|head| head.starts_with("GET /bundles/node-1 HTTP/1.1\r\n")) {
        return;
    }

    count.fetch_add(1, Ordering::SeqCst);
    for chunk in response.chunks(if pause.is_zero() { response.len().max(1) } else { 64 }) {
        if io.write_all(chunk).and_then(|()| io.flush()).is_err() {
            return;
        }
        std::thread::sleep(pause);
    }
}

/// Starts a feed. `ca` is the content of the file configured as `policy.ca`.
fn start_client((transport, authority): (ServiceTransport, String), ca: Option<&str>) -> BundleClient {
    let node = BundleFixture::with_clock(SystemTime::now());
    let ca = ca.map(|pem| {
        let path = node.dir.path().join("ca.pem");
        write_atomic(&path, pem.as_bytes());
        path
    });

    let url = ServiceUrl { transport, authority, path: "/bundles/node-1".to_owned() };
    BundleClient::start(
        node,
        HttpSource { url, ca, client: None, token_file: None, poll_wait: Duration::from_secs(1) },
        fast_timing(),
    )
}

fn wait_rejected(client: &BundleClient, reason: &str) {
    client.wait_until(reason, || client.failures(reason) >= 2);
    assert_eq!(client.node.active_serial(), None);
}

#[test]
fn verifies_https_server_with_configured_ca() {
    let ca = DevCa::generate().unwrap();
    let other_ca = DevCa::generate().unwrap();
    let [server, other_name] = ["localhost", "elsewhere"]
        .map(|host| BundleServer::start(Some(&issue_cert(&ca, "spiffe://dev.invalid/bundles", host)), Duration::ZERO));

    wait_rejected(&start_client(server.tls(), Some(&other_ca.certificate_pem())), "server_unreachable");
    wait_rejected(&start_client(server.tls(), None), "server_unreachable");
    wait_rejected(&start_client(server.tls(), Some("no certificate")), "server_ca");
    wait_rejected(&start_client(other_name.tls(), Some(&ca.certificate_pem())), "server_unreachable");
    assert_eq!((server.request_count(), other_name.request_count()), (0, 0), "the servers were not verified");

    let client = start_client(server.tls(), Some(&ca.certificate_pem()));
    server.publish(&client.node.bundle(5, ONLY_A));
    client.wait_active(5);
}

#[test]
fn fetches_over_plain_http_on_loopback() {
    let server = BundleServer::start(None, Duration::ZERO);
    let client = start_client(server.plain(), None);
    server.publish(&client.node.bundle(5, ONLY_A));
    client.wait_active(5);
}

#[test]
fn times_out_slow_download() {
    let server = BundleServer::start(None, Duration::from_millis(100));
    let client = start_client(server.plain(), None);
    let bundle = client.node.bundle(5, ONLY_A);
    assert!(bundle.len() > 64 * 50, "the download must outlast the fetch timeout");
    server.publish(&bundle);
    wait_rejected(&client, "server_timeout");
}
