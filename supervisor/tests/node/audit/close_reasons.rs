//! Close reasons recorded in the audit log.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::time::Duration;

use nova_testkit::http::h2::{
    CANCEL, DATA, END_HEADERS, END_STREAM, HEADERS, PING, PROTOCOL_ERROR, RST_STREAM, encode_frame, request_headers,
};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RULES, assert_fields, has_fields, hpack_encode, read_head,
    read_request, serve_silent, wait_until, yaml_patch,
};
use serde_json::json;
use socket2::SockRef;

#[test]
fn audits_bad_chunk_as_upstream_malformed() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let _ = read_request(&mut link);
        link.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n");
        // The audit record is the same whether or not the client has received the first chunk.
        link.send("+5\r\nworld\r\n0\r\n\r\n");
        let _ = link.read_remaining();
    });

    let mut tls = node.connect_https();
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    let _ = tls.read_to_end(&mut Vec::new());
    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_malformed")]);
    assert!(record["detail"].as_str().is_some_and(|detail| !detail.is_empty()), "{record}");
}

#[test]
fn audits_truncated_body_as_upstream_closed() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let _ = read_request(&mut link);
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhello");
    });

    let mut tls = node.connect_https();
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    let _ = tls.read_to_end(&mut Vec::new());
    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_closed"), ("close", "upstream_closed")]);
}

#[test]
fn audits_egress_close_reason() {
    let node = Node::start();
    let _plain = node.plain_upstream();
    let egress = |close| [("kind", "connection"), ("direction", "egress"), ("close", close)];
    let mut graceful = node.connect_proxy(POD_X);
    assert_eq!(graceful.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n").status, 200);
    graceful.finish();
    node.expect_record(&egress("done"));
    drop(graceful);

    let server = TcpListener::bind(node.addr(80, 5432)).unwrap();
    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    tunnel.send("hello");
    let (mut peer, _) = server.accept().unwrap();
    peer.read_exact(&mut [0; 5]).unwrap();
    SockRef::from(&peer).set_linger(Some(Duration::ZERO)).unwrap();
    drop(peer);
    node.expect_record(&egress("reset"));
    drop(tunnel);

    let mut stream = node.connect_proxy(POD_X);
    stream.send([5, 2]);
    stream.write_all(&[9; 3]).unwrap();
    node.expect_record(&egress("malformed"));
    node.wait_idle(&["x"]);
}

#[test]
fn closes_idle_tunnel() {
    let limits = json!({"limits": {"stream_idle_timeout_ms": 4_000, "bytes_per_second": 50_000}});
    let node = Node::start_with(NodeOptions::default().edit_endpoint("x", limits));
    let server = TcpListener::bind(node.addr(80, 5432)).unwrap();
    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    let (mut peer, _) = server.accept().unwrap();

    // The bandwidth limit also applies to a server that speaks first: a 50,000-byte burst, then 250,000 bytes over five
    // seconds.
    let start = std::time::Instant::now();
    peer.write_all(&[7; 300_000]).unwrap();
    let mut body = vec![0; 300_000];
    tunnel.read_exact(&mut body).unwrap();
    assert!(start.elapsed() >= Duration::from_millis(4_990), "{:?}", start.elapsed());
    assert!(tunnel.is_closed(), "the idle tunnel should be closed");

    let close = node.expect_record(&[("kind", "close"), ("direction", "egress")]);
    assert!(has_fields(&close, &[("close", "idle_timeout")]) && close["bytes_out"] == 300_000, "{close}");
}

#[test]
fn audits_actual_port_not_host_header() {
    let node = Node::start();
    let x = node.svid("x");
    let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    for (index, host) in ["service-a.t.nova", "service-a.t.nova:8443", "service-a.t.nova:9"].into_iter().enumerate() {
        let status = tls.round_trip(format!("GET /v1/orders/{index} HTTP/1.1\r\nHost: {host}\r\n\r\n")).status;
        assert_eq!(status, 200, "{host}");
    }

    let mut h2 = node.connect_h2(&x, HTTPS_PORT);
    assert_eq!(h2.round_trip(1, "GET", "/v1/orders/3").status(), 200);

    let records = node.expect_records(4, &[("kind", "request"), ("direction", "ingress")]);
    for record in records {
        assert_fields(&record, &[("dest_host", "service-a.t.nova")]);
        assert_eq!(record["dest_port"], HTTPS_PORT, "{record}");
    }
}

fn assert_close(node: &Node, path: &str, verdict: &str, close: &str) {
    let record = node.expect_record(&[("kind", "request"), ("path", path)]);
    assert_fields(&record, &[("close", close), ("verdict", verdict)]);
}

#[test]
fn audits_cause_of_aborted_request() {
    let node = Node::start();
    node.guest(POD_A).serve(serve_silent);
    let x = node.svid("x");
    let wait_for_requests =
        |count: usize| wait_until("the app receives the requests", || node.app_requests().len() == count);
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n");

    // The client disconnects or resets the stream.
    let mut disconnected = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    disconnected.send(get("/v1/orders/gone"));
    let mut h2_disconnected = node.connect_h2(&x, HTTPS_PORT);
    h2_disconnected.request(1, "GET", "/v1/orders/h2-gone");
    let mut h2_reset = node.connect_h2(&x, HTTPS_PORT);
    h2_reset.request(1, "GET", "/v1/orders/h2-reset");
    wait_for_requests(3);
    h2_reset.reset(1, nova_testkit::http::h2::CANCEL);
    drop((disconnected, h2_disconnected));

    for path in ["gone", "h2-gone", "h2-reset"] {
        assert_close(&node, &format!("/v1/orders/{path}"), "allow", "aborted");
    }

    // A policy update revokes the grant.
    let mut revoked = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    revoked.send(get("/v1/orders/revoked"));
    let mut h2_revoked = node.connect_h2(&x, HTTPS_PORT);
    h2_revoked.request(1, "GET", "/v1/orders/h2-revoked");
    wait_for_requests(5);
    let narrowed = json!({"http": {"paths": ["/v1/orders/drained", "/v1/orders/h2-drained"]}});
    node.publish(&yaml_patch::edit(RULES, json!({"rules": {"x-to-a": narrowed, "partner-to-a": narrowed}})));
    assert_close(&node, "/v1/orders/revoked", "allow", "policy_revoked");
    assert_close(&node, "/v1/orders/h2-revoked", "allow", "policy_revoked");

    // The drain timeout expires.
    let mut drained = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    drained.send(get("/v1/orders/drained"));
    let mut h2_drained = node.connect_h2(&x, HTTPS_PORT);
    h2_drained.request(1, "GET", "/v1/orders/h2-drained");
    wait_for_requests(7);
    node.edit_endpoint("service-a", json!({"drain_timeout_ms": 500}));
    node.drain("service-a");
    assert_close(&node, "/v1/orders/drained", "allow", "draining");
    assert_close(&node, "/v1/orders/h2-drained", "allow", "draining");
}

#[test]
fn audits_abandoned_upload_as_aborted() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, app| {
        app.record(&read_head(&mut link).unwrap());
        let _ = link.read_remaining();
    });

    let framings = ["Content-Length: 100\r\n\r\nx", "Transfer-Encoding: chunked\r\n\r\n5\r\nab"];
    for (n, framing) in framings.iter().enumerate() {
        for teardown in ["close", "reset", "fin"] {
            let path = format!("/v1/orders/{teardown}{n}");
            let mut tls = node.connect_https();
            tls.send(format!("POST {path} HTTP/1.1\r\nHost: a\r\n{framing}"));
            wait_until("the app receives the head", || node.app_requests().iter().any(|head| head.contains(&path)));

            match teardown {
                "reset" => SockRef::from(tls.tcp()).set_linger(Some(Duration::ZERO)).unwrap(),
                "fin" => {
                    tls.tcp().shutdown(Shutdown::Write).unwrap();
                    assert!(tls.read_response().is_err(), "a truncated request should get no response");
                }
                _ => {}
            }

            drop(tls);
            let record = node.expect_record(&[("kind", "request"), ("path", &path)]);
            assert_fields(&record, &[("verdict", "allow"), ("reason", "rule"), ("close", "aborted")]);
            assert!(record["status"].is_null(), "no status should be recorded: {record}");
        }
    }
}

#[test]
fn audits_immediate_reset_as_aborted() {
    let node = Node::start();
    node.guest(POD_A).serve(serve_silent);
    let get =
        |path: &str| encode_frame(HEADERS, END_HEADERS | END_STREAM, 1, &hpack_encode(&request_headers("GET", path)));
    let reset = encode_frame(RST_STREAM, 0, 1, &CANCEL.to_be_bytes());

    // A PING payload must be eight bytes, so this is a connection error.
    let bad_ping = encode_frame(PING, 0, 0, &[0; 7]);
    for (path, terminator) in [("/v1/orders/reset", reset), ("/v1/orders/fault", bad_ping)] {
        let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
        h2.send_raw(&[get(path), terminator].concat());
        let record = node.expect_record(&[("kind", "request"), ("path", path), ("close", "aborted")]);
        assert!(record["status"].is_null(), "no status should be recorded: {record}");

        // The verdict depends on whether the request had already been forwarded.
        let app_received = || node.app_requests().iter().any(|head| head.contains(path));
        let reason = if record["verdict"] == "allow" {
            wait_until("the app receives the request", app_received);
            "rule"
        } else {
            assert!(record["verdict"] == "error" && !app_received(), "{record}");
            "aborted"
        };
        assert_fields(&record, &[("reason", reason), ("rule", "x-to-a")]);
    }
}

#[test]
fn audits_h2_stream_errors() {
    let node = Node::start();
    let head_with = |extra: &[(&'static str, &'static str)]| [&request_headers("POST", "/v1/orders/1"), extra].concat();
    let extended =
        [(":method", "CONNECT"), (":protocol", "websocket"), (":scheme", "https"), (":authority", "a"), (":path", "/")];
    let invalid_heads = [
        head_with(&[("connection", "close")]),
        head_with(&[("transfer-encoding", "chunked")]),
        head_with(&[("x", "y"), (":path", "/v1/orders/2")]),
        head_with(&[("content-length", "5")]),
        extended.to_vec(),
    ];

    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    let mut stream = 1;
    for fields in &invalid_heads {
        h2.headers(stream, fields, true);
        assert_eq!(h2.read_response(stream).reset, Some(PROTOCOL_ERROR), "{fields:?}");
        stream += 2;
    }

    assert_eq!(h2.round_trip(stream, "GET", "/v1/orders/1").status(), 200);
    let malformed = [("kind", "request"), ("verdict", "deny"), ("reason", "malformed"), ("detail", "h2_stream_error")];
    let records = node.expect_records(invalid_heads.len(), &malformed);
    assert!(
        records.iter().all(|record| record["peer"].as_str().is_some_and(|peer| peer.ends_with("/x"))),
        "{records:?}"
    );

    drop(h2);
    node.expect_record(&[("kind", "connection"), ("direction", "ingress")]);
    node.expect_records(invalid_heads.len() + 1, &[("kind", "request"), ("direction", "ingress")]);
}

#[test]
fn audits_length_mismatch_as_malformed() {
    let node = Node::start();
    node.guest(POD_A).serve(serve_silent);
    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    let post = |path| [&request_headers("POST", path)[..], &[("content-length", "5")]].concat();
    let headers = encode_frame(HEADERS, END_HEADERS, 1, &hpack_encode(&post("/v1/orders/at-once")));
    h2.send_raw(&[headers, encode_frame(DATA, END_STREAM, 1, b"hello and more")].concat());
    assert_eq!(h2.read_response(1).reset, Some(PROTOCOL_ERROR));

    h2.headers(3, &post("/v1/orders/later"), false);
    wait_until("the app receives the request", || node.app_requests().iter().any(|head| head.contains("/later ")));
    h2.data(3, b"hel", true);
    assert_eq!(h2.read_response(3).reset, Some(PROTOCOL_ERROR));
    assert_close(&node, "/v1/orders/at-once", "deny", "malformed");
    assert_close(&node, "/v1/orders/later", "error", "malformed");
}

/// Enough attempts to hit the race with connection teardown. Each must be audited, whether or not it was served.
const ATTEMPTS: usize = 25;

fn assert_each_attempt_audited(node: &Node, direction: &str) {
    node.expect_records(ATTEMPTS, &[("kind", "connection"), ("direction", direction)]);
    let records = node.expect_records(ATTEMPTS, &[("kind", "request"), ("direction", direction)]);
    let (unserved, served): (Vec<_>, Vec<_>) = records.iter().partition(|record| record["detail"] == "unserved");
    assert!(
        unserved.iter().all(|record| has_fields(record, &[("verdict", "deny"), ("reason", "aborted")])),
        "{unserved:#?}"
    );
    assert!(served.iter().all(|record| has_fields(record, &[("rule", "x-to-a")])), "{served:#?}");
}

#[test]
fn audits_http1_request_racing_close() {
    let node = Node::start();
    let x = node.svid("x");
    for _ in 0..ATTEMPTS {
        let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
        tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
        tls.tcp().shutdown(Shutdown::Write).unwrap();
        let _ = tls.read_to_end(&mut Vec::new());
    }

    assert_each_attempt_audited(&node, "ingress");
}

#[test]
fn audits_http2_request_racing_close() {
    let node = Node::start();
    let x = node.svid("x");
    for _ in 0..ATTEMPTS {
        let mut h2 = node.connect_h2(&x, HTTPS_PORT);
        h2.request(1, "GET", "/v1/orders/1");
        h2.io.tcp().shutdown(Shutdown::Write).unwrap();
        while h2.read_frame().is_ok() {}
    }

    assert_each_attempt_audited(&node, "ingress");
}

#[test]
fn audits_egress_request_racing_close() {
    let node = Node::start();
    let url = format!("http://service-a.t.nova:{HTTPS_PORT}/v1/orders/1");
    for _ in 0..ATTEMPTS {
        let mut link = node.connect_proxy(POD_X);
        link.send(format!("GET {url} HTTP/1.1\r\nHost: service-a.t.nova:{HTTPS_PORT}\r\n\r\n"));
        link.finish();
        let _ = link.read_remaining();
    }

    assert_each_attempt_audited(&node, "egress");
}

#[test]
fn audits_heads_rejected_by_h2() {
    let node = Node::start();
    let x = node.svid("x");
    let large_value = "x".repeat(8000);
    let mut h2 = node.connect_h2(&x, HTTPS_PORT);
    let fields: Vec<_> =
        request_headers("GET", "/v1/orders/1").into_iter().chain((0..9).map(|_| ("x", large_value.as_str()))).collect();
    let block = hpack_encode(&fields);
    let (first, rest) = block.split_at(16_000);
    h2.send(HEADERS, END_STREAM, 1, first);

    let mut rest = rest.chunks(16_000).peekable();
    while let Some(fragment) = rest.next() {
        h2.send(nova_testkit::http::h2::CONTINUATION, if rest.peek().is_none() { END_HEADERS } else { 0 }, 1, fragment);
    }

    assert_eq!(h2.read_response(1).status(), 431);
    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("reason", "malformed"), ("detail", "head_too_large")]);
    assert_eq!(record["status"], 431, "{record}");

    // h2 treats an unknown pseudo-header as a connection error.
    h2.headers(3, &[&request_headers("GET", "/v1/orders/1")[..], &[(":nonsense", "x")]].concat(), true);
    assert!(h2.read_goaway().is_some());

    let record = node.expect_record(&[("kind", "request"), ("detail", "unserved")]);
    assert_fields(&record, &[("verdict", "deny"), ("reason", "aborted"), ("close", "malformed")]);

    let connection = [("kind", "connection"), ("direction", "ingress"), ("reason", "malformed")];
    node.wait_for_record(|record| {
        has_fields(record, &connection) && record["detail"].as_str().is_some_and(|detail| detail.starts_with("h2_"))
    });
}
