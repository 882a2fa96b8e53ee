//! Streams and connections terminated by revocation, maximum lifetime or drain.

use std::time::Duration;

use nova_testkit::http::h2::{
    CANCEL, END_HEADERS, END_STREAM, Event, HEADERS, NO_ERROR, encode_frame, request_headers,
};
use nova_testkit::{
    AppLog, GuestStream, Node, POD_A, assert_fields, has_fields, hpack_encode, read_request, wait_until, yaml_patch,
};
use serde_json::json;

use super::support::{connect_as_x, options};

/// Starts a chunked response that never ends for `/endless`, and returns an empty 200 for any other path.
fn endless_app(mut link: GuestStream, app: &AppLog) {
    while let Ok(request) = read_request(&mut link) {
        app.record(&request);
        if request.contains("/endless") {
            link.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\npiece\r\n");
        } else {
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    }
}

#[test]
fn revokes_stream_or_connection() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(endless_app);
    let mut h2 = connect_as_x(&node);
    h2.request(1, "GET", "/v1/orders/endless");
    h2.headers(3, &request_headers("POST", "/v1/orders/endless"), true);

    for _ in 0..4 {
        let event = h2.next_event().unwrap();
        assert!(matches!(event, Event::Headers { .. } | Event::Data { .. }), "{event:?}");
    }

    // Republishing the same rules has no effect. Removing POST resets only that stream.
    let rules = options().rules;
    node.publish(&rules);
    node.publish(&yaml_patch::edit_rule(&rules, "x-to-a", json!({"http": {"methods": ["GET"]}})));
    assert_eq!(h2.next_event().unwrap(), Event::Reset { stream: 3, code: CANCEL });
    assert_eq!(h2.round_trip(5, "GET", "/v1/orders/short").status(), 200);

    let revoked = node.expect_record(&[("kind", "request"), ("method", "POST")]);
    assert_fields(&revoked, &[("verdict", "allow"), ("close", "policy_revoked")]);

    // Revoking the caller's access closes the whole connection.
    node.publish(&yaml_patch::edit_rule(&rules, "x-to-a", json!({"from": {"workload": "b"}})));
    assert_eq!(h2.read_goaway(), Some(NO_ERROR));
    assert_eq!(h2.read_goaway(), None, "the connection should close after GOAWAY");

    let closed = node.expect_record(&[("kind", "connection"), ("direction", "ingress")]);
    assert_eq!(closed["close"], "policy_revoked");
}

#[test]
fn late_frames_end_no_other_stream() {
    let node = Node::start_with(options());
    let mut h2 = connect_as_x(&node);

    let denied: Vec<u32> = (1..300).step_by(2).collect();
    for stream in &denied {
        h2.headers(*stream, &request_headers("POST", "/denied"), false);
    }
    for _ in &denied {
        while !matches!(h2.next_event().unwrap(), Event::Reset { .. }) {}
    }

    // Longer than h2 remembers a reset stream by default.
    std::thread::sleep(Duration::from_secs(6));
    for stream in &denied {
        h2.data(*stream, b"late", false);
    }
    assert_eq!(h2.round_trip(301, "GET", "/v1/orders/1").status(), 200);
}

#[test]
fn closes_client_that_ignores_goaway() {
    let limits = json!({"limits": {"max_lifetime_ms": 500, "close_at_max_lifetime": true}});
    let node = Node::start_with(options().edit_endpoint("service-a", limits));
    let mut h2 = connect_as_x(&node);

    let fields = hpack_encode(&request_headers("GET", "/v1/orders/1"));
    let mut streams = (1..).step_by(2);
    wait_until("the connection is closed", || {
        // The client never reads, so it never acknowledges the PING that follows GOAWAY.
        let request = encode_frame(HEADERS, END_HEADERS | END_STREAM, streams.next().unwrap(), &fields);
        let _ = h2.try_send_raw(&request);
        std::thread::sleep(Duration::from_millis(50));
        node.audit_records()
            .iter()
            .any(|record| has_fields(record, &[("kind", "connection"), ("close", "max_lifetime")]))
    });

    let unserved = [("kind", "request"), ("reason", "max_lifetime"), ("detail", "unserved")];
    assert!(node.audit_records().iter().any(|record| has_fields(record, &unserved)));
}

#[test]
fn drain_sends_goaway_and_finishes_streams() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\nfirst ");
            std::thread::sleep(Duration::from_secs(3));
            link.send("second");
        }
    });

    let mut h2 = connect_as_x(&node);
    let mut idle = connect_as_x(&node);
    assert_eq!(idle.round_trip(1, "DELETE", "/v1/orders/1").status(), 403);

    h2.request(1, "GET", "/v1/orders/1");
    let event = h2.next_event().unwrap();
    assert!(matches!(event, Event::Headers { .. }), "{event:?}");

    node.drain("service-a");
    assert_eq!(idle.read_goaway(), Some(NO_ERROR));

    let mut body = Vec::new();
    let mut has_goaway = false;
    loop {
        match h2.next_event() {
            Ok(Event::Data { bytes, .. }) => body.extend(bytes),
            Ok(Event::GoAway { code: NO_ERROR, .. }) => has_goaway = true,
            Ok(other) => unreachable!("{other:?}"),
            Err(_) => break,
        }
    }

    assert!(has_goaway);
    assert_eq!(body, b"first second", "the in-flight response should arrive in full");
    wait_until("all connections are closed", || node.connections().is_empty());
}
