//! An endpoint that goes: what is open finishes, nothing new begins, then its address answers nobody.

use std::io::{ErrorKind, Read, Write};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nova_testkit::h2::{Event, GOAWAY, H2Conn, NO_ERROR, find_field};
use nova_testkit::secure::{TlsUpstream, TlsServer, server_tls_config};
use nova_testkit::{
    POD_A, HTTPS_PORT, GuestStream, Node, NodeOptions, RAW_PORT, RULES, Upstream, POD_X, has_fields, issue_cert, read_response, read_head, read_request, wait_until,
};
use serde_json::json;

/// A port without TLS on which HTTP is spoken.
const PLAIN_PORT: u16 = 8080;
/// Time to finish for what a busy machine holds up.
const LONG_DRAIN_MS: u64 = 16_000;

#[test]
fn finishes_response_and_refuses_new_clients() {
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", json!({"drain_timeout_ms": LONG_DRAIN_MS})));
    let (release_tx, release_rx) = channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    node.guest(POD_A).serve(move |mut link, app| {
        let Ok(request) = read_request(&mut link) else { return };
        app.record(&request);
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 40\r\n\r\n");
        // Pieces, each on the test's word.
        for piece in 0..4 {
            let _ = release_rx.lock().expect("no panic").recv();
            link.send(format!("piece {piece}..."));
        }
        let _ = link.read_remaining();
    });
    let x = node.svid("x");
    let mut idle = node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected");
    let mut slow = node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected");
    slow.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    read_head(&mut slow).expect("a head");
    release_tx.send(()).expect("the app waits");
    node.drain("service-a");
    wait_until("it drains", || node.stage("service-a").as_deref() == Some("draining"));
    // Who never asked for anything does not hold it up.
    assert!(!matches!(idle.read(&mut [0; 8]), Ok(1..)));
    wait_until("only the slow one is left", || node.open_connections("service-a") == 1);
    wait_until("new callers find nobody", || {
        node.connect_mtls(Some(&x), HTTPS_PORT).is_err()
            && nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).is_err()
    });
    for _ in 0..3 {
        release_tx.send(()).expect("the app waits");
    }
    let mut body = [0; 40];
    slow.read_exact(&mut body).expect("the whole answer");
    assert_eq!(&body[30..], b"piece 3...");
    // Then the connection ends in good order, and with it the endpoint.
    assert_eq!(slow.read(&mut [0; 8]).expect("a good end"), 0);
    wait_until("it is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
    assert!(node.guest(POD_A).try_connect().is_err(), "the guest's socket is gone");
    let record = node.wait_for_record(|record| has_fields(record, &[("kind", "request"), ("direction", "ingress")]));
    assert!(has_fields(&record, &[("close", "done")]) && record["bytes_out"] == 40, "{record}");
    // The others go on.
    assert_eq!(node.stage("b").as_deref(), Some("serving"));
}

/// Service-a with a port without TLS, and so many new callers a second.
fn rate_limited_plan(rate: u32) -> NodeOptions {
    let plan = NodeOptions::default()
        .with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
        .edit_endpoint("service-a", json!({"limits": {"connections_per_second": rate}, "drain_timeout_ms": LONG_DRAIN_MS}));
    let rule = "  - id: outside-to-a-plain
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: plain}
    http: {methods: [GET], paths: ['/v1/orders/**']}
";
    NodeOptions { rules: format!("{RULES}{rule}"), log: "info", ..plan }
}

fn connect_plain(node: &Node) -> std::net::TcpStream {
    nova_testkit::dial(&node.ip(99), &format!("{}:{PLAIN_PORT}", node.ip(21))).expect("connected")
}

#[test]
fn serves_queued_clients_during_drain() {
    let node = Node::start_with(rate_limited_plan(2));
    let mut waiting: Vec<_> = (0..60).map(|_| connect_plain(&node)).collect();
    // Some have sent their request, in either version; the others are about to.
    for client in &mut waiting[..20] {
        client.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").expect("sent");
    }
    let mut h2_clients: Vec<_> = waiting.drain(20..40).map(H2Conn::client).collect();
    for h2 in &mut h2_clients {
        h2.request(1, "GET", "/v1/orders/2");
    }
    node.drain("service-a");
    wait_until("it drains", || node.stage("service-a").as_deref() == Some("draining"));
    for client in &mut waiting[20..] {
        client.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").expect("sent");
    }
    for (index, client) in waiting.iter_mut().enumerate() {
        let response = read_response(client).expect("an answer");
        // The first ones had their turn before the drain.
        let has_close_header = response.header("connection").as_deref() == Some("close");
        assert!(response.status == 200 && (has_close_header || index < 20), "{index}: {}", response.head);
        assert_eq!(client.read(&mut [0; 8]).expect("a good end"), 0);
    }
    for h2 in &mut h2_clients {
        assert_eq!(h2.read_response(1).status(), 200);
    }
    drop(h2_clients);
    wait_until("it is drained", || node.log().contains("DRAINED"));
    assert!(!node.log().contains("drain_timeout"), "{}", node.log());
}

#[test]
fn closes_idle_egress_connections() {
    let node = Node::start_with(long_drain_plan());
    let _plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let mut idle = node.connect_proxy(POD_X);
    idle.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(read_response(&mut idle).expect("an answer").status, 200);
    let mut silent = node.connect_proxy(POD_X);
    let mut tunnel = node.connect_proxy(POD_X);
    tunnel.send("CONNECT api.test:9443 HTTP/1.1\r\nHost: x\r\n\r\n");
    read_head(&mut tunnel).expect("a tunnel whose requests are decided");
    let _presence = node.guest(POD_X).dial(5, nova_testkit::boot_token(POD_X), "");
    wait_until("all are counted", || node.open_connections("x") == 4);
    node.drain("x");
    idle.wait_closed();
    silent.wait_closed();
    tunnel.wait_closed();
    wait_until("it is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    let tunnel = node.wait_for_record(|record| has_fields(record, &[("kind", "request"), ("method", "CONNECT")]));
    assert!(has_fields(&tunnel, &[("verdict", "allow"), ("close", "draining")]), "{tunnel}");
}

#[test]
fn aborts_and_audits_at_drain_timeout() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).expect("connected");
    raw.write_all(b"x").expect("sent");
    // A caller in the middle of its handshake holds nothing up either.
    let mut handshake = nova_testkit::dial(&node.ip(99), &format!("{}:{HTTPS_PORT}", node.ip(21))).expect("connected");
    handshake.write_all(&[0x16]).expect("sent");
    wait_until("both are counted", || node.open_connections("service-a") == 2);
    node.edit_endpoint("service-a", json!({"drain_timeout_ms": 500}));
    node.drain("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(!matches!(handshake.read(&mut [0; 8]), Ok(1..)));
    let close = node.wait_for_record(|record| has_fields(record, &[("kind", "close"), ("direction", "ingress")]));
    assert!(has_fields(&close, &[("close", "draining")]), "{close}");
    // Not for the end of its own time.
    let aborted_handshake = [("kind", "connection"), ("verdict", "deny"), ("reason", "draining")];
    node.wait_for_record(|record| has_fields(record, &aborted_handshake));
    wait_until("it is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
    wait_until("nothing is listed", || node.connections().is_empty());
}

#[test]
fn completes_slow_response_then_closes() {
    let node = Node::start_with(long_drain_plan());
    let (release_tx, release_rx) = channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    node.guest(POD_A).serve(move |mut link, _| {
        let Ok(_) = read_request(&mut link) else { return };
        let _ = release_rx.lock().expect("no panic").recv();
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n");
        for _ in 0..30 {
            std::thread::sleep(Duration::from_millis(100));
            link.send([b'x'; 10_000]);
        }
        let _ = link.read_remaining();
    });
    let mut slow = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected");
    slow.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    wait_until("it is on its way", || node.open_connections("service-a") == 1);
    node.drain("service-a");
    wait_until("it drains", || node.stage("service-a").as_deref() == Some("draining"));
    let start = Instant::now();
    release_tx.send(()).expect("the app waits");
    let response = slow.read_response().expect("the whole answer");
    assert!(start.elapsed() >= Duration::from_secs(3));
    assert_eq!((response.status, response.body.len()), (200, 300_000));
    assert_eq!(response.header("connection").as_deref(), Some("close"), "{}", response.head);
    let record = node.wait_for_record(|record| has_fields(record, &[("kind", "request"), ("direction", "ingress")]));
    assert!(has_fields(&record, &[("close", "done")]) && record["bytes_out"] == 300_000, "{record}");
}

/// The unit test `tick_closes_fresh_idle_connections_of_unused_pod` checks that the idle timeout is skipped.
#[test]
fn closes_pooled_guest_connections() {
    let node = Node::start_with(long_drain_plan());
    let closed = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = std::sync::Arc::clone(&closed);
    node.guest(POD_A).serve(move |mut link, app| {
        if link.target == "15432" {
            return drop(link.read_remaining());
        }
        let mut has_request = false;
        while let Ok(request) = read_request(&mut link) {
            has_request = true;
            app.record(&request);
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
        // A check of its health asks for nothing.
        count.fetch_add(usize::from(has_request), std::sync::atomic::Ordering::SeqCst);
    });
    let mut client = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected");
    assert_eq!(client.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
    // Something else that is open keeps the endpoint from ending.
    let mut stream = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).expect("connected");
    stream.write_all(b"x").expect("sent");
    wait_until("both are counted", || node.open_connections("service-a") == 2);
    let start = Instant::now();
    node.drain("service-a");
    wait_until("the app sees the end", || closed.load(std::sync::atomic::Ordering::SeqCst) == 1);
    // Without a drain, idle connections expire after four seconds.
    nova_testkit::latency::report("closing idle connections", start.elapsed(), Duration::from_secs(3));
    assert_eq!(node.stage("service-a").as_deref(), Some("draining"));
}

fn reset_on_drop(tcp: &std::net::TcpStream) {
    socket2::SockRef::from(tcp).set_linger(Some(Duration::ZERO)).expect("set");
}

#[test]
fn propagates_reset_and_eof_both_ways() {
    // Links that carry records can say both; on a plain one a reset is an end.
    let node = Node::start_with(NodeOptions { half_close: false, ..NodeOptions::default() });
    let (result_tx, result_rx) = channel();
    let result_tx = std::sync::Mutex::new(result_tx);
    node.guest(POD_A).serve(move |mut link, _| {
        let mut command = [0; 5];
        if link.read_exact(&mut command).is_err() {
            // A check of its health.
            return;
        }
        match &command {
            b"reset" => {
                let _ = link.stream.write_all(&[2, 0, 0]);
            }
            b"ended" => link.finish(),
            _ => {}
        }
        let end = link.read(&mut command).map_err(|error| error.kind());
        link.finish();
        let _ = result_tx.lock().expect("no panic").send(end);
    });
    let call = |command: &[u8]| {
        let mut tcp = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).expect("connected");
        tcp.write_all(command).expect("sent");
        tcp
    };
    let next_app_result = || result_rx.recv_timeout(nova_testkit::TIMEOUT).expect("the app saw an end");
    let client = call(b"hello");
    wait_until("it is carried", || node.open_connections("service-a") == 1);
    reset_on_drop(&client);
    drop(client);
    assert_eq!(next_app_result(), Err(ErrorKind::ConnectionReset), "of the caller");
    let client = call(b"hello");
    client.shutdown(std::net::Shutdown::Write).expect("ended");
    assert_eq!(next_app_result(), Ok(0), "of the caller");
    drop(client);
    let mut client = call(b"reset");
    assert_eq!(client.read(&mut [0; 8]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "of the app");
    let _ = next_app_result();
    let mut client = call(b"ended");
    assert_eq!(client.read(&mut [0; 8]).expect("in good order"), 0, "of the app");
    client.write_all(b"!").expect("the other way is open");
    assert_eq!(next_app_result(), Ok(1));
    let closes = node.wait_for_records(3, |record| has_fields(record, &[("kind", "close"), ("direction", "ingress")]));
    let close_reasons: Vec<_> = closes.iter().map(|record| record["close"].as_str().expect("a reason")).collect();
    assert_eq!(close_reasons.iter().filter(|end| **end == "reset").count(), 2, "{close_reasons:?}");
}

/// Drains that would take longer than any test waits.
fn long_drain_plan() -> NodeOptions {
    NodeOptions::default().edit_endpoint("*", json!({"drain_timeout_ms": 3_600_000}))
}

#[test]
fn removal_aborts_egress_connections() {
    let node = Node::start_with(long_drain_plan());
    let _api = start_streaming_upstream(&node);
    let plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let _raw = Upstream::start(&format!("{}:5432", node.ip(80)), |mut tcp| {
        drop(std::io::copy(&mut tcp.try_clone().expect("a descriptor"), &mut tcp))
    });
    let get = "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    // Requests, a tunnel of bytes, a dependency, streams of HTTP/2, somebody who has said nothing yet, presence and pings.
    let mut keep_alive = node.connect_proxy(POD_X);
    keep_alive.send(get);
    assert_eq!(read_response(&mut keep_alive).expect("an answer").status, 200);
    let mut tunnel = node.connect_proxy(POD_X);
    tunnel.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n");
    assert!(read_head(&mut tunnel).expect("an answer").starts_with("HTTP/1.1 200"));
    let mut dependency = node.guest(POD_X).dial(2, nova_testkit::boot_token(POD_X), "dep.test:5432");
    for stream in [&mut tunnel, &mut dependency] {
        stream.send("ping");
        let mut echo = [0; 4];
        stream.read_exact(&mut echo).expect("an echo");
    }
    let mut h2_clients = open_h2_streams(&node);
    let mut others = [
        node.connect_proxy(POD_X),
        node.guest(POD_X).dial(5, nova_testkit::boot_token(POD_X), ""),
        node.guest(POD_X).dial(3, nova_testkit::boot_token(POD_X), ""),
    ];
    wait_until("all are counted", || node.open_connections("x") == 8);
    node.remove_endpoint("x");
    // Whoever asks again and again is not heard again.
    let mut attempts = 0;
    let request_fails = |link: &mut GuestStream| link.write_all(get.as_bytes()).is_err() || read_response(link).is_err();
    wait_until("its requests end", || {
        attempts += 1;
        request_fails(&mut keep_alive)
    });
    assert!(
        node.guest(POD_X).try_connect().map_or(true, |stream| GuestStream::new(stream, false).is_closed()),
        "its socket is gone"
    );
    for link in others.iter_mut().chain([&mut tunnel, &mut dependency]) {
        link.wait_closed();
    }
    for h2 in &mut h2_clients {
        while h2.next_event().is_ok() {}
    }
    wait_until("nothing is held", || node.endpoint("x").is_none());
    // The first one was before; the last one may have been on its way when its end came.
    let served = plain.received().len();
    assert!(served <= attempts + 1, "{served} of {attempts}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "the others go on");
}

#[test]
fn removal_aborts_ingress_connections() {
    let node = Node::start_with(long_drain_plan());
    node.guest(POD_A).serve(|mut link, _| {
        if link.target != "15432" {
            return drop(link.read_remaining());
        }
        let mut byte = [0];
        while matches!(link.read(&mut byte), Ok(1)) && link.write_all(&byte).is_ok() {}
    });
    let x = node.svid("x");
    let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).expect("connected");
    raw.write_all(b"x").expect("sent");
    raw.read_exact(&mut [0]).expect("an echo");
    let mut http = node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected");
    http.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut h2 = node.connect_h2(&x, HTTPS_PORT);
    h2.request(1, "GET", "/v1/orders/slow");
    wait_until("all are counted", || node.open_connections("service-a") == 3);
    node.remove_endpoint("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(http.read_response().is_err());
    while h2.next_event().is_ok() {}
    wait_until("nothing is held", || node.endpoint("service-a").is_none());
    wait_until("nobody listens", || nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).is_err());
}

#[test]
fn zero_drain_timeout_closes_connections() {
    let plan = NodeOptions::default().edit_endpoint("*", json!({"drain_timeout_ms": 0}));
    let node = Node::start_with(NodeOptions { log: "info", ..plan });
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).expect("connected");
    raw.write_all(b"x").expect("sent");
    wait_until("it is counted", || node.open_connections("service-a") == 1);
    let start = Instant::now();
    node.drain("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    // The default timeout is ten seconds.
    nova_testkit::latency::report("drain without a timeout", start.elapsed(), Duration::from_secs(8));
    wait_until("it is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
}

/// `api.test`, which keeps its answer to the first stream of a connection open until the second one ends, and sends back what
/// comes on that.
fn start_streaming_upstream(node: &Node) -> TlsUpstream {
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    TlsUpstream::start(&format!("{}:9443", node.ip(80)), server_tls_config(&certificate, &["h2"]), |connection, tls: TlsServer| {
        let Ok(mut h2) = H2Conn::server(tls) else { return };
        let mut held_stream = None;
        while let Ok(event) = h2.next_event() {
            match event {
                Event::Headers { stream, fields, end } => {
                    connection.record_fields(&fields);
                    h2.headers(stream, &[(":status", "200")], false);
                    if end {
                        h2.data(stream, b"first ", false);
                        held_stream = Some(stream);
                    }
                }
                Event::Data { stream, bytes, end } => {
                    h2.data(stream, &bytes, end);
                    if let Some(held_stream) = held_stream.filter(|_| end) {
                        h2.data(held_stream, b"second", true);
                    }
                }
                Event::Reset { .. } | Event::GoAway { .. } => {}
            }
        }
    })
}

/// The two ways on which an app of x speaks HTTP/2 to `api.test`, each with an answer and an upload that have begun.
fn open_h2_streams(node: &Node) -> [H2Conn<GuestStream>; 2] {
    let mut tunnel = node.connect_proxy(POD_X);
    tunnel.send("CONNECT api.test:9443 HTTP/1.1\r\nHost: api.test:9443\r\n\r\n");
    assert!(read_head(&mut tunnel).expect("an answer").starts_with("HTTP/1.1 200"));
    let socket = node.guest(POD_X).dial(4, nova_testkit::boot_token(POD_X), "egress.sock");
    [tunnel, socket].map(|link| {
        let mut h2 = H2Conn::client(link);
        h2.headers(1, &api_request("GET", "/v1/slow"), true);
        assert_eq!(read_body(&mut h2, 1, 6), b"first ");
        h2.headers(3, &api_request("POST", "/v1/upload"), false);
        h2.data(3, b"ping", false);
        assert_eq!(read_body(&mut h2, 3, 4), b"ping");
        h2
    })
}

fn api_request<'a>(method: &'a str, path: &'a str) -> [(&'a str, &'a str); 4] {
    [(":method", method), (":scheme", "http"), (":authority", "api.test:9443"), (":path", path)]
}

/// So many bytes of the answer to a stream, whose head must be a good one.
fn read_body(h2: &mut H2Conn<GuestStream>, stream_id: u32, length: usize) -> Vec<u8> {
    let mut body = Vec::new();
    while body.len() < length {
        match h2.next_event().expect("an answer") {
            Event::Headers { stream, fields, .. } if stream == stream_id => {
                assert_eq!(find_field(&fields, ":status"), Some("200"))
            }
            Event::Data { stream, bytes, .. } if stream == stream_id => body.extend(bytes),
            other => unreachable!("{other:?}"),
        }
    }
    body
}

/// Reads until the last word on which streams are still served.
fn read_final_goaway(h2: &mut H2Conn<GuestStream>) -> u32 {
    loop {
        let frame = h2.read_frame().expect("a goodbye");
        if frame.kind != GOAWAY {
            continue;
        }
        let read_u32 = |offset: usize| u32::from_be_bytes(frame.payload[offset..offset + 4].try_into().expect("four bytes"));
        assert_eq!(read_u32(4), NO_ERROR);
        if read_u32(0) < 0x7fff_ffff {
            return read_u32(0);
        }
    }
}

#[test]
fn drains_egress_h2_streams_with_goaway() {
    let node = Node::start_with(long_drain_plan());
    let host = start_streaming_upstream(&node);
    let mut connections = open_h2_streams(&node);
    node.drain("x");
    for h2 in &mut connections {
        assert_eq!(read_final_goaway(h2), 3);
        // Too late.
        h2.headers(5, &api_request("GET", "/v1/new"), true);
        h2.data(3, b"pong", true);
        let (mut upload, mut response) = (Vec::new(), Vec::new());
        let mut finished_streams = 0;
        while let Ok(event) = h2.next_event() {
            match event {
                Event::Data { stream, bytes, end } => {
                    finished_streams += u32::from(end);
                    if stream == 1 { response.extend(bytes) } else { upload.extend(bytes) }
                }
                Event::GoAway { code: NO_ERROR, .. } => {}
                other => unreachable!("{other:?}"),
            }
        }
        assert_eq!((upload.as_slice(), response.as_slice(), finished_streams), (&b"pong"[..], &b"second"[..], 2));
    }
    wait_until("it is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    assert!(!host.log.requests().iter().any(|request| request.has_line(":path: /v1/new")), "{:#?}", host.log.requests());
    for path in ["/v1/slow", "/v1/upload"] {
        let records = node.wait_for_records(2, |record| has_fields(record, &[("kind", "request"), ("path", path)]));
        assert!(records.iter().all(|record| has_fields(record, &[("verdict", "allow"), ("close", "done")])), "{records:#?}");
    }
    assert!(!node.audit_records().iter().any(|record| record["path"] == "/v1/new"), "it never was a request");
}

#[test]
fn aborts_egress_h2_streams_at_timeout() {
    let node = Node::start();
    let _host = start_streaming_upstream(&node);
    let mut connections = open_h2_streams(&node);
    node.edit_endpoint("x", json!({"drain_timeout_ms": 6000}));
    let start = Instant::now();
    node.drain("x");
    for h2 in &mut connections {
        assert_eq!(read_final_goaway(h2), 3);
    }
    // Alive until the end.
    connections[0].data(3, b"pong", false);
    assert_eq!(read_body(&mut connections[0], 3, 4), b"pong");
    for h2 in &mut connections {
        while h2.next_event().is_ok() {}
    }
    assert!(start.elapsed() >= Duration::from_secs(6), "cut after {:?}", start.elapsed());
    wait_until("it is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    let records = node.wait_for_records(4, |record| record["path"].as_str().is_some_and(|path| path.starts_with("/v1/")));
    assert!(records.iter().all(|record| has_fields(record, &[("verdict", "allow"), ("close", "draining")])), "{records:#?}");
}

/// Stops a supervisor, and asks once more on two kept connections. False where that took longer than a last request is waited for.
fn check_final_requests() -> bool {
    let node = Node::start_with(long_drain_plan());
    let _plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let (ingress_request, egress_request) = (
        "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n",
        "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n",
    );
    let mut client = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected");
    assert_eq!(client.round_trip(ingress_request).header("connection"), None);
    let mut app = node.connect_proxy(POD_X);
    app.send(egress_request);
    assert_eq!(read_response(&mut app).expect("an answer").header("connection"), None);
    let start = Instant::now();
    node.terminate();
    wait_until("both drain", || {
        let is_draining = |workload: &&str| node.stage(workload).as_deref() == Some("draining");
        !node.is_running() || ["service-a", "x"].iter().all(is_draining)
    });
    let _ = client.write_all(ingress_request.as_bytes());
    let _ = app.write_all(egress_request.as_bytes());
    if start.elapsed() >= Duration::from_secs(2) {
        return false;
    }
    for response in [client.read_response(), read_response(&mut app)] {
        let response = response.expect("an answer");
        assert_eq!((response.status, response.header("connection").as_deref()), (200, Some("close")), "{}", response.head);
    }
    assert_eq!(client.read(&mut [0; 8]).expect("a good end"), 0);
    app.wait_closed();
    assert_eq!(node.wait_exit(), Some(0));
    true
}

#[test]
fn serves_final_request_on_shutdown() {
    // A busy machine may be too slow for once.
    assert!((0..5).any(|_| check_final_requests()));
}

#[test]
fn keeps_guest_socket_until_relay_notified() {
    let node = Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() });
    let socket = std::path::PathBuf::from(format!("{}_15001", nova_testkit::guest_socket(&node.dir, POD_X).display()));
    let mut presence = node.guest(POD_X).dial(5, nova_testkit::boot_token(POD_X), "");
    // A connection is counted before its hello is read, and a presence that begins during the drain does not delay it. A round trip
    // on a later connection lets the only worker read the hello first.
    let mut later = node.connect_proxy(POD_X);
    later.send("GET http://denied.test/ HTTP/1.1\r\nHost: denied.test\r\n\r\n");
    assert_eq!(nova_testkit::read_response(&mut later).expect("a response").status, 403);
    drop(later);
    wait_until("only the presence is open", || node.open_connections("x") == 1);
    assert!(socket.exists());
    let start = Instant::now();
    node.terminate();
    presence.wait_closed();
    wait_until("the socket is gone", || !socket.exists());
    assert!(start.elapsed() >= Duration::from_millis(500), "{:?}", start.elapsed());
    assert_eq!(node.wait_exit(), Some(0));
}

#[test]
fn ignores_sighup_and_drains_on_sigquit() {
    let node = Node::start_with(NodeOptions { log: "info", ..NodeOptions::default() });
    let signal = |signal| {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(node.pid).expect("a pid"));
        nix::sys::signal::kill(pid, signal).expect("it runs");
    };
    signal(nix::sys::signal::SIGHUP);
    wait_until("it says so", || node.log().contains("SIGHUP changes nothing"));
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
    signal(nix::sys::signal::SIGQUIT);
    assert_eq!(node.wait_exit(), Some(0));
    let log = node.log();
    assert_eq!(log.matches("phase=\"DRAINED\"").count(), 3, "{log}");
    assert!(!log.contains('\u{1b}'), "colours in a file: {log}");
}
