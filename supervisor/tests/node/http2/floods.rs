//! HTTP/2 denial-of-service attacks.
//!
//! Each attack must be bounded or terminated with the right error code, cause limited work in the supervisor and the
//! app, and leave other endpoints unaffected.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use nova_testkit::http::h2::{
    CANCEL, CONTINUATION, DATA, END_HEADERS, ENHANCE_YOUR_CALM, Event, H2Conn, HEADERS, PING, PREFACE, PRIORITY,
    REFUSED_STREAM, RST_STREAM, SETTINGS, WINDOW_UPDATE, encode_frame, find_field, request_headers,
};
use nova_testkit::{Node, NodeOptions, POD_A, TlsClient, assert_fields, hpack_encode, read_request, wait_until};
use serde_json::json;

use super::support::{self, connect_plaintext, head_with};

/// Returns the node options with an additional rule for a bystander endpoint.
fn options() -> NodeOptions {
    let rule = "  - id: x-to-b
    tenant: t
    from: {workload: x}
    to: {workload: b, port: https}
    http: {methods: [GET], paths: ['/**']}
";
    support::options().with_rules(rule)
}

fn connect(node: &Node) -> H2Conn<TcpStream> {
    H2Conn::client(connect_plaintext(node))
}

/// Asserts that another workload on the node still serves requests.
fn assert_bystander_serves(node: &Node) {
    let address = node.addr(31, 8443);
    let mut tls = TlsClient::connect(&node.ip(99), &address, Some(&node.svid("x"))).unwrap();
    assert_eq!(tls.round_trip("GET / HTTP/1.1\r\nHost: b.t.nova\r\n\r\n").status, 200);
}

fn resident_bytes(node: &Node) -> u64 {
    let statm = std::fs::read_to_string(format!("/proc/{}/statm", node.pid)).unwrap();
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap() * rustix::param::page_size() as u64
}

/// Sends `bytes` about `times` times, stopping early if a write fails.
fn flood(h2: &mut H2Conn<TcpStream>, bytes: &[u8], times: usize) {
    let batch = bytes.repeat(64.min(times));
    for _ in 0..times.div_ceil(64) {
        if h2.try_send_raw(&batch).is_err() {
            return;
        }
    }
}

fn assert_enhance_your_calm(node: &Node, mut h2: H2Conn<TcpStream>, details: &[&str]) {
    assert_eq!(h2.read_goaway(), Some(ENHANCE_YOUR_CALM), "{details:?}");
    drop(h2);
    let record = node.expect_record(&[("kind", "connection"), ("dest_host", "plain")]);
    let detail = record["detail"].as_str().unwrap_or_default();

    // Requests sent before the flood may have been served.
    let is_failure = record["verdict"] == "deny" || record["verdict"] == "error";
    assert!(details.contains(&detail) && is_failure && record["reason"] == "malformed", "{record}");
    assert_bystander_serves(node);
    node.wait_idle(&["service-a"]);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn stops_control_frame_floods() {
    let floods = [
        (encode_frame(SETTINGS, 0, 0, &[]), "settings_flood"),
        (encode_frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 255, 255]), "settings_flood"),
        (encode_frame(PING, 0, 0, &[0; 8]), "control_flood"),
        (encode_frame(PING, 1, 0, &[0; 8]), "control_flood"),
        (encode_frame(PRIORITY, 0, 7, &[0, 0, 0, 0, 9]), "control_flood"),
        (encode_frame(WINDOW_UPDATE, 0, 0, &[0, 0, 0, 1]), "control_flood"),
        (encode_frame(0xee, 0, 0, &[]), "control_flood"),
    ];
    for (bytes, detail) in floods {
        let node = Node::start_with(options());
        let mut h2 = connect(&node);
        flood(&mut h2, &bytes, 20_000);
        assert_enhance_your_calm(&node, h2, &[detail]);
        assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
    }
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn stops_empty_data_flood() {
    let node = Node::start_with(options());
    let mut h2 = connect(&node);
    h2.headers(1, &request_headers("POST", "/v1/orders/1"), false);
    let before = resident_bytes(&node);
    flood(&mut h2, &encode_frame(DATA, 0, 1, &[]), 1_000_000);
    assert_enhance_your_calm(&node, h2, &["control_flood", "h2_flood"]);
    assert!(resident_bytes(&node) < before + (8 << 20), "{before} {}", resident_bytes(&node));
    assert_eq!(node.guest(POD_A).app.requests(), [""; 0], "the app should not receive a complete request");
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn stops_rapid_reset() {
    let node = Node::start_with(options());
    let mut h2 = connect(&node);

    let block = hpack_encode(&request_headers("GET", "/v1/orders/1"));
    let mut stream = 1;
    while stream < 100_000 {
        let mut batch = Vec::new();
        for _ in 0..50 {
            batch.extend(encode_frame(HEADERS, END_HEADERS | 1, stream, &block));
            batch.extend(encode_frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
            stream += 2;
        }

        if h2.try_send_raw(&batch).is_err() {
            break;
        }
    }

    assert_enhance_your_calm(&node, h2, &["h2_flood", "reset_flood"]);
    let decisions = node.audit_matching(|record| record["kind"] == "request").len();

    // A client may cancel all the streams that it can have open, which are 4096.
    assert!(decisions < 2 * 4096, "{decisions} decisions");
    assert!(node.guest(POD_A).app.requests().len() < 1000);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn stops_repeated_resets_of_one_stream() {
    let node = Node::start_with(options());
    let mut h2 = connect(&node);
    h2.headers(1, &request_headers("POST", "/v1/orders/1"), false);
    flood(&mut h2, &encode_frame(RST_STREAM, 0, 1, &CANCEL.to_be_bytes()), 20_000);
    assert_enhance_your_calm(&node, h2, &["h2_flood", "control_flood", "reset_flood"]);
    let decisions = node.audit_matching(|record| record["kind"] == "request").len();
    assert!(decisions <= 1, "{decisions} decisions");
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn survives_resets_of_forwarded_streams() {
    let node = Node::start_with(options().with_limits("service-a", json!({"max_connections": 256})));
    // The app reads requests but never responds.
    node.guest(POD_A).serve(|mut link, app| {
        if let Ok(request) = read_request(&mut link) {
            app.record(&request);
            let _ = link.read(&mut [0; 16]);
        }
    });

    let mut h2 = connect(&node);
    for round in 0..20 {
        let streams = (100 * round..100 * (round + 1)).map(|n| 1 + 2 * n);
        for stream in streams.clone() {
            h2.headers(stream, &request_headers("GET", "/v1/orders/1"), true);
        }

        let expected = 100 * (round as usize + 1);
        wait_until("the app receives every request", || node.guest(POD_A).app.requests().len() == expected);
        assert_bystander_serves(&node);

        // This is what a client does when its calls miss their deadlines.
        std::thread::sleep(Duration::from_millis(20));
        streams.for_each(|stream| h2.reset(stream, CANCEL));
    }

    assert_eq!(h2.round_trip(9999, "DELETE", "/").status(), 403, "the connection should stay open");
    node.guest(POD_A).wait_idle();
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn survives_backlog_of_missed_deadlines() {
    let node = Node::start_with(options().with_limits("service-a", json!({"max_connections": 100})));
    let mut h2 = connect(&node);
    let mut streams = (1..).step_by(2);
    for stream in streams.by_ref().take(400) {
        assert_eq!(h2.round_trip(stream, "GET", "/v1/orders/1").status(), 200);
    }

    // This is what a supervisor reads after it has stalled.
    let block = hpack_encode(&request_headers("GET", "/v1/orders/1"));
    let mut backlog = Vec::new();
    for stream in streams.by_ref().take(400) {
        backlog.extend(encode_frame(HEADERS, END_HEADERS | 1, stream, &block));
        backlog.extend(encode_frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
    }
    h2.try_send_raw(&backlog).unwrap();

    assert_eq!(h2.round_trip(streams.next().unwrap(), "GET", "/v1/orders/1").status(), 200);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn stops_paced_resets_of_anonymous_client() {
    let node = Node::start_with(options().with_limits("service-a", json!({"max_connections": 100})));
    let mut h2 = connect(&node);
    h2.headers(1, &request_headers("POST", "/v1/orders/1"), false);

    // Each batch is within the burst, and the rate is one that a client with a certificate may have.
    let resets = encode_frame(RST_STREAM, 0, 1, &CANCEL.to_be_bytes()).repeat(60);
    for _ in 0..20 {
        let _ = h2.try_send_raw(&resets);
        std::thread::sleep(Duration::from_millis(100));
    }

    assert_enhance_your_calm(&node, h2, &["reset_flood"]);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn stops_continuation_flood() {
    let node = Node::start_with(options());
    let mut h2 = connect(&node);
    let before = resident_bytes(&node);
    h2.send(HEADERS, 1, 1, &hpack_encode(&request_headers("GET", "/v1/orders/1")));
    let fragment = encode_frame(CONTINUATION, 0, 1, &hpack_encode(&[("x", &"y".repeat(16_000))]));
    flood(&mut h2, &fragment, 10_000);
    assert!(h2.read_goaway().is_some_and(|code| code != 0));

    drop(h2);
    assert!(resident_bytes(&node) < before + (8 << 20), "{before} {}", resident_bytes(&node));

    let record = node.expect_record(&[("kind", "connection"), ("dest_host", "plain")]);
    assert_fields(&record, &[("verdict", "deny"), ("reason", "malformed")]);
    assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
    assert_bystander_serves(&node);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn rejects_hpack_bomb() {
    let node = Node::start_with(options());
    let mut h2 = connect(&node);
    let before = resident_bytes(&node);

    // HPACK bomb: add a 4000-byte field to the dynamic table, then reference it repeatedly at one byte each.
    let mut block = hpack_encode(&request_headers("GET", "/v1/orders/1"));
    block.extend([0x40, 1, b'x', 0x7f, 0xa1, 0x1e]);
    block.extend([b'y'; 4000]);
    block.extend([0xbe; 8000]);
    h2.send(HEADERS, END_HEADERS | 1, 1, &block);

    match h2.try_read_response(1) {
        Ok(reply) => assert!(reply.reset.is_some() || reply.status() == 431, "{reply:?}"),
        Err(error) => assert!(error.to_string().starts_with("GOAWAY"), "{error}"),
    }

    assert!(resident_bytes(&node) < before + (8 << 20), "{before} {}", resident_bytes(&node));
    assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
    assert_bystander_serves(&node);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn limits_header_size_and_count() {
    let node = Node::start_with(options());
    let send = |h2: &mut H2Conn<TcpStream>, stream: u32, extra: &[(&str, &str)]| {
        let block = hpack_encode(&head_with("GET", "/v1/orders/1", extra));
        let mut fragments = block.chunks(16_000).peekable();
        let mut kind = HEADERS;
        while let Some(fragment) = fragments.next() {
            let last = if fragments.peek().is_none() { END_HEADERS } else { 0 };
            h2.send(kind, last | u8::from(kind == HEADERS), stream, fragment);
            kind = CONTINUATION;
        }

        h2.try_read_response(stream)
    };

    let mut h2 = connect(&node);
    assert_eq!(send(&mut h2, 1, &[("x", &"y".repeat(60_000))]).unwrap().status(), 200);

    let oversized = send(&mut h2, 3, &[("x", &"y".repeat(66_000))]);
    assert!(oversized.as_ref().map_or(true, |reply| reply.reset.is_some() || reply.status() == 431), "{oversized:?}");

    let mut h2 = connect(&node);
    let names: Vec<_> = (0..120).map(|n| format!("x-{n}")).collect();
    let fields: Vec<_> = names.iter().map(|name| (name.as_str(), "y")).collect();

    // The four pseudo-headers do not count against the limit of 100 fields.
    assert_eq!(send(&mut h2, 1, &fields[..100]).unwrap().status(), 200);
    assert_eq!(send(&mut h2, 3, &fields[..101]).unwrap().status(), 400);
    assert_eq!(node.guest(POD_A).app.requests().len(), 2);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn refuses_stream_over_concurrency_limit() {
    const MAX_STREAMS: u32 = 300;
    let node = Node::start_with(options().with_limits("service-a", json!({"max_connections": MAX_STREAMS})));

    let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    node.guest(POD_A).serve(move |mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            // Block until the test drops the sender.
            let _ = release_rx.lock().unwrap().recv();
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });

    let mut h2 = connect(&node);
    for n in 0..MAX_STREAMS {
        h2.request(1 + 2 * n, "GET", "/v1/orders/1");
    }

    wait_until("the app receives every request", || node.guest(POD_A).app.requests().len() == MAX_STREAMS as usize);
    h2.request(1 + 2 * MAX_STREAMS, "GET", "/v1/orders/1");
    let event = h2.next_event().unwrap();
    assert_eq!(event, Event::Reset { stream: 1 + 2 * MAX_STREAMS, code: REFUSED_STREAM });

    drop(release_tx);
    for _ in 0..MAX_STREAMS {
        let event = h2.next_event().unwrap();
        let Event::Headers { fields, .. } = &event else { unreachable!("{event:?}") };
        assert_eq!(find_field(fields, ":status"), Some("200"));
    }

    assert_eq!(h2.round_trip(3 + 2 * MAX_STREAMS, "GET", "/v1/orders/1").status(), 200);
    node.expect_record(&[
        ("verdict", "deny"),
        ("reason", "limit_connections"),
        ("detail", "h2_streams"),
        ("kind", "request"),
    ]);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn times_out_incomplete_preface() {
    let node = Node::start_with(options());
    let mut tcp = connect_plaintext(&node);
    tcp.write_all(&PREFACE[..10]).unwrap();
    let mut received = Vec::new();

    // The supervisor's deadline is 10 s. If it is missed, the test's read timeout fails this read.
    tcp.read_to_end(&mut received).unwrap();
    assert_eq!(received, b"");

    let record = node.expect_record(&[("kind", "connection"), ("dest_host", "plain")]);
    assert_eq!(record["close"], "idle_timeout");
}
