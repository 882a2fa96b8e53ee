//! Forwarding of gRPC headers, messages, trailers and resets.

use std::io::Read;
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use nova_testkit::http::h2::{CANCEL, Event, PROTOCOL_ERROR, find_field};
use nova_testkit::{Node, POD_A, TIMEOUT, assert_fields, wait_until, yaml_patch};
use serde_json::json;

use super::support::{
    GET, GRPC_PORT, OK_HEAD, WATCH, connect_as_x, head, message, options, received_heads, respond_ok, serve, unary,
};

#[test]
fn forwards_call_with_verified_identity() {
    let node = Node::start_with(options());
    serve(&node, respond_ok);
    let mut h2 = connect_as_x(&node);
    let spoofed = [("x-forwarded-client-cert", "URI=spiffe://evil"), ("x-nova-a", "evil"), ("grpc-timeout", "5S")];
    h2.headers(1, &head(GET, &spoofed), false);
    h2.data(1, &message("request"), true);
    let reply = h2.read_response(1);
    assert_eq!((reply.status(), reply.body.as_slice()), (200, message("response").as_slice()), "{reply:?}");
    assert_eq!(reply.trailers, [("grpc-status".to_owned(), "0".to_owned())]);

    let headers = received_heads(&node).remove(0);
    for field in [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "service-a.t.nova"),
        (":path", GET),
        ("te", "trailers"),
        ("content-type", "application/grpc"),
        ("grpc-timeout", "5S"),
        ("x-forwarded-for", &node.ip(99)),
    ] {
        assert_eq!(headers.matches(&format!("{field:?}")).count(), 1, "{field:?} in {headers}");
    }

    assert!(headers.contains("URI=spiffe://dev.invalid/t/t/w/x") && !headers.contains("evil"), "{headers}");
    assert!(!headers.contains("\"host\""), "{headers}");

    // HTTP/1.1 clients are supported too.
    let mut h1 = node.connect_mtls(Some(&node.svid("x")), GRPC_PORT).unwrap();
    let response = h1.round_trip(format!(
        "POST {GET} HTTP/1.1\r\nHost: service-a.t.nova\r\nContent-Type: application/grpc\r\nContent-Length: 0\r\n\r\n"
    ));
    assert_eq!((response.status, response.body), (200, message("response")));
}

#[test]
fn forwards_only_te_trailers() {
    let node = Node::start_with(options());
    serve(&node, respond_ok);
    let mut h2 = connect_as_x(&node);
    assert_eq!(unary(&mut h2, 1, GET).trailers, [("grpc-status".to_owned(), "0".to_owned())]);

    let count_te =
        |headers: &str| (headers.matches("\"te\"").count(), headers.matches("(\"te\", \"trailers\")").count());
    assert_eq!(count_te(&received_heads(&node)[0]), (1, 1));

    // HTTP/2 allows no other `TE` value (RFC 9113, section 8.2.2).
    for (stream, value) in [(3, "gzip"), (5, "trailers, gzip"), (7, "deflate;q=0.5")] {
        let mut fields = nova_testkit::http::h2::request_headers("POST", GET);
        fields.extend([("content-type", "application/grpc"), ("te", value)]);
        h2.headers(stream, &fields, true);
        assert_eq!(h2.read_response(stream).reset, Some(PROTOCOL_ERROR), "{value}");
    }

    // HTTP/1.1 allows other codings, which are stripped.
    let mut h1 = node.connect_mtls(Some(&node.svid("x")), GRPC_PORT).unwrap();
    for (value, expected) in [("gzip", (0, 0)), ("trailers, gzip", (1, 1)), ("deflate;q=0.5", (0, 0))] {
        let response = h1.round_trip(format!(
            "POST {GET} HTTP/1.1\r\nHost: a\r\nContent-Type: application/grpc\r\nTE: {value}\r\nContent-Length: 0\r\n\r\n"
        ));
        assert_eq!(response.status, 200, "{value}");
        assert_eq!(count_te(received_heads(&node).last().unwrap()), expected, "{value}");
    }

    assert_eq!(received_heads(&node).len(), 4);
}

#[test]
fn forwards_trailers_and_trailers_only() {
    let node = Node::start_with(options());
    let trailers = [("grpc-status", "5"), ("grpc-message", "no%20such"), ("x-detail-bin", "AAE=")];
    serve(&node, move |h2, event, _| {
        let (Event::Data { stream, end: true, .. } | Event::Headers { stream, end: true, .. }) = event else { return };
        match stream {
            3 => {
                h2.headers(stream, OK_HEAD, false);
                h2.data(stream, &message("one"), false);
                h2.headers(stream, &trailers, true);
            }
            // Responses without a message: separate headers and trailers here, Trailers-Only below.
            5 => {
                h2.headers(stream, OK_HEAD, false);
                h2.headers(stream, &trailers, true);
            }
            _ => h2.headers(stream, &[OK_HEAD, &trailers[..]].concat(), true),
        }
    });

    let mut h2 = connect_as_x(&node);
    let expected = trailers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();

    // Keep one call open, because a connection that has been idle for a second is not reused.
    h2.headers(1, &head(WATCH, &[]), false);
    wait_until("the app receives the call", || received_heads(&node).len() == 1);
    let first = unary(&mut h2, 3, GET);
    assert_eq!((first.body, &first.trailers), (message("one"), &expected));

    let second = unary(&mut h2, 5, GET);
    assert_eq!((second.body.len(), &second.trailers), (0, &expected));

    let third = unary(&mut h2, 7, GET);
    assert!(third.trailers.is_empty() && expected.iter().all(|field| third.fields.contains(field)), "{third:?}");
    assert_eq!(node.guest(POD_A).app.connections.load(Ordering::SeqCst), 1, "all calls should share one connection");
}

#[test]
fn streams_bidirectionally() {
    let node = Node::start_with(options());
    serve(&node, |h2, event, _| match event {
        Event::Headers { stream, end: false, .. } => h2.headers(stream, OK_HEAD, false),
        Event::Data { stream, bytes, end } => {
            h2.data(stream, &bytes, false);
            if end {
                h2.headers(stream, &[("grpc-status", "0")], true);
            }
        }
        _ => {}
    });

    let mut h2 = connect_as_x(&node);
    h2.headers(1, &head(WATCH, &[]), false);
    let event = h2.next_event().unwrap();
    assert!(matches!(event, Event::Headers { end: false, .. }), "{event:?}");

    for round in 0..5 {
        let sent = message(&format!("round {round}"));
        h2.data(1, &sent, false);
        assert_eq!(h2.next_event().unwrap(), Event::Data { stream: 1, bytes: sent, end: false });
    }

    h2.data(1, &message("last"), true);
    let reply = h2.read_response(1);
    assert_eq!(reply.get("grpc-status").or(find_field(&reply.trailers, "grpc-status")), Some("0"), "{reply:?}");

    drop(h2);
    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("verdict", "allow"), ("close", "done"), ("path", WATCH)]);
}

#[test]
fn propagates_reset_codes() {
    let node = Node::start_with(options());
    let resets: Arc<Mutex<Vec<(u32, u32)>>> = Arc::default();
    let app_resets = Arc::clone(&resets);
    serve(&node, move |h2, event, _| match event {
        Event::Headers { stream, fields, .. } if find_field(&fields, "x-break").is_some() => {
            h2.headers(stream, OK_HEAD, false);
            h2.data(stream, &message("half"), false);
            h2.reset(stream, 0xb);
        }
        // Simulate a server that notices the expired deadline first.
        Event::Headers { stream, fields, .. } if find_field(&fields, "x-late").is_some() => h2.reset(stream, CANCEL),
        Event::Headers { stream, .. } => h2.headers(stream, OK_HEAD, false),
        Event::Reset { stream, code } => app_resets.lock().unwrap().push((stream, code)),
        _ => {}
    });

    let mut h2 = connect_as_x(&node);
    // The client cancels.
    h2.headers(1, &head(WATCH, &[]), false);
    assert!(matches!(h2.next_event().unwrap(), Event::Headers { .. }));

    h2.reset(1, CANCEL);
    wait_until("the app receives the cancellation", || resets.lock().unwrap().iter().any(|(_, code)| *code == CANCEL));

    // The app resets the stream, and the client gets the same error code.
    h2.headers(3, &head(WATCH, &[("x-break", "1")]), false);
    let reply = h2.read_response(3);
    assert_eq!(reply.reset, Some(0xb), "{reply:?}");

    // The app cancels before responding. The client must see CANCEL rather than a proxy error.
    h2.headers(9, &head(WATCH, &[("x-late", "1")]), false);
    let reply = h2.read_response(9);
    assert_eq!((reply.reset, reply.fields.len()), (Some(CANCEL), 0), "{reply:?}");

    // Revocation resets the stream on both sides, and the connection still serves the next call.
    h2.headers(11, &head(WATCH, &[]), false);
    assert!(matches!(h2.next_event().unwrap(), Event::Headers { stream: 11, .. }));

    let narrowed = json!({"grpc": {"methods": ["Get"]}});
    let patch = json!({"rules": {"x-to-a-rpc": narrowed, "b-to-a-rpc": narrowed}});
    node.publish(&yaml_patch::edit(&options().rules, patch));
    assert_eq!(h2.next_event().unwrap(), Event::Reset { stream: 11, code: CANCEL });

    wait_until("the app receives the second reset", || resets.lock().unwrap().len() == 2);
    h2.headers(13, &head(GET, &[]), false);
    assert!(matches!(h2.next_event().unwrap(), Event::Headers { stream: 13, .. }));

    drop(h2);
    for close in ["policy_revoked", "upstream_closed", "upstream_cancelled", "aborted"] {
        node.expect_record(&[("kind", "request"), ("path", WATCH), ("close", close)]);
    }
}

#[test]
fn stalled_stream_does_not_block_others() {
    let node = Node::start_with(options());
    let written = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&written);
    serve(&node, move |h2, event, _| {
        if let Event::Headers { stream, fields, .. } = event {
            h2.headers(stream, OK_HEAD, false);
            if find_field(&fields, "x-flood").is_none() {
                return;
            }

            // Write more than the flow control windows allow.
            for _ in 0..64 {
                h2.auto_window_update = false;
                h2.data(stream, &[7; 16 * 1024], false);
                count.fetch_add(16 * 1024, Ordering::SeqCst);
            }
        }
    });

    let mut h2 = connect_as_x(&node);
    h2.auto_window_update = false;
    h2.headers(1, &head(WATCH, &[("x-flood", "1")]), false);

    let mut received = 0;
    while received < 65_535 {
        if let Event::Data { bytes, .. } = h2.next_event().unwrap() {
            received += bytes.len();
        }
    }

    wait_until("the app fills the flow control windows", || written.load(Ordering::SeqCst) >= 256 * 1024);

    // Another call on the same connection is still served.
    h2.window_update(0, 1 << 20);
    h2.headers(3, &head(GET, &[]), false);
    while !matches!(h2.next_event().unwrap(), Event::Headers { stream: 3, .. }) {}
}

#[test]
fn rejects_plaintext_on_grpc_port() {
    let node = Node::start_with(options());
    let mut tcp = TcpStream::connect((node.ip(21), GRPC_PORT)).unwrap();
    tcp.set_read_timeout(Some(TIMEOUT)).unwrap();
    std::io::Write::write_all(&mut tcp, nova_testkit::http::h2::PREFACE).unwrap();
    let mut response = Vec::new();
    let _ = tcp.read_to_end(&mut response);
    assert!(!response.windows(4).any(|bytes| bytes == b"grpc"), "{response:?}");
    assert_eq!(received_heads(&node), [""; 0]);
}
