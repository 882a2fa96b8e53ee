//! Servers that respond before they have read the request body.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use nova_testkit::http::h2::{CANCEL, Event, H2Conn, NO_ERROR, request_headers};
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, TIMEOUT, Upstream, header, read_head, read_response,
    yaml_patch,
};
use serde_json::json;

use super::support::{PLAIN_PORT, proxy_request, start, start_api_host};

const ACCEPTED: &str = "HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n";
const WORKLOAD: &str = "http://service-a:8443/v1/orders/1";
const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;

/// Sends `response` to each head, calls `before_reading`, and reports how much of the body it then receives.
fn respond_first(
    mut stream: impl Read + Write,
    response: &str,
    before_reading: impl Fn(),
    sizes: &mpsc::Sender<usize>,
) {
    while let Ok(head) = read_head(&mut stream) {
        stream.write_all(response.as_bytes()).unwrap();
        before_reading();

        let length = header(&head, "content-length").map_or(0, |length| length.parse().unwrap());
        let mut body = Vec::new();
        let _ = (&mut stream).take(length).read_to_end(&mut body);
        let _ = sizes.send(body.len());
    }
}

/// Makes service-a [`respond_first`].
fn serve_app(
    node: &Node,
    response: &'static str,
    before_reading: impl Fn() + Send + Sync + 'static,
) -> Receiver<usize> {
    let (sender, sizes) = mpsc::channel();
    node.guest(POD_A).serve(move |link, _| respond_first(link, response, &before_reading, &sender));
    sizes
}

/// Returns a request for `target` up to the first of its `length` bytes.
fn upload_start(target: &str, length: usize) -> String {
    let host = target.split('/').nth(2).filter(|_| target.starts_with("http")).unwrap_or("a");
    format!("PUT {target} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n{{")
}

#[track_caller]
fn assert_uploads_after_response(mut client: impl Read + Write, target: &str, sizes: &Receiver<usize>) {
    // The second is above the limit for rejected uploads.
    for length in [2000, 9 << 20, 2] {
        client.write_all(upload_start(target, length).as_bytes()).and_then(|()| client.flush()).unwrap();
        let response = read_response(&mut client).unwrap();
        assert_eq!((response.status, response.header("connection")), (202, None), "{target}");
        assert!(!response.head.contains("x-nova"), "{response:?}");

        client.write_all(&vec![b'q'; length - 1]).and_then(|()| client.flush()).unwrap();
        assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(length), "{target}");
    }
}

/// Starts an HTTP/2 upload to service-a, and waits for its response.
fn start_http2_upload(node: &Node, status: u16) -> H2Conn<nova_testkit::TlsClient> {
    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    h2.headers(1, &request_headers("PUT", "/v1/orders/1"), false);
    assert_eq!(h2.read_response(1).status(), status);
    h2
}

#[test]
fn uploads_while_response_is_blocked() {
    const LEN: usize = 16 << 20;

    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let Ok(_) = read_head(&mut link) else { return };
        let mut writer = link.duplicate();
        std::thread::spawn(move || {
            writer.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {LEN}\r\n\r\n"));
            writer.send(vec![b'r'; LEN]);
        });
        link.read_exact(&mut vec![0; LEN]).unwrap();
    });

    // This client reads nothing until it has sent everything.
    let mut client = node.connect_https();
    client.send(format!("PUT /v1/orders/1 HTTP/1.1\r\nHost: a\r\nContent-Length: {LEN}\r\n\r\n"));
    client.write_all(&vec![b'q'; LEN]).unwrap();
    assert_eq!(client.read_response().unwrap().body.len(), LEN);
}

#[test]
fn accepted_upload_continues() {
    let node = start();
    let sizes = serve_app(&node, ACCEPTED, || {});
    assert_uploads_after_response(node.connect_https(), "/v1/orders/1", &sizes);
    assert_uploads_after_response(node.connect_proxy(POD_X), WORKLOAD, &sizes);

    let (sender, sizes) = mpsc::channel();
    let host = Upstream::start(&node.addr(80, 8080), move |tcp| respond_first(tcp, ACCEPTED, || {}, &sender));
    assert_uploads_after_response(node.connect_proxy(POD_X), "http://plain.test:8080/", &sizes);
    assert!(host.accepted() < 3, "the connection should be reused");

    let records = node.expect_records(12, &[("kind", "request"), ("close", "done")]);
    assert_eq!(records.iter().filter(|record| record["bytes_in"] == 9 << 20).count(), 4);
}

#[test]
fn accepted_upload_survives_pause() {
    let node = start();
    let sizes = serve_app(&node, ACCEPTED, || {});

    let mut client = node.connect_proxy(POD_X);
    assert_eq!(client.round_trip(upload_start(WORKLOAD, 5)).status, 202);
    std::thread::sleep(Duration::from_secs(3));

    client.send("last");
    assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(5));
}

#[test]
fn upload_outlasts_http1_client() {
    let node = start();
    let has_closed = Arc::new(Barrier::new(2));
    let barrier = Arc::clone(&has_closed);
    let sizes = serve_app(&node, ACCEPTED, move || _ = barrier.wait());

    // The client fills every buffer on the way, and its body ends just behind them.
    for length in [200_000, 300_000, 400_000] {
        let mut client = node.connect_tcp(PLAIN_PORT).unwrap();
        client.write_all(upload_start("/v1/orders/1", length).as_bytes()).unwrap();
        assert_eq!(read_response(&mut client).unwrap().status, 202);

        client.write_all(&vec![b'q'; length - 1]).unwrap();
        drop(client);
        std::thread::sleep(Duration::from_millis(200));

        has_closed.wait();
        assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(length));
    }
    node.expect_records(3, &[("kind", "request"), ("close", "done")]);
}

/// Uploads a body that the app has acknowledged and not read, and closes the connection.
fn abandon_http2_upload(node: &Node) -> (Arc<Barrier>, Receiver<usize>) {
    let may_read = Arc::new(Barrier::new(2));
    let barrier = Arc::clone(&may_read);
    let sizes = serve_app(node, ACCEPTED, move || _ = barrier.wait());

    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    h2.headers(1, &[request_headers("PUT", "/v1/orders/1"), vec![("content-length", "240000")]].concat(), false);
    assert_eq!(h2.read_response(1).status(), 202);

    (1..=15).for_each(|frame| h2.data(1, &[b'q'; 16_000], frame == 15));
    h2.io.close_notify();
    assert!(io::copy(&mut h2.io, &mut io::sink()).is_ok());
    (may_read, sizes)
}

/// Starts a node on which that body takes five seconds to pass.
fn start_throttled() -> Node {
    Node::start_with(NodeOptions::default().with_limits("service-a", json!({"bytes_per_second": 40_000})))
}

#[test]
fn upload_outlasts_http2_client() {
    let node = start_throttled();
    let (may_read, sizes) = abandon_http2_upload(&node);

    may_read.wait();
    assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(240_000));
    node.expect_record(&[("kind", "request"), ("close", "done")]);
}

#[test]
fn revokes_upload_that_outlasts_client() {
    let node = Node::start_with(NodeOptions::default().with_limits("service-a", json!({"bytes_per_second": 1000})));
    let _app = abandon_http2_upload(&node);

    node.publish(&yaml_patch::edit_rule(nova_testkit::RULES, "x-to-a", json!({"http": {"methods": ["GET"]}})));
    node.expect_record(&[("kind", "request"), ("close", "policy_revoked")]);
}

#[test]
fn cut_upload_is_not_done() {
    let node = Node::start_with(NodeOptions::default().with_limits("service-a", json!({"body_timeout_ms": 1500})));
    let cut = [("kind", "request"), ("close", "upload_cut")];
    let start_upload = || {
        let mut client = node.connect_https();
        assert_eq!(client.round_trip(upload_start("/v1/orders/1", 10)).status, 202);
        client
    };

    let sizes = serve_app(&node, ACCEPTED, || {});
    start_upload().tcp().shutdown(Shutdown::Both).unwrap();
    assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(1), "the client has left");

    let _stalled = start_upload();
    assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(1), "the client has stalled");
    node.expect_records(2, &cut);

    node.guest(POD_A).serve(|mut link, _| _ = read_head(&mut link).map(|_| link.send(ACCEPTED)));
    let _open = start_http2_upload(&node, 202);
    assert!(node.expect_records(3, &cut).iter().all(|record| record["status"] == 202), "the app has closed");
}

#[test]
fn announces_server_close() {
    let node = start();
    let sizes = serve_app(&node, "HTTP/1.1 202 Accepted\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", || {});

    let mut client = node.connect_proxy(POD_X);
    assert_eq!(client.round_trip(upload_start(WORKLOAD, 5)).header("connection").as_deref(), Some("close"));

    client.send("last");
    assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(5));
}

#[test]
fn slow_reader_delays_no_other_call() {
    let node = Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() });
    let _sizes = serve_app(&node, ACCEPTED, || std::thread::sleep(2 * TIMEOUT));
    let mut client = node.connect_proxy(POD_X);

    // The body fits into the buffers between the supervisors, and not into those before the app.
    assert_eq!(client.round_trip(upload_start(WORKLOAD, 600_000)).status, 202);
    client.send(vec![b'q'; 600_000 - 1]);
    node.expect_record(&[("kind", "request"), ("direction", "egress"), ("close", "done")]);

    let response = proxy_request(&mut node.connect_proxy(POD_X), "GET", WORKLOAD, "\r\n");
    assert_eq!(response.status, 202);

    let record = node.expect_record(&[("direction", "egress"), ("method", "GET")]);
    assert!(record["dest_skipped"].is_null(), "{record}");
}

#[test]
fn limits_rejected_upload() {
    let node = start();
    let sizes = serve_app(&node, "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n", || {});

    let mut client = node.connect_https();
    let response = client.round_trip(upload_start("/v1/orders/1", 10));
    assert_eq!((response.status, response.header("connection").as_deref()), (413, Some("close")));
    assert_eq!(sizes.recv_timeout(TIMEOUT), Ok(1), "a pause should end the upload");

    node.guest(POD_A).serve(|mut link, _| {
        let Ok(_) = read_head(&mut link) else { return };
        link.send("HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n");
        let _ = link.read_remaining();
    });

    let mut h2 = start_http2_upload(&node, 413);
    assert_eq!(h2.next_event().unwrap(), Event::Reset { stream: 1, code: NO_ERROR });

    // curl gives up by ending the stream short of its length.
    h2.headers(3, &[request_headers("PUT", "/v1/orders/1"), vec![("content-length", "10")]].concat(), false);
    assert_eq!(h2.read_response(3).status(), 413);
    h2.data(3, b"", true);
    node.expect_records(3, &[("kind", "request"), ("close", "upload_cut")]);
}

/// Starts an HTTP/2 host that sends `status` at once and grants no window until `opens_window`, and posts four bytes.
fn post_to_closed_window(
    status: &'static str,
    opens_window: bool,
) -> (Node, TlsUpstream, GuestStream, Receiver<Event>) {
    let node = Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() });
    let (sender, events) = mpsc::channel();
    let upstream = start_api_host(&node, &["h2"], move |_, tls| {
        let mut h2 = H2Conn::server(tls).unwrap();
        h2.settings(&[(SETTINGS_INITIAL_WINDOW_SIZE, 0)]);

        while let Ok(event) = h2.next_event() {
            let Event::Headers { stream, end, .. } = event else {
                let _ = sender.send(event);
                continue;
            };

            h2.headers(stream, &[(":status", status)], true);
            if opens_window && !end {
                std::thread::sleep(Duration::from_millis(1500));
                h2.window_update(stream, 4);
            }
        }
    });

    // After the first response, the window is known to be closed.
    let mut link = node.connect_proxy(POD_X);
    for (method, tail) in [("GET", "\r\n"), ("POST", "Content-Length: 4\r\n\r\nbody")] {
        let response = proxy_request(&mut link, method, "http://api.test:9443/v1/a", tail);
        assert_eq!(response.status.to_string(), status);
    }
    (node, upstream, link, events)
}

#[test]
fn accepted_upload_waits_for_window() {
    let (node, _upstream, _link, events) = post_to_closed_window("202", true);
    assert_eq!(events.recv_timeout(TIMEOUT), Ok(Event::Data { stream: 3, bytes: b"body".into(), end: true }));
    node.expect_record(&[("method", "POST"), ("close", "done")]);
}

#[test]
fn rejection_cancels_queued_upload() {
    let (node, _upstream, _link, events) = post_to_closed_window("413", false);
    assert_eq!(events.recv_timeout(TIMEOUT), Ok(Event::Reset { stream: 3, code: CANCEL }));
    node.expect_record(&[("method", "POST"), ("close", "upload_cut")]);
}

#[test]
fn client_may_finish_sending_first() {
    const LEN: usize = 32 << 20;

    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| {
        read_head(&mut stream).unwrap();
        stream.write_all(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n").unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    });

    // Like Python's http.client, this client fails on a write error without looking for a response.
    let mut link = node.connect_proxy(POD_X);
    link.send(format!("PUT http://plain.test:8080/ HTTP/1.1\r\nHost: a\r\nContent-Length: {LEN}\r\n\r\n"));
    link.write_all(&vec![b'q'; LEN]).unwrap();
    assert_eq!(read_response(&mut link).unwrap().status, 401);
}
