//! Fetching bundles over HTTP: long polling, rejection of bad responses, and retry with backoff.

use std::io::Write;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use nova_supervisor::policy::bundles::{BundleFeed, FeedOutcome, FetchTiming};
use nova_supervisor_config::{BundleSource, HttpSource, ServiceTransport, ServiceUrl};
use nova_testkit::bundles::{
    ALSO_B, BundleFixture, HOUR, KEY_ID, NODE, ONLY_A, Signer, X_READS_A, X_READS_B, fast_timing, signed_bundle,
};
use nova_testkit::{TIMEOUT, read_raw_head};
use tokio::runtime::Runtime;

use crate::spawn_on_new_runtime;

type Handler = Box<dyn FnMut(&str, UnixStream) + Send>;

/// A node whose bundle feed polls a server.
pub(crate) struct BundleClient {
    pub(crate) node: BundleFixture,
    feed: Arc<BundleFeed>,
    _runtime: Runtime,
}

impl BundleClient {
    pub(crate) fn start(mut node: BundleFixture, source: HttpSource, timing: FetchTiming) -> Self {
        node.config.source = BundleSource::Http(source);
        let feed = Arc::new(node.feed().with_timing(timing));
        feed.start(SystemTime::now());
        Self { _runtime: spawn_on_new_runtime(Arc::clone(&feed).watch().unwrap()), node, feed }
    }

    pub(crate) fn wait_until(&self, description: &str, done: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !done() {
            assert!(Instant::now() < deadline, "{description}: {:?}", self.feed.status(SystemTime::now()));
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub(crate) fn wait_active(&self, serial: u64) {
        self.wait_until("the bundle is active", || self.node.active_serial() == Some(serial));
    }

    fn wait_rejected(&self, reason: &str) {
        self.wait_until(reason, || self.failures(reason) > 0);
        assert_eq!(self.node.active_serial(), Some(5), "the previous bundle must stay active");
        assert!(self.node.allows(X_READS_A) && !self.node.allows(X_READS_B));
    }

    pub(crate) fn failures(&self, reason: &str) -> u64 {
        self.feed.status(SystemTime::now()).failures.get(reason).copied().unwrap_or(0)
    }
}

/// A bundle server with a replaceable handler and a request log.
struct BundleServer {
    requests: Arc<Mutex<Vec<(Instant, String)>>>,
    handler: Arc<Mutex<Handler>>,
}

impl BundleServer {
    fn start(handler: impl FnMut(&str, UnixStream) + Send + 'static) -> (Self, BundleClient) {
        // A short timeout would interrupt large downloads on a busy machine.
        Self::with_timing(FetchTiming { timeout: TIMEOUT, ..fast_timing() }, handler)
    }

    fn with_timing(
        timing: FetchTiming,
        handler: impl FnMut(&str, UnixStream) + Send + 'static,
    ) -> (Self, BundleClient) {
        let node = BundleFixture::with_clock(SystemTime::now());
        let socket = node.dir.path().join("server.sock");
        let url = ServiceUrl {
            transport: ServiceTransport::Unix(socket.clone()),
            authority: "localhost".to_owned(),
            path: "/bundles/node-1".to_owned(),
        };

        let source = HttpSource { url, ca: None, client: None, token_file: None, poll_wait: Duration::from_secs(2) };
        let listener = UnixListener::bind(&socket).unwrap();
        let requests = Arc::<Mutex<Vec<(Instant, String)>>>::default();
        let handler: Arc<Mutex<Handler>> = Arc::new(Mutex::new(Box::new(handler)));

        let log = Arc::clone(&requests);
        let shared_handler = Arc::clone(&handler);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { return };
                let head = read_raw_head(&mut stream).unwrap_or_default().to_ascii_lowercase();
                log.lock().unwrap().push((Instant::now(), head.clone()));
                (shared_handler.lock().unwrap())(&head, stream);
            }
        });

        (Self { requests, handler }, BundleClient::start(node, source, timing))
    }

    fn set_handler(&self, handler: impl FnMut(&str, UnixStream) + Send + 'static) {
        *self.handler.lock().unwrap() = Box::new(handler);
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
fn server_with_serial_5() -> (BundleServer, BundleClient) {
    let (server, client) = BundleServer::start(|_, stream| drop(stream));
    server.set_handler(serve(client.node.bundle(5, ONLY_A), "five"));
    client.wait_active(5);
    (server, client)
}

#[test]
fn long_polls_with_etag() {
    let (server, client) = server_with_serial_5();
    client.wait_until("requests carry the ETag", || {
        server.requests.lock().unwrap().iter().filter(|(_, head)| head.contains("if-none-match: \"five\"")).count() >= 3
    });
    let requests = server.requests.lock().unwrap().clone();
    assert!(requests.iter().all(|(_, head)| head.starts_with("get /bundles/node-1 ")), "{requests:?}");
    assert!(requests.iter().all(|(_, head)| head.contains("prefer: modes=snapshot;wait=2\r\n")), "{requests:?}");
    assert_eq!(client.feed.status(SystemTime::now()).last_error, None);
    assert_eq!(client.node.activated.lock().unwrap().len(), 1, "the bundle should be activated once");

    server.set_handler(serve(client.node.bundle(6, ALSO_B), "six"));
    client.wait_active(6);
    assert!(client.node.allows(X_READS_B));
}

#[test]
fn rejects_truncated_and_forged_bundles() {
    let (server, client) = server_with_serial_5();
    let bundle_6 = client.node.bundle(6, ALSO_B);
    let half = bundle_6[..bundle_6.len() / 2].to_vec();
    server.set_handler(serve(half, "half"));
    client.wait_rejected("bad_archive");

    // The connection closes in the middle of the body.
    let body = bundle_6.clone();
    server.set_handler(move |_, mut stream| {
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
        let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&body[..body.len() / 2]));
    });

    client.wait_rejected("server_unreachable");
    let forged = signed_bundle(&Signer::new(KEY_ID).signing, NODE, 6, ALSO_B, 1_000_000 * HOUR);
    server.set_handler(serve(forged, "forged"));
    client.wait_rejected("bad_signature");
    server.set_handler(serve(bundle_6, "six"));
    client.wait_active(6);
}

#[test]
fn retries_errors_redirects_and_huge_bodies() {
    let (server, client) = server_with_serial_5();
    server.set_handler(|_, stream| respond(stream, "500 Internal Server Error", "", b"no"));
    client.wait_until("the feed retries", || client.failures("server_status") >= 6);
    client.wait_rejected("server_status");
    let requests = server.requests.lock().unwrap().clone();
    let gaps: Vec<_> = requests.windows(2).map(|pair| pair[1].0 - pair[0].0).rev().take(2).collect();
    assert!(gaps.iter().all(|gap| *gap >= Duration::from_millis(80)), "retries should back off: {gaps:?}");

    server.set_handler(|_, stream| respond(stream, "302 Found", "Location: http://127.0.0.1/other\r\n", b""));
    client.wait_rejected("server_redirect");
    server.set_handler(|_, mut stream| {
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n");
    });
    client.wait_rejected("too_large");

    server.set_handler(|_, mut stream| {
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        let chunk = format!("100000\r\n{}\r\n", "x".repeat(0x10_0000));
        while stream.write_all(chunk.as_bytes()).is_ok() {}
    });

    let before = client.failures("too_large");
    client.wait_until("the endless chunked body is aborted", || client.failures("too_large") > before);
    server.set_handler(serve(client.node.bundle(6, ALSO_B), "six"));
    client.wait_active(6);
}

#[test]
fn rejects_304_to_unconditional_request() {
    let (server, client) = BundleServer::start(|_, stream| respond(stream, "304 Not Modified", "", b""));
    client.wait_until("the 304 counts as a failure", || client.failures("server_status") >= 2);
    assert_eq!(client.node.active_serial(), None);
    assert!(client.feed.status(SystemTime::now()).last_error.is_some(), "the failure should be reported");

    server.set_handler(serve(client.node.bundle(5, ONLY_A), "five"));
    client.wait_active(5);

    // A rejected bundle is fetched again without its ETag, so a 304 from a cache cannot mask the failure.
    server.set_handler(serve(b"not a bundle".to_vec(), "bad"));
    client.wait_rejected("bad_archive");
    let before = client.failures("server_status");
    server.set_handler(|_, stream| respond(stream, "304 Not Modified", "", b""));
    client.wait_until("the 304 counts as a failure again", || client.failures("server_status") > before);
    assert!(client.feed.status(SystemTime::now()).last_error.is_some(), "the failure should still be reported");
}

#[test]
fn reactivates_policy_after_clock_jump() {
    let (_server, client) = server_with_serial_5();
    let far_future = SystemTime::now() + Duration::from_secs(2_000_000 * HOUR);
    assert_eq!(client.feed.poll(far_future), FeedOutcome::Expired);
    client.wait_active(5);
}

#[test]
fn keeps_bundle_when_server_is_unavailable() {
    let (server, client) = BundleServer::with_timing(fast_timing(), |_, stream| drop(stream));
    server.set_handler(serve(client.node.bundle(5, ONLY_A), "five"));
    client.wait_active(5);
    let held = Arc::new(Mutex::new(Vec::new()));
    let held_by_handler = Arc::clone(&held);
    server.set_handler(move |_, stream| held_by_handler.lock().unwrap().push(stream));
    client.wait_rejected("server_timeout");
    held.lock().unwrap().clear();
    std::fs::remove_file(client.node.dir.path().join("server.sock")).unwrap();
    client.wait_rejected("server_unreachable");
}

#[test]
fn keeps_long_polling_after_bare_304() {
    let timing = FetchTiming { interval: Duration::from_hours(1), ..fast_timing() };
    let (server, client) = BundleServer::with_timing(timing, |_, stream| drop(stream));
    server.set_handler(serve(client.node.bundle(5, ONLY_A), "five"));
    client.wait_active(5);

    server.set_handler(|_, stream| respond(stream, "304 Not Modified", "", b""));
    server.requests.lock().unwrap().clear();
    client.wait_until("the feed polls again", || server.requests.lock().unwrap().len() >= 3);
}

#[test]
fn polls_on_one_connection_until_it_closes() {
    let (server, client) = server_with_serial_5();
    let failures = client.failures("server_unreachable");

    // Each connection is closed without notice after five polls.
    let polls = Arc::<Mutex<Vec<usize>>>::default();
    let log = Arc::clone(&polls);
    server.set_handler(move |_, mut stream| {
        let mut count = 1;
        respond(stream.try_clone().unwrap(), "304 Not Modified", "", b"");
        while count < 5 && read_raw_head(&mut stream).is_ok_and(|head| !head.is_empty()) {
            respond(stream.try_clone().unwrap(), "304 Not Modified", "", b"");
            count += 1;
        }
        log.lock().unwrap().push(count);
    });

    client.wait_until("three connections have ended", || polls.lock().unwrap().len() >= 3);
    assert_eq!(polls.lock().unwrap()[..3], [5, 5, 5]);
    assert_eq!(client.failures("server_unreachable"), failures);
}

#[test]
fn replacement_of_rejected_bundle_skips_backoff() {
    let hour = Duration::from_hours(1);
    let timing = FetchTiming { initial_backoff: hour, max_backoff: hour, timeout: TIMEOUT, ..fast_timing() };
    let (server, client) = BundleServer::with_timing(timing, serve(b"not a bundle".to_vec(), "bad"));

    client.wait_until("the feed polls again", || server.requests.lock().unwrap().len() >= 3);
    assert_eq!(client.failures("bad_archive"), 1);
    assert!(client.feed.status(SystemTime::now()).last_error.is_some(), "a 304 should not clear the failure");

    server.set_handler(serve(client.node.bundle(5, ONLY_A), "five"));
    client.wait_active(5);
}
