//! Endpoint drain and removal: in-flight work completes, new work is rejected, and the listeners close.

use std::io::{ErrorKind, Read, Write};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nova_testkit::http::h2::{Event, GOAWAY, H2Conn, NO_ERROR, find_field};
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RAW_PORT, TIMEOUT, Upstream, assert_all_fields,
    assert_fields, boot_token, guest_socket, has_fields, latency, read_head, read_request, read_response, wait_until,
};
use serde_json::json;

/// A plaintext HTTP port.
const PLAIN_PORT: u16 = 8080;
/// Drain timeout with enough headroom for a heavily loaded machine.
const LONG_DRAIN_MS: u64 = 16_000;

#[test]
fn finishes_response_and_refuses_new_clients() {
    let node =
        Node::start_with(NodeOptions::default().edit_endpoint("service-a", json!({"drain_timeout_ms": LONG_DRAIN_MS})));
    let (release_tx, release_rx) = channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    node.guest(POD_A).serve(move |mut link, app| {
        let Ok(request) = read_request(&mut link) else { return };
        app.record(&request);
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 40\r\n\r\n");

        // Send one chunk each time the test signals.
        for piece in 0..4 {
            let _ = release_rx.lock().unwrap().recv();
            link.send(format!("piece {piece}..."));
        }

        let _ = link.read_remaining();
    });

    let x = node.svid("x");
    let mut idle = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    let mut slow = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    slow.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    read_head(&mut slow).unwrap();
    release_tx.send(()).unwrap();
    node.drain("service-a");
    wait_until("the endpoint is draining", || node.stage("service-a").as_deref() == Some("draining"));

    // A connection that never sent a request does not delay the drain.
    assert!(!matches!(idle.read(&mut [0; 8]), Ok(1..)));
    wait_until("only the slow connection remains", || node.open_connections("service-a") == 1);
    wait_until("new connections are refused", || {
        node.connect_mtls(Some(&x), HTTPS_PORT).is_err() && node.connect_tcp(RAW_PORT).is_err()
    });

    for _ in 0..3 {
        release_tx.send(()).unwrap();
    }

    let mut body = [0; 40];
    slow.read_exact(&mut body).unwrap();
    assert_eq!(&body[30..], b"piece 3...");

    // The connection then closes cleanly, which completes the drain.
    assert_eq!(slow.read(&mut [0; 8]).unwrap(), 0);
    wait_until("the endpoint is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
    assert!(node.guest(POD_A).try_connect().is_err(), "the guest socket should be removed");

    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert!(has_fields(&record, &[("close", "done")]) && record["bytes_out"] == 40, "{record}");

    // Other endpoints are unaffected.
    assert_eq!(node.stage("b").as_deref(), Some("serving"));
}

/// Returns a configuration in which service-a has a plaintext port and accepts `rate` new connections per second.
fn rate_limited_plan(rate: u32) -> NodeOptions {
    let patch = json!({"limits": {"connections_per_second": rate}, "drain_timeout_ms": LONG_DRAIN_MS});
    NodeOptions { log: "info", ..NodeOptions::default().with_plain_port().edit_endpoint("service-a", patch) }
}

#[test]
fn serves_queued_clients_during_drain() {
    let node = Node::start_with(rate_limited_plan(2));
    let mut waiting: Vec<_> = (0..60).map(|_| node.connect_tcp(PLAIN_PORT).unwrap()).collect();

    // A third of the clients send an HTTP/1.1 request before the drain, a third an HTTP/2 request, and the others send
    // theirs after it starts.
    for client in &mut waiting[..20] {
        client.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    }

    let mut h2_clients: Vec<_> = waiting.drain(20..40).map(H2Conn::client).collect();
    for h2 in &mut h2_clients {
        h2.request(1, "GET", "/v1/orders/2");
    }

    node.drain("service-a");
    wait_until("the endpoint is draining", || node.stage("service-a").as_deref() == Some("draining"));

    for client in &mut waiting[20..] {
        client.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    }

    for (index, client) in waiting.iter_mut().enumerate() {
        let response = read_response(client).unwrap();
        // The first clients may have been served before the drain started.
        let has_close_header = response.header("connection").as_deref() == Some("close");
        assert!(response.status == 200 && (has_close_header || index < 20), "{index}: {}", response.head);
        assert_eq!(client.read(&mut [0; 8]).unwrap(), 0);
    }

    for h2 in &mut h2_clients {
        assert_eq!(h2.read_response(1).status(), 200);
    }

    drop(h2_clients);
    wait_until("the endpoint is drained", || node.log().contains("DRAINED"));
    assert!(!node.log().contains("drain_timeout"), "{}", node.log());
}

#[test]
fn closes_idle_egress_connections() {
    let node = Node::start_with(long_drain_plan());
    let _plain = node.plain_upstream();
    let mut idle = node.connect_proxy(POD_X);
    assert_eq!(idle.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n").status, 200);

    let mut silent = node.connect_proxy(POD_X);
    let mut tunnel = node.open_tunnel(POD_X, "api.test:9443");
    let _presence = node.guest(POD_X).dial(5, boot_token(POD_X), "");
    wait_until("all connections are open", || node.open_connections("x") == 4);
    node.drain("x");
    idle.wait_closed();
    silent.wait_closed();
    tunnel.wait_closed();
    wait_until("the endpoint is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    let tunnel = node.expect_record(&[("kind", "request"), ("method", "CONNECT")]);
    assert_fields(&tunnel, &[("verdict", "allow"), ("close", "draining")]);
}

#[test]
fn aborts_and_audits_at_drain_timeout() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let mut raw = node.connect_raw();
    raw.write_all(b"x").unwrap();

    // A client in the middle of its TLS handshake does not delay the drain either.
    let mut handshake = node.connect_tcp(HTTPS_PORT).unwrap();
    handshake.write_all(&[0x16]).unwrap();
    wait_until("both connections are open", || node.open_connections("service-a") == 2);
    node.edit_endpoint("service-a", json!({"drain_timeout_ms": 500}));
    node.drain("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(!matches!(handshake.read(&mut [0; 8]), Ok(1..)));

    let close = node.expect_record(&[("kind", "close"), ("direction", "ingress")]);
    assert_fields(&close, &[("close", "draining")]);

    // The handshake was aborted by the drain, not by its own timeout.
    let aborted_handshake = [("kind", "connection"), ("verdict", "deny"), ("reason", "draining")];
    node.expect_record(&aborted_handshake);
    wait_until("the endpoint is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
    wait_until("the connection list is empty", || node.connections().is_empty());
}

#[test]
fn completes_slow_response_then_closes() {
    let node = Node::start_with(long_drain_plan());
    let (release_tx, release_rx) = channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    node.guest(POD_A).serve(move |mut link, _| {
        let Ok(_) = read_request(&mut link) else { return };
        let _ = release_rx.lock().unwrap().recv();
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n");

        for _ in 0..30 {
            std::thread::sleep(Duration::from_millis(100));
            link.send([b'x'; 10_000]);
        }

        let _ = link.read_remaining();
    });

    let mut slow = node.connect_https();
    slow.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    wait_until("the request is in flight", || node.open_connections("service-a") == 1);
    node.drain("service-a");
    wait_until("the endpoint is draining", || node.stage("service-a").as_deref() == Some("draining"));
    let start = Instant::now();
    release_tx.send(()).unwrap();
    let response = slow.read_response().unwrap();
    assert!(start.elapsed() >= Duration::from_secs(3));
    assert_eq!((response.status, response.body.len()), (200, 300_000));
    assert_eq!(response.header("connection").as_deref(), Some("close"), "{}", response.head);

    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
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

        // Health checks send no request, so they are not counted.
        count.fetch_add(usize::from(has_request), std::sync::atomic::Ordering::SeqCst);
    });

    let mut client = node.connect_https();
    assert_eq!(client.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);

    // Another open connection keeps the drain from completing.
    let mut stream = node.connect_raw();
    stream.write_all(b"x").unwrap();
    wait_until("both connections are open", || node.open_connections("service-a") == 2);
    let start = Instant::now();
    node.drain("service-a");
    wait_until("the app's connection closes", || closed.load(std::sync::atomic::Ordering::SeqCst) == 1);

    // Without a drain, idle connections expire after four seconds.
    latency::report("closing idle connections", start.elapsed(), Duration::from_secs(3));
    assert_eq!(node.stage("service-a").as_deref(), Some("draining"));
}

#[test]
fn propagates_reset_and_eof_both_ways() {
    // Record framing distinguishes a reset from EOF. On an unframed link, a reset looks like EOF.
    let node = Node::start_with(NodeOptions { half_close: false, ..NodeOptions::default() });
    let (result_tx, result_rx) = channel();
    node.guest(POD_A).serve(move |mut link, _| {
        let mut command = [0; 5];
        if link.read_exact(&mut command).is_err() {
            // This connection is a health check.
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
        let _ = result_tx.send(end);
    });

    let call = |command: &[u8]| {
        let mut tcp = node.connect_raw();
        tcp.write_all(command).unwrap();
        tcp
    };

    let next_app_result = || result_rx.recv_timeout(TIMEOUT).unwrap();
    let client = call(b"hello");
    wait_until("the connection is open", || node.open_connections("service-a") == 1);
    socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
    drop(client);
    assert_eq!(next_app_result(), Err(ErrorKind::ConnectionReset), "client reset should reach the app");

    let client = call(b"hello");
    client.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(next_app_result(), Ok(0), "client EOF should reach the app");

    drop(client);
    let mut client = call(b"reset");
    assert_eq!(
        client.read(&mut [0; 8]).map_err(|error| error.kind()),
        Err(ErrorKind::ConnectionReset),
        "app reset should reach the client"
    );

    let _ = next_app_result();
    let mut client = call(b"ended");
    assert_eq!(client.read(&mut [0; 8]).unwrap(), 0, "app EOF should reach the client");

    client.write_all(b"!").unwrap();
    assert_eq!(next_app_result(), Ok(1));

    let closes = node.expect_records(3, &[("kind", "close"), ("direction", "ingress")]);
    let close_reasons: Vec<_> = closes.iter().map(|record| record["close"].as_str().unwrap()).collect();
    assert_eq!(close_reasons.iter().filter(|end| **end == "reset").count(), 2, "{close_reasons:?}");
}

/// Returns a configuration whose drain timeout exceeds every test timeout.
fn long_drain_plan() -> NodeOptions {
    NodeOptions::default().edit_endpoint("*", json!({"drain_timeout_ms": 3_600_000}))
}

#[test]
fn removal_aborts_egress_connections() {
    let node = Node::start_with(long_drain_plan());
    let _api = start_streaming_upstream(&node);
    let plain = node.plain_upstream();
    let _raw =
        Upstream::start(&node.addr(80, 5432), |mut tcp| drop(std::io::copy(&mut tcp.try_clone().unwrap(), &mut tcp)));
    let get = "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";

    // Open one connection of each kind: keep-alive HTTP, tunnel, dependency, HTTP/2, silent, presence and ping.
    let mut keep_alive = node.connect_proxy(POD_X);
    assert_eq!(keep_alive.round_trip(get).status, 200);

    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    let mut dependency = node.guest(POD_X).dial(2, boot_token(POD_X), "dep.test:5432");
    for stream in [&mut tunnel, &mut dependency] {
        stream.send("ping");
        let mut echo = [0; 4];
        stream.read_exact(&mut echo).unwrap();
    }

    let mut h2_clients = open_h2_streams(&node);
    let mut others = [
        node.connect_proxy(POD_X),
        node.guest(POD_X).dial(5, boot_token(POD_X), ""),
        node.guest(POD_X).dial(3, boot_token(POD_X), ""),
    ];

    wait_until("all connections are open", || node.open_connections("x") == 8);
    node.remove_endpoint("x");

    // A client that keeps sending requests cannot keep its connection open.
    let mut attempts = 0;
    let request_fails =
        |link: &mut GuestStream| link.write_all(get.as_bytes()).is_err() || read_response(link).is_err();
    wait_until("requests fail", || {
        attempts += 1;
        request_fails(&mut keep_alive)
    });
    assert!(
        node.guest(POD_X).try_connect().map_or(true, |stream| GuestStream::new(stream, false).is_closed()),
        "the guest socket should be closed"
    );

    for link in others.iter_mut().chain([&mut tunnel, &mut dependency]) {
        link.wait_closed();
    }

    for h2 in &mut h2_clients {
        while h2.next_event().is_ok() {}
    }

    wait_until("the endpoint is removed", || node.endpoint("x").is_none());

    // One request preceded the removal, and the last one may have been in flight when the connection closed.
    let served = plain.received().len();
    assert!(served <= attempts + 1, "{served} of {attempts}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "other endpoints should be unaffected");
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
    let mut raw = node.connect_raw();
    raw.write_all(b"x").unwrap();
    raw.read_exact(&mut [0]).unwrap();
    let mut http = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    http.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut h2 = node.connect_h2(&x, HTTPS_PORT);
    h2.request(1, "GET", "/v1/orders/slow");
    wait_until("all connections are open", || node.open_connections("service-a") == 3);
    node.remove_endpoint("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(http.read_response().is_err());

    while h2.next_event().is_ok() {}
    wait_until("the endpoint is removed", || node.endpoint("service-a").is_none());
    wait_until("the listener closes", || node.connect_tcp(RAW_PORT).is_err());
}

#[test]
fn zero_drain_timeout_closes_connections() {
    let plan = NodeOptions::default().edit_endpoint("*", json!({"drain_timeout_ms": 0}));
    let node = Node::start_with(NodeOptions { log: "info", ..plan });
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let mut raw = node.connect_raw();
    raw.write_all(b"x").unwrap();
    wait_until("the connection is open", || node.open_connections("service-a") == 1);
    let start = Instant::now();
    node.drain("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));

    // The default timeout is ten seconds.
    latency::report("drain without a timeout", start.elapsed(), Duration::from_secs(8));
    wait_until("the endpoint is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
}

/// Starts `api.test`, which echoes the second stream of each connection and keeps the first response open until the
/// second stream ends.
fn start_streaming_upstream(node: &Node) -> TlsUpstream {
    TlsUpstream::start(&node.addr(80, 9443), node.web_tls_config("api.test", &["h2"]), |connection, tls| {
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

/// Opens HTTP/2 connections from x to `api.test`, one through a tunnel and one through the egress socket. Each has a
/// response and an upload in progress.
fn open_h2_streams(node: &Node) -> [H2Conn<GuestStream>; 2] {
    let tunnel = node.open_tunnel(POD_X, "api.test:9443");
    let socket = node.guest(POD_X).dial(4, boot_token(POD_X), "egress.sock");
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

/// Reads `length` bytes of the response body on a stream, asserting that the status is 200.
fn read_body(h2: &mut H2Conn<GuestStream>, stream_id: u32, length: usize) -> Vec<u8> {
    let mut body = Vec::new();
    while body.len() < length {
        match h2.next_event().unwrap() {
            Event::Headers { stream, fields, .. } if stream == stream_id => {
                assert_eq!(find_field(&fields, ":status"), Some("200"))
            }
            Event::Data { stream, bytes, .. } if stream == stream_id => body.extend(bytes),
            other => unreachable!("{other:?}"),
        }
    }

    body
}

/// Reads up to the final GOAWAY frame and returns its last stream ID.
fn read_final_goaway(h2: &mut H2Conn<GuestStream>) -> u32 {
    loop {
        let frame = h2.read_frame().unwrap();
        if frame.kind != GOAWAY {
            continue;
        }

        let read_u32 = |offset: usize| u32::from_be_bytes(frame.payload[offset..offset + 4].try_into().unwrap());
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

        // This stream is above the last stream ID and must not be served.
        h2.headers(5, &api_request("GET", "/v1/new"), true);
        h2.data(3, b"pong", true);
        let mut upload = Vec::new();

        let mut response = Vec::new();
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

    wait_until("the endpoint is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    let requests = host.log.requests();
    assert!(!requests.iter().any(|request| request.has_line(":path: /v1/new")), "{requests:#?}");

    for path in ["/v1/slow", "/v1/upload"] {
        let records = node.expect_records(2, &[("kind", "request"), ("path", path)]);
        assert_all_fields(&records, &[("verdict", "allow"), ("close", "done")]);
    }

    assert!(
        !node.audit_records().iter().any(|record| record["path"] == "/v1/new"),
        "the late stream should not be audited"
    );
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

    // The streams keep working until the drain timeout.
    connections[0].data(3, b"pong", false);
    assert_eq!(read_body(&mut connections[0], 3, 4), b"pong");

    for h2 in &mut connections {
        while h2.next_event().is_ok() {}
    }

    assert!(start.elapsed() >= Duration::from_secs(6), "aborted after {:?}", start.elapsed());
    wait_until("the endpoint is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    let records =
        node.wait_for_records(4, |record| record["path"].as_str().is_some_and(|path| path.starts_with("/v1/")));
    assert_all_fields(&records, &[("verdict", "allow"), ("close", "draining")]);
}

/// Stops a supervisor and sends one more request on each of two keep-alive connections.
///
/// Returns `false` if the test was too slow to send them within the grace period.
fn check_final_requests() -> bool {
    let node = Node::start_with(long_drain_plan());
    let _plain = node.plain_upstream();
    let ingress_request = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";
    let egress_request = "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    let mut client = node.connect_https();
    assert_eq!(client.round_trip(ingress_request).header("connection"), None);

    let mut app = node.connect_proxy(POD_X);
    assert_eq!(app.round_trip(egress_request).header("connection"), None);

    let start = Instant::now();
    node.terminate();

    wait_until("both endpoints are draining", || {
        let is_draining = |workload: &&str| node.stage(workload).as_deref() == Some("draining");
        !node.is_running() || ["service-a", "x"].iter().all(is_draining)
    });

    let _ = client.write_all(ingress_request.as_bytes());
    let _ = app.write_all(egress_request.as_bytes());

    if start.elapsed() >= Duration::from_secs(2) {
        return false;
    }

    for response in [client.read_response(), read_response(&mut app)] {
        let response = response.unwrap();
        assert_eq!(response.status, 200, "{}", response.head);
        assert_eq!(response.header("connection").as_deref(), Some("close"), "{}", response.head);
    }

    assert_eq!(client.read(&mut [0; 8]).unwrap(), 0);
    app.wait_closed();
    assert_eq!(node.wait_exit(), Some(0));
    true
}

#[test]
fn serves_final_request_on_shutdown() {
    // A loaded machine may miss the grace period, so allow several attempts.
    assert!((0..5).any(|_| check_final_requests()));
}

#[test]
fn keeps_guest_socket_until_relay_notified() {
    let node = Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() });
    let socket = std::path::PathBuf::from(format!("{}_15001", guest_socket(&node.dir, POD_X).display()));
    let mut presence = node.guest(POD_X).dial(5, boot_token(POD_X), "");

    // A connection is counted before its hello is read, and a presence link that starts during the drain does not delay
    // it. A round trip on a later connection ensures that the only worker has read the hello.
    let mut later = node.connect_proxy(POD_X);
    assert_eq!(later.round_trip("GET http://denied.test/ HTTP/1.1\r\nHost: denied.test\r\n\r\n").status, 403);

    drop(later);
    wait_until("only the presence link is open", || node.open_connections("x") == 1);
    assert!(socket.exists());

    let start = Instant::now();
    node.terminate();
    presence.wait_closed();
    wait_until("the socket is removed", || !socket.exists());
    assert!(start.elapsed() >= Duration::from_millis(500), "{:?}", start.elapsed());
    assert_eq!(node.wait_exit(), Some(0));
}

#[test]
fn survives_sighup_and_drains_on_sigquit() {
    let node = Node::start_with(NodeOptions { log: "info", ..NodeOptions::default() });
    node.signal(Signal::SIGHUP);
    wait_until("the signal is logged", || node.log().contains("received SIGHUP"));
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));

    node.signal(Signal::SIGQUIT);
    assert_eq!(node.wait_exit(), Some(0));

    let log = node.log();
    assert_eq!(log.matches("phase=\"DRAINED\"").count(), 3, "{log}");
    assert!(!log.contains('\u{1b}'), "ANSI escapes in a log file: {log}");
}
