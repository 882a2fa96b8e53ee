//! Per-endpoint limits: behaviour at and above each limit, and isolation between endpoints.

mod bursts;
mod memory;
pub(crate) mod pressure;
mod scale;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use nova_testkit::http::h2::{DATA, END_HEADERS, HEADERS, encode_frame};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RAW_PORT, RULES, TIMEOUT, TlsClient, assert_fields, boot_token,
    client_hello, dial, has_fields, hpack_encode, latency, read_request, serve_echo, serve_ok, wait_until, yaml_patch,
};
use serde_json::json;

const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

/// Returns the default plan with `limits` on service-a.
fn plan_with_limits(limits: &str) -> NodeOptions {
    NodeOptions::default().edit_endpoint("service-a", json!({"limits": yaml_patch::parse(limits)}))
}

/// Opens a TLS connection that stalls after the first byte.
fn connect_silent(node: &Node, octet: u8) -> TcpStream {
    let mut tcp = dial(&node.ip(octet), &node.addr(21, HTTPS_PORT)).unwrap();
    tcp.write_all(&[0x16]).unwrap();
    tcp
}

/// Opens a TLS connection that stalls after the ClientHello.
fn connect_stalled(node: &Node, octet: u8) -> TcpStream {
    let mut tcp = dial(&node.ip(octet), &node.addr(21, HTTPS_PORT)).unwrap();
    tcp.write_all(&client_hello("service-a.t.nova")).unwrap();
    tcp
}

#[test]
fn stalled_handshakes_do_not_block_others() {
    let node = Node::start_with(plan_with_limits("{max_handshakes: 2}"));
    let svid = node.svid("x");
    let silent: Vec<_> = (0..50).map(|_| connect_silent(&node, 99)).collect();

    // Each of these holds a handshake permit in turn, until it is found to be stalled.
    let stalled: Vec<_> = (0..50).map(|_| connect_stalled(&node, 99)).collect();
    wait_until("all connections are open", || node.open_connections("service-a") == 100);
    let mut tls = TlsClient::connect(&node.ip(98), &node.addr(21, HTTPS_PORT), Some(&svid)).unwrap();
    assert_eq!(tls.round_trip(ORDER).status, 200);
    assert!(silent.iter().all(latency::is_pending), "the client was served only after others timed out");

    drop((silent, stalled, tls));
    node.wait_idle(&["service-a"]);
    assert_eq!(node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap().round_trip(ORDER).status, 200);
}

#[test]
fn queues_handshakes_above_limit() {
    let node = Node::start_with(plan_with_limits("{max_handshakes: 1}"));
    let svid = node.svid("x");
    std::thread::scope(|scope| {
        for _ in 0..100 {
            scope.spawn(|| {
                assert_eq!(node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap().round_trip(ORDER).status, 200)
            });
        }
    });
    assert!(node.audit_records().iter().all(|record| record["verdict"] != "deny"));
}

fn assert_echo(tcp: &mut TcpStream, payload: &[u8]) {
    tcp.write_all(payload).unwrap();
    let mut echoed = vec![0; payload.len()];
    tcp.read_exact(&mut echoed).unwrap();
    assert_eq!(echoed, payload);
}

#[test]
fn delays_connections_above_rate() {
    let node = Node::start_with(plan_with_limits("{connections_per_second: 5}"));
    node.guest(POD_A).serve(serve_echo);
    let start = Instant::now();

    let mut clients: Vec<_> = (0..7).map(|_| node.connect_raw()).collect();
    for client in &mut clients[..5] {
        assert_echo(client, b"hello");
    }

    // The rate limit is per endpoint.
    drop(TlsClient::connect(&node.ip(99), &node.addr(31, HTTPS_PORT), Some(&node.svid("x"))).unwrap());
    for client in &mut clients[5..] {
        assert_echo(client, b"hello");
    }

    // The sixth connection is admitted after 200 ms, the seventh after 400 ms.
    assert!(start.elapsed() >= Duration::from_millis(395), "{:?}", start.elapsed());
    assert_eq!(node.open_connections("service-a"), 7);
}

#[test]
fn rejects_egress_far_above_rate() {
    let node = Node::start_with(NodeOptions::default().with_limits("x", json!({"connections_per_second": 1})));
    // Presence connections refund their rate limit token.
    let presence: Vec<_> = (1..=5)
        .map(|n| {
            let link = node.guest(POD_X).dial(5, boot_token(POD_X), "");
            wait_until("the presence connection is open", || node.open_connections("x") == n);
            link
        })
        .collect();

    wait_until("the last hello is processed", || node.admin(&json!({"op": "ready"})).is_some());

    // One connection is admitted per second, so the later ones would exceed the maximum wait.
    let links: Vec<_> = (0..30).map(|_| node.connect_proxy(POD_X)).collect();
    let is_rate_limited = |record: &serde_json::Value| has_fields(record, &[("reason", "limit_rate")]);
    wait_until("some connections are rejected", || node.audit_records().iter().any(is_rate_limited));
    let denial = node.audit_records().into_iter().find(is_rate_limited).unwrap();
    assert_fields(&denial, &[("kind", "connection"), ("direction", "egress"), ("verdict", "deny")]);
    assert!(node.open_connections("x") > 5 + 1, "the other connections should be queued");
    drop((presence, links));
}

#[test]
fn rate_limits_guest_before_hello() {
    let limits = json!({"limits": {"max_connections": 40, "connections_per_second": 1}});
    let node = Node::start_with(NodeOptions::default().edit_endpoint("x", limits));
    let silent: Vec<_> = (0..30).map(|_| node.guest(POD_X).connect()).collect();
    let is_rate_limited = |record: &serde_json::Value| {
        has_fields(record, &[("kind", "connection"), ("workload", "x"), ("reason", "limit_rate")])
    };
    wait_until("some connections are rejected", || node.audit_records().iter().any(is_rate_limited));
    drop(silent);
}

/// Echoes `bytes` bytes through the TCP port and returns the elapsed time.
fn time_echo(node: &Node, bytes: usize) -> Duration {
    let mut client = node.connect_raw();
    let start = Instant::now();

    let mut writer = client.try_clone().unwrap();
    let sender = std::thread::spawn(move || {
        writer.write_all(&vec![7; bytes]).unwrap();
        writer.shutdown(std::net::Shutdown::Write).unwrap();
    });

    let mut echoed = Vec::new();
    client.read_to_end(&mut echoed).unwrap();
    sender.join().unwrap();
    assert_eq!(echoed.len(), bytes);
    start.elapsed()
}

#[test]
fn shares_bandwidth_across_connections() {
    let node = Node::start_with(plan_with_limits("{bytes_per_second: 200000}"));
    node.guest(POD_A).serve(serve_echo);

    let elapsed = std::thread::scope(|scope| {
        let transfers: Vec<_> = (0..2).map(|_| scope.spawn(|| time_echo(&node, 250_000))).collect();
        transfers.into_iter().map(|transfer| transfer.join().unwrap()).max().unwrap()
    });
    // 500,000 bytes in each direction, with a 200,000-byte burst. Each direction has its own token bucket.
    assert!(elapsed >= Duration::from_millis(1_490), "{elapsed:?}");
}

#[test]
fn throttles_http_bodies() {
    let node = Node::start_with(plan_with_limits("{bytes_per_second: 200000}"));
    let body = "x".repeat(400_000);
    let response_body = body.clone();
    node.guest(POD_A).serve(move |mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{response_body}", response_body.len()));
        }
    });

    let svid = node.svid("x");
    let mut download = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    let start = Instant::now();
    assert_eq!(download.round_trip(ORDER).body.len(), body.len());
    assert!(start.elapsed() >= Duration::from_millis(990), "{:?}", start.elapsed());

    let mut upload = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    let start = Instant::now();
    let post = format!("POST /v1/orders/42 HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    upload.send(post);
    wait_until("the app receives the upload", || node.app_requests().len() == 2);
    assert!(start.elapsed() >= Duration::from_millis(990), "{:?}", start.elapsed());
    assert!(node.app_requests()[1].ends_with(&body), "the body was truncated");
}

/// Returns the 99th percentile latency of requests to service b.
fn measure_p99(node: &Node) -> Duration {
    let svid = node.svid("x");
    let mut tls = TlsClient::connect(&node.ip(98), &node.addr(31, HTTPS_PORT), Some(&svid)).unwrap();
    let mut latencies: Vec<_> = (0..300)
        .map(|_| {
            let start = Instant::now();
            assert_eq!(tls.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: b\r\n\r\n").status, 200);
            start.elapsed()
        })
        .collect();

    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

/// Checks that requests to service b succeed while service a is at each of its limits.
fn call_beside_saturated_neighbour(node: &Node) {
    let baseline = measure_p99(node);

    // Saturate the bandwidth limit with two connections, and exceed the handshake and connection limits.
    let stop = std::sync::atomic::AtomicBool::new(false);
    let is_running = || !stop.load(std::sync::atomic::Ordering::Relaxed);
    let loaded = std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut client = node.connect_raw();
                let mut sink = client.try_clone().unwrap();
                scope.spawn(move || while let Ok(1..) = sink.read(&mut [0; 16 * 1024]) {});
                while is_running() && client.write_all(&[7; 16 * 1024]).is_ok() {}
                let _ = client.shutdown(std::net::Shutdown::Both);
            });
        }

        scope.spawn(|| {
            let mut held = Vec::new();
            while is_running() {
                held.push(node.connect_tcp(HTTPS_PORT));
                held.truncate(60);
                std::thread::sleep(Duration::from_millis(5));
            }
        });

        wait_until("the endpoint is saturated", || {
            node.audit_records().iter().any(|record| has_fields(record, &[("reason", "limit_connections")]))
        });
        let loaded = measure_p99(node);
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        loaded
    });

    let budget = (baseline * 2).max(baseline + Duration::from_millis(20));
    latency::report("p99 beside a saturated endpoint", loaded, budget);
}

#[test]
fn serves_neighbour_of_saturated_endpoint() {
    let rules = RULES.to_owned()
        + "  - id: x-to-b\n    tenant: t\n    from: {workload: x}\n    to: {workload: b, port: https}\n    http: {methods: [GET], paths: ['/**']}\n";
    let limits = "{max_connections: 40, max_handshakes: 8, bytes_per_second: 1000000, connections_per_second: 50}";
    let node = Node::start_with(NodeOptions { rules, ..plan_with_limits(limits) });
    node.guest(POD_A).serve(serve_echo);
    measure_p99(&node);
    call_beside_saturated_neighbour(&node);
}

/// Returns a request head of exactly `bytes` bytes.
fn head_of_size(bytes: usize) -> String {
    let bare = "GET /v1/orders/42 HTTP/1.1\r\nHost: a\r\nX-Pad: \r\n\r\n";
    bare.replace("X-Pad: ", &format!("X-Pad: {}", "p".repeat(bytes - bare.len())))
}

#[test]
fn enforces_max_header_bytes() {
    let node = Node::start_with(plan_with_limits("{max_header_bytes: 2048}"));
    let svid = node.svid("x");
    let mut tls = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    assert_eq!(tls.round_trip(head_of_size(2048)).status, 200);
    assert_eq!(tls.round_trip(head_of_size(2049)).status, 431);
    assert_eq!(node.app_requests().len(), 1);

    let mut other = TlsClient::connect(&node.ip(99), &node.addr(31, HTTPS_PORT), Some(&svid)).unwrap();
    // No rule allows x to call b, so the connection is denied before its head is read. It must not be audited as
    // malformed.
    let _ = other.write_all(head_of_size(2049).as_bytes());
    assert!(node.audit_records().iter().all(|record| record["workload"] != "b" || record["reason"] != "malformed"));
}

#[test]
fn enforces_header_and_idle_timeouts() {
    // The idle timeouts are long enough for active clients on a loaded machine.
    let node = Node::start_with(plan_with_limits(
        "{header_timeout_ms: 400, idle_timeout_ms: 4000, stream_idle_timeout_ms: 4000}",
    ));
    node.guest(POD_A).serve(serve_echo);
    let svid = node.svid("x");
    let mut partial = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    assert_eq!(partial.round_trip("GET /v1/orders/42 HTTP/1.1\r\nHo").status, 408);

    let mut idle = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    let mut stream = node.connect_raw();
    assert_echo(&mut stream, b"hello");

    node.guest(POD_A).serve(|mut link, _| {
        let _ = link.read_remaining();
        std::mem::forget(link);
    });

    let mut half_closed = node.connect_raw();
    half_closed.shutdown(std::net::Shutdown::Write).unwrap();
    assert!(idle.is_closed(), "an idle connection should close without a response");
    assert!(!matches!(stream.read(&mut [0; 8]), Ok(1..)), "an idle stream should time out");
    assert!(!matches!(half_closed.read(&mut [0; 8]), Ok(1..)), "a half-closed stream should time out");

    node.expect_records(2, &[("kind", "close"), ("direction", "ingress"), ("close", "idle_timeout")]);
    node.wait_idle(&["service-a"]);
}

#[test]
fn traffic_resets_stream_idle_timeout() {
    let node = Node::start_with(plan_with_limits("{stream_idle_timeout_ms: 4000}"));
    node.guest(POD_A).serve(serve_echo);

    let mut stream = node.connect_raw();
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(6) {
        assert_echo(&mut stream, b"x");
        std::thread::sleep(Duration::from_millis(50));
    }

    assert_echo(&mut stream, b"still here");
}

#[test]
fn stalled_request_body_gets_408() {
    let node = Node::start_with(plan_with_limits("{body_timeout_ms: 500}"));
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let mut tls = node.connect_https();
    assert_eq!(tls.round_trip("POST /v1/orders/42 HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nhel").status, 408);

    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("verdict", "error"), ("reason", "body_timeout")]);
    assert_eq!(record["bytes_in"], 3, "{record}");
    node.wait_idle(&["service-a"]);
}

#[test]
fn stalled_http2_body_fails_only_its_stream() {
    let node = Node::start_with(plan_with_limits("{body_timeout_ms: 500}"));
    node.guest(POD_A).serve(|mut link, app| match read_request(&mut link) {
        Ok(request) if request.starts_with("GET") => {
            app.record(&request);
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
        _ => drop(link.read_remaining()),
    });

    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    let mut fields = nova_testkit::http::h2::request_headers("POST", "/v1/orders/42");
    fields.push(("content-length", "10"));

    // Send both frames in one write, since the body timeout starts at HEADERS.
    h2.send_raw(
        &[encode_frame(HEADERS, END_HEADERS, 1, &hpack_encode(&fields)), encode_frame(DATA, 0, 1, b"hel")].concat(),
    );
    assert_eq!(h2.read_response(1).status(), 408);

    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("verdict", "error"), ("reason", "body_timeout")]);
    assert_eq!(record["bytes_in"], 3, "{record}");
    assert_eq!(h2.round_trip(3, "GET", "/v1/orders/1").status(), 200);
}

#[test]
fn times_out_trickled_body() {
    let node = Node::start_with(plan_with_limits("{body_timeout_ms: 3000}"));
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let mut tls = node.connect_https();
    tls.send("POST /v1/orders/42 HTTP/1.1\r\nHost: a\r\nContent-Length: 1000\r\n\r\n");

    // One byte every two seconds is half the minimum rate.
    let start = Instant::now();
    let has_timed_out = || node.audit_records().iter().any(|record| record["reason"] == "body_timeout");
    while tls.write_all(b"x").is_ok() && !has_timed_out() {
        assert!(start.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_secs(2));
    }

    node.expect_record(&[("reason", "body_timeout")]);
}

#[test]
fn aborts_stalled_response_body() {
    let node = Node::start_with(plan_with_limits("{response_timeout_ms: 400}"));
    node.guest(POD_A).serve(|mut link, _| {
        let _ = read_request(&mut link);
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
        let _ = link.read_remaining();
    });

    let mut tls = node.connect_https();
    tls.send(ORDER);
    let mut received = Vec::new();
    let _ = tls.read_to_end(&mut received);
    assert!(received.ends_with(b"half"), "{}", String::from_utf8_lossy(&received));

    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_timeout"), ("close", "upstream_timeout")]);
}

#[test]
fn reauthorizes_at_max_lifetime() {
    let node = Node::start_with(plan_with_limits("{max_lifetime_ms: 200}"));
    node.guest(POD_A)
        .serve(|link, app| if link.target == "15432" { serve_echo(link, app) } else { serve_ok(link, app) });
    let mut tls = node.connect_https();
    assert_eq!(tls.round_trip(ORDER).status, 200);

    let mut stream = node.connect_raw();
    assert_echo(&mut stream, b"hello");

    std::thread::sleep(Duration::from_millis(700));
    assert_echo(&mut stream, b"still here");
    assert_eq!(tls.round_trip(ORDER).status, 200);
}

#[test]
fn closes_gracefully_at_max_lifetime() {
    let node = Node::start_with(plan_with_limits("{max_lifetime_ms: 5000, close_at_max_lifetime: true}"));
    let svid = node.svid("x");

    node.guest(POD_A).serve(|mut link, app| {
        if link.target == "15432" {
            return serve_echo(link, app);
        }

        let _ = read_request(&mut link);
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf");
        std::thread::sleep(Duration::from_secs(6));
        link.send("half");
        let _ = link.read_remaining();
    });

    let mut idle = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    let mut slow = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    let mut stream = node.connect_raw();
    assert_echo(&mut stream, b"hello");
    assert_eq!(slow.round_trip(ORDER).text(), "halfhalf", "the in-flight response should complete");
    assert!(slow.is_closed() && idle.is_closed());
    assert!(!matches!(stream.read(&mut [0; 8]), Ok(1..)));

    let close = node.expect_record(&[("kind", "close"), ("direction", "ingress")]);
    assert_fields(&close, &[("close", "max_lifetime")]);
    node.expect_records(2, &[("kind", "connection"), ("direction", "ingress"), ("close", "max_lifetime")]);
}

#[test]
fn crowded_endpoint_evicts_idle_connection_first() {
    let node = Node::start_with(NodeOptions::default().with_limits("service-a", json!({"max_connections": 8})));
    let call = || {
        let mut client = node.connect_https();
        assert_eq!(client.round_trip(ORDER).header("connection"), None);
        client
    };

    let mut idle = [(); 5].map(|()| call());
    std::thread::sleep(Duration::from_millis(2500));

    let _active = call();
    assert!(idle[0].is_closed());
    assert_eq!(idle[4].round_trip(ORDER).status, 200);
}

#[test]
fn reserves_connection_share_per_endpoint() {
    // 256 descriptors allow 96 connections: 16 guaranteed to each of the three endpoints, and 48 shared.
    let node = Node::start_with(NodeOptions { max_fds: Some(256), ..NodeOptions::default() });
    let counts = || node.ready()["connections"].clone();
    assert_eq!(counts()["budget"], 96);
    assert_eq!((counts()["guaranteed"].as_u64(), counts()["shared"].as_u64()), (Some(16), Some(48)));

    let greedy: Vec<_> = (0..64).map(|_| node.connect_raw()).collect();
    wait_until("all connections are open", || node.open_connections("service-a") == 64);
    assert_eq!(counts()["shared_open"], 48);

    let one_more = node.connect_tcp(RAW_PORT);
    let denial = node.expect_record(&[("reason", "limit_process"), ("workload", "service-a")]);
    assert!(denial["duration_us"].as_u64() > Some(9_000_000), "the connection should have been queued first: {denial}");

    // Another endpoint still gets its guaranteed share.
    let other_endpoint: Vec<_> = (0..16).map(|_| dial(&node.ip(98), &node.addr(31, HTTPS_PORT)).unwrap()).collect();
    wait_until("all connections are open", || node.open_connections("b") == 16);
    drop((greedy, one_more));
    wait_until("the shared slots are released", || {
        node.open_connections("service-a") == 0 && counts()["shared_open"] == 0
    });
    drop(other_endpoint);
}
