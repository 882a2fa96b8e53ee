//! Answers that break off or turn bad after their head: a caller never takes one for whole. Also how answers are judged.

use std::io::{Read, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use nova_testkit::{POD_A, HTTPS_PORT, GuestStream, NodeOptions, RULES, dial, read_request, wait_until};

use super::support::{ORDER_REQUEST, Fixture, read_until_closed};

/// What the app does after its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterResponse {
    /// Goes on as if another request could come, and notes if one does.
    ExpectNoReuse,
    /// Goes on, and may be asked again.
    AllowReuse,
    /// Sends the same bytes until nobody takes them.
    Repeat,
    /// Ends the connection in good order.
    Close,
    /// Cuts the connection.
    Abort,
}

/// What the caller reads.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ClientResult {
    /// 502 with a text of the supervisor and nothing of the app.
    BadGateway,
    /// The begin of an answer, and an end that shows that it is not whole.
    Truncated,
    /// This status and body.
    Complete(u16, &'static str),
}

pub(crate) fn check_responses(fixture: &Fixture, cases: &[String], after: AfterResponse, expected: ClientResult) {
    for bytes in cases {
        check_response(fixture, bytes, after, expected);
    }
}

/// The app answers one request with `bytes` and all others honestly. The caller sees what it should, and callers after it,
/// which share its connections to the app, get honest answers.
#[track_caller]
pub(crate) fn check_response(fixture: &Fixture, bytes: &str, after: AfterResponse, expected: ClientResult) {
    let context: String = bytes.chars().take(200).collect();
    fixture.clear_requests();
    serve_once(fixture, bytes, after);
    // A certificate of its own each time: no connection to an app of an earlier case is left for this caller.
    let identity = fixture.node.svid("x");
    let mut tls = fixture.node.connect_mtls(Some(&identity), HTTPS_PORT).expect("connected");
    tls.send(ORDER_REQUEST);
    match (expected, tls.read_response()) {
        (ClientResult::BadGateway, Ok(response)) => {
            assert_eq!(response.status, 502, "{context:?}: {response:?}");
            assert!(response.text().contains(&response.decision_id()), "{context:?}: {response:?}");
            assert!(!format!("{}{}", response.head, response.text()).contains("EVIL"), "{context:?}: {response:?}");
        }
        (ClientResult::Complete(status, body), Ok(response)) => {
            assert_eq!((response.status, response.text().as_str()), (status, body), "{context:?}");
        }
        (ClientResult::Truncated, Err(_)) => {}
        (_, actual) => panic!("{context:?}: {expected:?} expected, got {actual:?}"),
    }
    if !matches!(expected, ClientResult::Truncated) {
        let next = tls.round_trip(ORDER_REQUEST);
        assert_eq!((next.status, next.text().as_str()), (200, "honest"), "after {context:?}");
    }
    let next = fixture.node.connect_mtls(Some(&identity), HTTPS_PORT).expect("connected").round_trip(ORDER_REQUEST);
    assert_eq!((next.status, next.text().as_str()), (200, "honest"), "after {context:?}");
    let requests = fixture.node.guest(POD_A).app.requests();
    assert!(!requests.iter().any(|request| request.starts_with("AGAIN ")), "{context:?}: {requests:#?}");
}

/// The app answers one request with `bytes`, all others honestly.
pub(crate) fn serve_once(fixture: &Fixture, bytes: &str, after: AfterResponse) {
    let pending_bytes = Mutex::new(Some(bytes.to_owned()));
    fixture.node.guest(POD_A).serve(move |mut link, app| {
        let mut has_sent_bytes = false;
        while let Ok(request) = read_request(&mut link) {
            let bytes = pending_bytes.lock().expect("no panic").take();
            app.record(&if has_sent_bytes && after == AfterResponse::ExpectNoReuse { format!("AGAIN {request}") } else { request });
            let Some(bytes) = bytes else {
                link.send("HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nhonest");
                continue;
            };
            has_sent_bytes = true;
            let sent = send_all(&mut link, &bytes, after);
            assert!(sent < 32 * 1024 * 1024, "{sent} bytes were taken");
            if matches!(after, AfterResponse::Close | AfterResponse::Abort | AfterResponse::Repeat) {
                return;
            }
        }
    });
}

fn send_all(link: &mut GuestStream, bytes: &str, after: AfterResponse) -> usize {
    let mut sent = 0;
    while link.write_all(bytes.as_bytes()).is_ok() {
        sent += bytes.len();
        if after != AfterResponse::Repeat || sent > 32 * 1024 * 1024 {
            break;
        }
    }
    if after == AfterResponse::Close {
        link.finish();
    }
    sent
}

const SIZED_PREFIX: &str = "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nbegin";
const CHUNKED_PREFIX: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nbegin\r\n";

fn assert_truncated(fixture: &Fixture, cases: &[String], after: AfterResponse) {
    check_responses(fixture, cases, after, ClientResult::Truncated);
}

#[test]
fn aborts_on_invalid_chunk() {
    let chunks = [
        "ffffffffffffffff\r\nEVIL",
        "10000000000000005\r\nEVIL",
        "4,a=b\r\nEVIL\r\n0\r\n\r\n",
        "4\nEVIL\r\n0\r\n\r\n",
        "4 4\r\nEVIL\r\n0\r\n\r\n",
        "-4\r\nEVIL\r\n0\r\n\r\n",
        "0x4\r\nEVIL\r\n0\r\n\r\n",
        "4\r\nEVILx\r\n0\r\n\r\n",
        "\r\n0\r\n\r\n",
        "0\r\n\n",
        "0\r\nEVIL\r\n\r\n",
    ];
    assert_truncated(&Fixture::start(), &chunks.map(|chunk| format!("{CHUNKED_PREFIX}{chunk}")), AfterResponse::ExpectNoReuse);
}

#[test]
fn aborts_on_invalid_trailers() {
    let fixture = Fixture::start();
    let trailers = [
        format!("X: {}\r\n\r\n", "y".repeat(9000)),
        format!("{}\r\n", "a: b\r\n".repeat(33)),
        "Content-Length: 4\r\n\r\n".to_owned(),
        "Transfer-Encoding: chunked\r\n\r\n".to_owned(),
        "Set-Cookie: EVIL\r\n\r\n".to_owned(),
        "X: y\r\n z\r\n\r\n".to_owned(),
        "X: y\n\r\n".to_owned(),
    ];
    assert_truncated(&fixture, &trailers.map(|trailer| format!("{CHUNKED_PREFIX}0\r\n{trailer}")), AfterResponse::ExpectNoReuse);
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, _| {
        let Ok(_) = read_request(&mut link) else { return };
        link.send(format!("{CHUNKED_PREFIX}0\r\n"));
        let sent = send_all(&mut link, "X-Endless: EVIL\r\n", AfterResponse::Repeat);
        assert!(sent < 32 * 1024 * 1024, "{sent} bytes were taken");
    });
    let mut tls = fixture.connect();
    tls.send(ORDER_REQUEST);
    assert!(tls.read_response().is_err());
    fixture.wait_until_idle();
}

#[test]
fn propagates_response_truncation() {
    for half_close in [true, false] {
        let fixture = Fixture::with(NodeOptions { half_close, ..NodeOptions::default() });
        let cases = [SIZED_PREFIX.to_owned(), CHUNKED_PREFIX.to_owned(), format!("{CHUNKED_PREFIX}4\r\nEV"), format!("{CHUNKED_PREFIX}0\r\n")];
        assert_truncated(&fixture, &cases, AfterResponse::Close);
        assert_truncated(&fixture, &cases, AfterResponse::Abort);
        let heads = ["", "HTTP/1.1 200 OK\r\nContent-Le", "HTTP/1.1 200 OK\r\nX: EVIL\r\n"].map(ToOwned::to_owned);
        check_responses(&fixture, &heads, AfterResponse::Close, ClientResult::BadGateway);
        check_responses(&fixture, &heads, AfterResponse::Abort, ClientResult::BadGateway);
        let records = fixture.node.wait_for_records(8, |record| {
            record["kind"] == "request" && record["reason"] == "upstream_closed" && record["status"] == 200
        });
        assert!(records.iter().all(|record| record["verdict"] == "error"), "{records:#?}");
    }
}

#[test]
fn eof_delimited_body_needs_clean_close() {
    // A link that carries records tells the two apart.
    let fixture = Fixture::with(NodeOptions { half_close: false, ..NodeOptions::default() });
    let bytes = "HTTP/1.1 200 OK\r\nX: y\r\n\r\nto the end";
    check_response(&fixture, bytes, AfterResponse::Close, ClientResult::Complete(200, "to the end"));
    check_response(&fixture, bytes, AfterResponse::Abort, ClientResult::Truncated);
}

const PLAIN_RULE: &str = "
  - id: outside-to-a-plain
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: plain}
    http: {methods: [GET], paths: ['/v1/orders/**']}
";

/// A node whose `service-a` also takes HTTP without TLS, on 8080.
pub(crate) fn with_plain_port() -> NodeOptions {
    let plan = NodeOptions::default().with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}");
    NodeOptions { rules: format!("{RULES}{PLAIN_RULE}"), ..plan }
}

#[test]
fn signals_truncation_to_http10_tls_client() {
    // HTTP/1.0 has no chunks: the end of the connection is the end of the answer, so a broken answer must end otherwise.
    let fixture = Fixture::start();
    for teardown in [AfterResponse::Abort, AfterResponse::Close] {
        serve_once(&fixture, CHUNKED_PREFIX, teardown);
        let mut tls = fixture.connect();
        tls.send(ORDER_REQUEST.replace("HTTP/1.1", "HTTP/1.0"));
        let mut received = Vec::new();
        let result = tls.read_to_end(&mut received);
        assert!(result.is_err(), "{teardown:?}: {:?}", String::from_utf8_lossy(&received));
    }
}

#[test]
fn resets_http10_client_on_truncation() {
    let fixture = Fixture::with(with_plain_port());
    let read_response = || {
        let mut tcp = send_http10_request(&fixture, 99);
        let mut received = Vec::new();
        let result = tcp.read_to_end(&mut received).map_err(|error| error.kind());
        (result.map(|_| ()), String::from_utf8_lossy(&received).into_owned())
    };
    for teardown in [AfterResponse::Abort, AfterResponse::Close] {
        serve_once(&fixture, CHUNKED_PREFIX, teardown);
        let (result, received) = read_response();
        assert_eq!(result, Err(std::io::ErrorKind::ConnectionReset), "{teardown:?}: {received:?}");
    }
    serve_once(&fixture, &format!("{CHUNKED_PREFIX}0\r\n\r\n"), AfterResponse::Close);
    let (result, received) = read_response();
    assert!(result.is_ok() && received.ends_with("\r\n\r\nbegin"), "{result:?} {received:?}");
    // The same when the supervisor cuts it. Another address has its own connections to the app.
    serve_once(&fixture, CHUNKED_PREFIX, AfterResponse::ExpectNoReuse);
    let mut tcp = send_http10_request(&fixture, 98);
    let mut partial = Vec::new();
    while !partial.ends_with(b"begin") {
        let mut byte = [0];
        tcp.read_exact(&mut byte).expect("the begin of an answer");
        partial.extend(byte);
    }
    fixture.node.publish(RULES);
    let result = tcp.read(&mut [0; 8]).map_err(|error| error.kind());
    assert_eq!(result, Err(std::io::ErrorKind::ConnectionReset));
}

/// Asks in HTTP/1.0 where there is no TLS.
fn send_http10_request(fixture: &Fixture, source: u8) -> std::net::TcpStream {
    let mut tcp = dial(&fixture.node.ip(source), &format!("{}:8080", fixture.node.ip(21))).expect("connected");
    tcp.write_all(ORDER_REQUEST.replace("HTTP/1.1", "HTTP/1.0").as_bytes()).expect("sent");
    tcp
}

#[test]
fn propagates_request_truncation() {
    let fixture = Fixture::start();
    let heads = ["Content-Length: 100\r\n\r\nbegin", "Transfer-Encoding: chunked\r\n\r\n5\r\nbegin\r\n"];
    for (index, framing) in heads.into_iter().enumerate() {
        for close_notify in [true, false] {
            let mut tls = fixture.connect();
            tls.send(format!("{}{framing}", super::support::POST_HEAD));
            if close_notify {
                tls.close_notify();
                assert!(!read_until_closed(&mut tls).starts_with("HTTP/1.1 200"));
            }
            drop(tls);
            fixture.wait_until_idle();
            wait_until("the app sees the end", || !fixture.node.guest(POD_A).app.requests().is_empty());
            let requests = fixture.node.guest(POD_A).app.requests();
            assert!(requests.iter().all(|request| request.starts_with("PART OF ")), "{index}: {requests:?}");
            fixture.clear_requests();
        }
    }
    fixture.assert_still_serves();
}

#[test]
fn closes_app_connection_on_disconnect() {
    let fixture = Fixture::start();
    let waiting = std::sync::Arc::<AtomicUsize>::default();
    let count = waiting.clone();
    fixture.node.guest(POD_A).serve(move |mut link, _| {
        if read_request(&mut link).is_ok() {
            count.fetch_add(1, Ordering::SeqCst);
            link.wait_closed();
            count.fetch_sub(1, Ordering::SeqCst);
        }
    });
    let clients: Vec<_> = (0..5)
        .map(|_| {
            let mut tls = fixture.connect();
            tls.send(ORDER_REQUEST);
            tls
        })
        .collect();
    wait_until("all requests are at the app", || waiting.load(Ordering::SeqCst) == 5);
    drop(clients);
    wait_until("no request is at the app", || waiting.load(Ordering::SeqCst) == 0);
    fixture.wait_until_idle();
}
