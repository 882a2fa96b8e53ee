//! Fetching bundles over HTTP: long polling, rejection of bad responses, and retry with backoff.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use nova_bundle::{KeyPair, SigningKey};
use nova_supervisor::config::{BundleSource, HttpSource, ServiceTransport, ServiceUrl};
use nova_supervisor::policy::bundles::{BundleFeed, FeedOutcome, FetchTiming};
use nova_testkit::bundles::{
    ALSO_B, BundleFixture, HOUR, NODE, ONLY_A, X_READS_A, X_READS_B, fast_timing, signed_bundle,
};

/// Generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

type Handler = Box<dyn FnMut(&str, UnixStream) + Send>;

/// A bundle server with a replaceable handler and a request log, together with the feed that polls it.
struct BundleServer {
    node: BundleFixture,
    feed: Arc<BundleFeed>,
    requests: Arc<Mutex<Vec<(Instant, String)>>>,
    handler: Arc<Mutex<Handler>>,
    _runtime: tokio::runtime::Runtime,
}

fn read_head(stream: &mut UnixStream) -> String {
    let mut text = Vec::new();
    let mut byte = [0; 1];
    while !text.ends_with(b"\r\n\r\n") && matches!(stream.read(&mut byte), Ok(1)) {
        text.push(byte[0]);
    }
    String::from_utf8_lossy(&text).to_ascii_lowercase()
}

impl BundleServer {
    fn start(handler: impl FnMut(&str, UnixStream) + Send + 'static) -> Self {
        // A short timeout would interrupt large downloads on a busy machine.
        Self::with_timing(FetchTiming { timeout: TIMEOUT, ..fast_timing() }, handler)
    }

    fn with_timing(timing: FetchTiming, handler: impl FnMut(&str, UnixStream) + Send + 'static) -> Self {
        let mut node = BundleFixture::with_clock(SystemTime::now());
        let socket = node.dir.path().join("server.sock");
        let url = ServiceUrl {
            transport: ServiceTransport::Unix(socket.clone()),
            authority: "localhost".to_owned(),
            path: "/bundles/node-1".to_owned(),
        };
        node.config.source = BundleSource::Http(HttpSource { url, ca: None, poll_wait: Duration::from_secs(2) });
        let listener = UnixListener::bind(&socket).unwrap();
        let requests = Arc::<Mutex<Vec<(Instant, String)>>>::default();
        let handler: Arc<Mutex<Handler>> = Arc::new(Mutex::new(Box::new(handler)));
        let (log, shared_handler) = (Arc::clone(&requests), Arc::clone(&handler));
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { return };
                let head = read_head(&mut stream);
                log.lock().unwrap().push((Instant::now(), head.clone()));
                (shared_handler.lock().unwrap())(&head, stream);
            }
        });
        let feed = Arc::new(node.feed().with_timing(timing));
        feed.start(SystemTime::now());
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        runtime.spawn(Arc::clone(&feed).watch());
        Self { node, feed, requests, handler, _runtime: runtime }
    }

    fn set_handler(&self, handler: impl FnMut(&str, UnixStream) + Send + 'static) {
        *self.handler.lock().unwrap() = Box::new(handler);
    }

    fn wait_until(&self, description: &str, mut done: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !done(self) {
            assert!(Instant::now() < deadline, "{description}: {:?}", self.feed.status(SystemTime::now()));
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn wait_active(&self, serial: u64) {
        self.wait_until("the bundle is active", |server| server.node.active_serial() == Some(serial));
    }

    fn wait_rejected(&self, reason: &str) {
        self.wait_until(reason, |server| server.failures(reason) > 0);
        assert_eq!(self.node.active_serial(), Some(5), "the previous bundle must stay active");
        assert!(self.node.allows(X_READS_A) && !self.node.allows(X_READS_B));
    }

    fn failures(&self, reason: &str) -> u64 {
        self.feed.status(SystemTime::now()).failures.get(reason).copied().unwrap_or(0)
    }
}

fn respond(mut stream: UnixStream, status: &str, fields: &str, body: &[u8]) {
    let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n{fields}\r\n", body.len());
    let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(body));
}

/// Returns a handler that serves `bytes` with the ETag `tag`, or 304 if `If-None-Match` matches.
fn serve(bytes: Vec<u8>, tag: &'static str) -> impl FnMut(&str, UnixStream) + Send + 'static {
    move |head, stream| {
        let content_type = "Content-Type: application/vnd.openpolicyagent.bundles\r\n";
        if head.contains(&format!("if-none-match: \"{tag}\"")) {
            respond(stream, "304 Not Modified", content_type, b"");
        } else {
            respond(stream, "200 OK", &format!("{content_type}ETag: \"{tag}\"\r\n"), &bytes);
        }
    }
}

/// Starts a server and waits for serial 5 to become active.
fn server_with_serial_5() -> BundleServer {
    let server = BundleServer::start(|_, stream| drop(stream));
    let bundle_5 = server.node.bundle(5, ONLY_A);
    server.set_handler(serve(bundle_5, "five"));
    server.wait_active(5);
    server
}

#[test]
fn long_polls_with_etag() {
    let server = server_with_serial_5();
    server.wait_until("requests carry the ETag", |server| {
        server.requests.lock().unwrap().iter().filter(|(_, head)| head.contains("if-none-match: \"five\"")).count() >= 3
    });
    let requests = server.requests.lock().unwrap().clone();
    assert!(requests.iter().all(|(_, head)| head.starts_with("get /bundles/node-1 ")), "{requests:?}");
    assert!(requests.iter().all(|(_, head)| head.contains("prefer: modes=snapshot;wait=2\r\n")), "{requests:?}");
    assert_eq!(server.feed.status(SystemTime::now()).last_error, None);
    assert_eq!(server.node.activated.lock().unwrap().len(), 1, "the bundle should be activated once");
    let bundle_6 = server.node.bundle(6, ALSO_B);
    server.set_handler(serve(bundle_6, "six"));
    server.wait_active(6);
    assert!(server.node.allows(X_READS_B));
}

#[test]
fn rejects_truncated_and_forged_bundles() {
    let server = server_with_serial_5();
    let bundle_6 = server.node.bundle(6, ALSO_B);
    let half = bundle_6[..bundle_6.len() / 2].to_vec();
    server.set_handler(serve(half, "half"));
    server.wait_rejected("bad_archive");
    // The connection closes in the middle of the body.
    let body = bundle_6.clone();
    server.set_handler(move |_, mut stream| {
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
        let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&body[..body.len() / 2]));
    });
    server.wait_rejected("server_unreachable");
    let other = KeyPair::es256().unwrap();
    let other = SigningKey::from_pem(other.private_pem.as_bytes()).unwrap();
    let forged = signed_bundle(&other, NODE, 6, ALSO_B, 1_000_000 * HOUR);
    server.set_handler(serve(forged, "forged"));
    server.wait_rejected("bad_signature");
    server.set_handler(serve(bundle_6, "six"));
    server.wait_active(6);
}

#[test]
fn retries_errors_redirects_and_huge_bodies() {
    let server = server_with_serial_5();
    server.set_handler(|_, stream| respond(stream, "500 Internal Server Error", "", b"no"));
    server.wait_until("the feed retries", |server| server.failures("server_status") >= 6);
    server.wait_rejected("server_status");
    let requests = server.requests.lock().unwrap().clone();
    let gaps: Vec<_> = requests.windows(2).map(|pair| pair[1].0 - pair[0].0).rev().take(2).collect();
    assert!(gaps.iter().all(|gap| *gap >= Duration::from_millis(80)), "retries should back off: {gaps:?}");
    server.set_handler(|_, stream| respond(stream, "302 Found", "Location: http://127.0.0.1/other\r\n", b""));
    server.wait_rejected("server_redirect");
    server.set_handler(|_, mut stream| {
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n");
    });
    server.wait_rejected("too_large");
    server.set_handler(|_, mut stream| {
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        let chunk = format!("100000\r\n{}\r\n", "x".repeat(0x10_0000));
        while stream.write_all(chunk.as_bytes()).is_ok() {}
    });
    let before = server.failures("too_large");
    server.wait_until("the endless chunked body is aborted", |server| server.failures("too_large") > before);
    let bundle_6 = server.node.bundle(6, ALSO_B);
    server.set_handler(serve(bundle_6, "six"));
    server.wait_active(6);
}

#[test]
fn rejects_304_to_unconditional_request() {
    let server = BundleServer::start(|_, stream| respond(stream, "304 Not Modified", "", b""));
    server.wait_until("the 304 counts as a failure", |server| server.failures("server_status") >= 2);
    assert_eq!(server.node.active_serial(), None);
    assert!(server.feed.status(SystemTime::now()).last_error.is_some(), "the failure should be reported");
    let bundle_5 = server.node.bundle(5, ONLY_A);
    server.set_handler(serve(bundle_5, "five"));
    server.wait_active(5);
    // A rejected bundle's ETag is not kept, so a 304 from a cache cannot mask the failure.
    server.set_handler(serve(b"not a bundle".to_vec(), "bad"));
    server.wait_rejected("bad_archive");
    let before = server.failures("server_status");
    server.set_handler(|_, stream| respond(stream, "304 Not Modified", "", b""));
    server.wait_until("the 304 counts as a failure again", |server| server.failures("server_status") > before);
    assert!(server.feed.status(SystemTime::now()).last_error.is_some(), "the failure should still be reported");
}

#[test]
fn reactivates_policy_after_clock_jump() {
    let server = server_with_serial_5();
    let far_future = SystemTime::now() + Duration::from_secs(2_000_000 * HOUR);
    assert_eq!(server.feed.poll(far_future), FeedOutcome::Expired);
    server.wait_active(5);
}

#[test]
fn keeps_bundle_when_server_is_unavailable() {
    let server = BundleServer::with_timing(fast_timing(), |_, stream| drop(stream));
    server.set_handler(serve(server.node.bundle(5, ONLY_A), "five"));
    server.wait_active(5);
    let held = Arc::new(Mutex::new(Vec::new()));
    let held_by_handler = Arc::clone(&held);
    server.set_handler(move |_, stream| held_by_handler.lock().unwrap().push(stream));
    server.wait_rejected("server_timeout");
    held.lock().unwrap().clear();
    std::fs::remove_file(server.node.dir.path().join("server.sock")).unwrap();
    server.wait_rejected("server_unreachable");
}
