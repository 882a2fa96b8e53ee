//! gRPC denials, and errors caused by a misbehaving app.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nova_testkit::http::h2::{DATA, END_HEADERS, Event, H2Conn, HEADERS, PROTOCOL_ERROR, find_field};
use nova_testkit::{GuestStream, Node, POD_A, has_fields, serve_ok};

use super::support::{
    GET, GRPC_PORT, OK_HEAD, connect_as_x, head, message, options, received_heads, respond_ok, serve, unary,
};

#[test]
fn denies_with_trailers_only_status_7() {
    let node = Node::start_with(options());
    serve(&node, respond_ok);
    let mut h2 = connect_as_x(&node);
    let mut denials = Vec::new();

    // An ungranted method, an ungranted service and an unknown workload must be indistinguishable.
    for (stream, path, host) in [
        (1, "/orders.v1.Orders/Delete", "service-a.t.nova"),
        (3, "/no.such.Service/Get", "service-a.t.nova"),
        (5, "/no.such.Service/Get", "no-such-workload.t.nova"),
    ] {
        let mut fields = head(path, &[]);
        fields[2].1 = host;
        h2.headers(stream, &fields, false);
        h2.data(stream, &message("request"), false);

        let event = h2.next_event().unwrap();
        let Event::Headers { fields, end: true, .. } = event else { unreachable!("{event:?}") };
        for (name, value) in [(":status", "200"), ("content-type", "application/grpc"), ("grpc-status", "7")] {
            assert_eq!(find_field(&fields, name), Some(value), "{fields:?}");
        }

        let id = find_field(&fields, "x-nova-decision-id").unwrap().to_owned();
        let record = node.wait_for_record(|record| record["decision_id"] == id.as_str());
        let message = find_field(&fields, "grpc-message").unwrap();
        assert!(message.contains("include the decision id") && message.contains(&id), "{message}");
        assert!(
            has_fields(&record, &[("verdict", "deny")]) && record["grpc_status"] == 7 && record["status"] == 200,
            "{record}"
        );

        denials.push(format!("{fields:?}").replace(&id, "ID"));

        // RST_STREAM with NO_ERROR asks the client to stop sending the request body.
        assert_eq!(h2.next_event().unwrap(), Event::Reset { stream, code: 0 });
    }

    assert!(denials.iter().all(|denial| *denial == denials[0] && !denial.contains("a-rpc")), "{denials:#?}");
    assert_eq!(unary(&mut h2, 7, GET).trailers, [("grpc-status".to_owned(), "0".to_owned())]);
    assert_eq!(received_heads(&node).len(), 1);

    // HTTP/1.1 and gRPC-Web clients get the same status. Other content types get problem details.
    for (request_type, expected) in [
        ("application/grpc", Some("application/grpc")),
        ("application/grpc+proto", Some("application/grpc")),
        ("application/grpc;charset=utf-8", Some("application/grpc")),
        ("application/grpc-web+proto", Some("application/grpc-web")),
        ("application/grpcx", None),
        ("text/plain", None),
    ] {
        let mut h1 = node.connect_mtls(Some(&node.svid("x")), GRPC_PORT).unwrap();
        let response = h1.round_trip(format!(
            "POST /orders.v1.Orders/Delete HTTP/1.1\r\nHost: a\r\nContent-Type: {request_type}\r\nContent-Length: 0\r\n\r\n"
        ));
        let response_type = response.header("content-type");
        match expected {
            Some(_) => assert_eq!((response.status, response_type.as_deref()), (200, expected), "{request_type}"),
            None => assert_eq!(response_type.as_deref(), Some("application/problem+json"), "{request_type}"),
        }

        assert_eq!(response.header("grpc-status").as_deref(), expected.map(|_| "7"), "{request_type}");
    }
}

#[test]
fn maps_errors_to_grpc_status() {
    let node = Node::start_with(options());
    let mut h2 = connect_as_x(&node);

    // A malformed call gets INVALID_ARGUMENT (3), and an unreachable app UNAVAILABLE (14).
    let malformed = unary(&mut h2, 1, "/orders.v1.Orders/%2e%2e/Get");
    assert_eq!(malformed.get("grpc-status"), Some("3"), "{malformed:?}");

    node.guest(POD_A).serve(|link, _| drop(link));
    let unavailable = unary(&mut h2, 3, GET);
    assert_eq!(unavailable.get("grpc-status"), Some("14"), "{unavailable:?}");

    let message = unavailable.get("grpc-message").unwrap();
    assert!(message.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{message:?}");

    // An app that supports only HTTP/1.1.
    node.guest(POD_A).serve(serve_ok);
    let mut other = connect_as_x(&node);
    let http1_only = unary(&mut other, 1, GET);
    assert_eq!(http1_only.get("grpc-status"), Some("14"), "{http1_only:?}");

    drop((h2, other));
    node.wait_for_records(2, |record| {
        has_fields(record, &[("kind", "request"), ("verdict", "error")]) && record["grpc_status"] == 14
    });
}

#[test]
fn validates_http2_responses() {
    let node = Node::start_with(options().with_limits("service-a", serde_json::json!({"max_header_bytes": 8192})));
    let oversized = "y".repeat(9000);

    const BAD_HEADS: &[&[(&str, &str)]] = &[
        &[(":status", "101")],
        &[(":status", "200"), ("content-length", "1"), ("content-length", "2")],
        &[(":status", "200"), ("content-length", "+5")],
        &[(":status", "200"), ("content_length", "5")],
        &[(":status", "200"), ("connection", "close")],
        &[(":status", "200"), ("transfer-encoding", "chunked")],
        &[(":status", "200"), ("x", "a\r\nx-evil: 1")],
        &[(":status", "abc")],
        &[("content-type", "application/grpc")],
    ];

    let case_index = Arc::<AtomicUsize>::default();
    let app_index = Arc::clone(&case_index);
    serve(&node, move |h2, event, _| {
        let Event::Headers { stream, .. } = event else { return };
        if let Some(fields) = BAD_HEADS.get(app_index.load(Ordering::SeqCst)) {
            return h2.headers(stream, fields, true);
        }

        let reserved =
            [("alt-svc", "h3=\":443\""), ("x-nova-decision-id", "forged"), ("x-forwarded-client-cert", "forged")];
        h2.headers(stream, &[OK_HEAD, &reserved, &[("x-fine", "fine")]].concat(), false);
        h2.headers(stream, &[("grpc-status", "0"), ("x-nova-x", "forged"), ("x-spiffe-id", "forged")], true);
    });

    for (n, fields) in BAD_HEADS.iter().enumerate() {
        case_index.store(n, Ordering::SeqCst);
        let mut h2 = connect_as_x(&node);
        let reply = unary(&mut h2, 1, GET);
        assert_eq!(reply.get("grpc-status"), Some("14"), "{fields:?}: {reply:?}");
        assert!(!format!("{reply:?}").contains("evil"), "{reply:?}");
    }

    // Headers reserved for the supervisor are stripped from both the head and the trailers.
    case_index.store(BAD_HEADS.len(), Ordering::SeqCst);
    let mut h2 = connect_as_x(&node);
    let reply = unary(&mut h2, 1, GET);
    assert_eq!(reply.get("x-fine"), Some("fine"), "{reply:?}");
    assert!(!format!("{reply:?}").contains("forged") && reply.get("alt-svc").is_none(), "{reply:?}");

    // Oversized trailers reset the stream, so the response never appears complete.
    serve(&node, move |h2, event, _| {
        let Event::Headers { stream, .. } = event else { return };
        h2.headers(stream, OK_HEAD, false);
        h2.headers(stream, &[("grpc-status", "0"), ("x-giant", &oversized)], true);
    });

    let mut h2 = node.connect_h2(&node.svid("b"), GRPC_PORT);
    let reply = unary(&mut h2, 1, GET);
    assert_eq!(reply.reset, Some(PROTOCOL_ERROR), "{reply:?}");
    assert!(reply.trailers.is_empty(), "{reply:?}");
}

#[test]
fn app_protocol_error_fails_only_its_call() {
    let node = Node::start_with(options());
    type Violation = fn(&mut H2Conn<GuestStream>, u32);

    let violations: [Violation; 6] = [
        // In order: DATA before HEADERS, a frame on an unopened stream, invalid HPACK, an oversized frame, HTTP/1.1,
        // and EOF.
        |h2, stream| h2.send(DATA, 0, stream, b"x"),
        |h2, _| h2.send(HEADERS, END_HEADERS, 2, &[0x88]),
        |h2, stream| h2.send(HEADERS, END_HEADERS, stream, &[0xff; 20]),
        |h2, stream| drop(h2.try_send_raw(&nova_testkit::http::h2::encode_frame(DATA, 0, stream, &[0; 70_000]))),
        |h2, _| h2.send_raw(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"),
        |h2, _| drop(h2.io.stream.shutdown(std::net::Shutdown::Both)),
    ];

    let case_index = Arc::<AtomicUsize>::default();
    let app_index = Arc::clone(&case_index);
    serve(&node, move |h2, event, app| {
        if let Event::Headers { stream, .. } = event {
            match violations.get(app_index.load(Ordering::SeqCst)) {
                Some(violate) => violate(h2, stream),
                None => respond_ok(h2, Event::Headers { stream, fields: Vec::new(), end: true }, app),
            }
        }
    });

    let mut h2 = connect_as_x(&node);
    for n in 0..violations.len() {
        case_index.store(n, Ordering::SeqCst);
        let stream = 1 + 2 * u32::try_from(n).unwrap();
        let reply = unary(&mut h2, stream, GET);
        assert_eq!(reply.get("grpc-status"), Some("14"), "{n}: {reply:?}");
    }

    case_index.store(violations.len(), Ordering::SeqCst);
    assert_eq!(unary(&mut h2, 99, GET).status(), 200, "the client connection should stay usable");
}

#[test]
fn lost_app_is_unavailable() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|link, _| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        while let Ok(event) = h2.next_event() {
            match event {
                Event::Headers { stream, .. } => h2.headers(stream, OK_HEAD, false),
                _ => return,
            }
        }
    });

    let mut h2 = connect_as_x(&node);
    h2.headers(1, &head(GET, &[]), false);
    assert!(matches!(h2.next_event().unwrap(), Event::Headers { end: false, .. }));

    h2.data(1, &message("exit"), false);
    let event = h2.next_event().unwrap();
    let Event::Headers { fields, end: true, .. } = &event else { panic!("{event:?}") };
    assert_eq!(find_field(fields, "grpc-status"), Some("14"));
    node.expect_record(&[("kind", "request"), ("close", "upstream_closed")]);
}
