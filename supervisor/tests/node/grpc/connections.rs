//! Pooling of HTTP/2 connections to the app.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nova_testkit::http::h2::{Event, H2Conn, REFUSED_STREAM, find_field};
use nova_testkit::{AppLog, Node, POD_A, wait_until};

use super::support::{GET, GRPC_PORT, WATCH, connect_as_x, head, message, options, respond_ok, serve, unary};

#[test]
fn pools_connections_per_caller() {
    let node = Node::start_with(options());

    // Respond only after all 60 calls have arrived, so that their streams must be open concurrently.
    let waiting: Arc<Mutex<Vec<u32>>> = Arc::default();
    serve(&node, move |h2, event, _| {
        let Event::Data { stream, end: true, .. } = event else { return };
        let mut waiting = waiting.lock().unwrap();
        waiting.push(stream);

        if waiting.len() == 60 {
            for stream in waiting.drain(..) {
                respond_ok(h2, Event::Headers { stream, fields: Vec::new(), end: true }, &AppLog::default());
            }
        }
    });

    let mut h2 = connect_as_x(&node);
    let streams: Vec<u32> = (0..60).map(|n| 2 * n + 1).collect();
    for stream in &streams {
        h2.headers(*stream, &head(GET, &[]), false);
        h2.data(*stream, &message("request"), true);
    }

    let mut completed = 0;
    while completed < streams.len() {
        if let Event::Headers { fields, end: true, .. } = h2.next_event().unwrap() {
            assert_eq!(find_field(&fields, "grpc-status"), Some("0"), "{fields:?}");
            completed += 1;
        }
    }

    let connections = || node.guest(POD_A).app.connections.load(Ordering::SeqCst);
    assert_eq!(connections(), 1);

    serve(&node, respond_ok);
    let mut h2_b = node.connect_h2(&node.svid("b"), GRPC_PORT);
    assert_eq!(unary(&mut h2_b, 1, GET).status(), 200);
    assert_eq!(connections(), 2);
}

/// Installs an app that allows two concurrent streams per connection.
///
/// Returns counters for the currently open streams and the peak number on one connection.
fn serve_two_at_a_time(node: &Node) -> [Arc<AtomicUsize>; 2] {
    let open = Arc::<AtomicUsize>::default();
    let max_streams = Arc::<AtomicUsize>::default();

    let open_total = Arc::clone(&open);
    let peak = Arc::clone(&max_streams);
    node.guest(POD_A).serve(move |link, app| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        h2.settings(&[(3, 2)]);
        app.connections.fetch_add(1, Ordering::SeqCst);

        let mut open_on_connection = 0;
        while let Ok(event) = h2.next_event() {
            match event {
                Event::Headers { end: false, .. } => {
                    open_on_connection += 1;
                    peak.fetch_max(open_on_connection, Ordering::SeqCst);
                    open_total.fetch_add(1, Ordering::SeqCst);
                }
                Event::Data { stream, end: true, .. } => {
                    open_on_connection -= 1;
                    open_total.fetch_sub(1, Ordering::SeqCst);
                    respond_ok(&mut h2, Event::Headers { stream, fields: Vec::new(), end: true }, app);
                }
                _ => {}
            }
        }
    });

    [open, max_streams]
}

#[test]
fn opens_more_connections_at_stream_limit() {
    let node = Node::start_with(options());
    let [open, max_streams] = serve_two_at_a_time(&node);
    let mut h2 = connect_as_x(&node);

    // Keep the first call open so that its connection is not idle when the others arrive.
    h2.headers(1, &head(WATCH, &[]), false);
    wait_until("the first stream is open", || open.load(Ordering::SeqCst) == 1);
    assert_eq!(unary(&mut h2, 3, GET).status(), 200, "this round trip also delivers the app's SETTINGS");

    for stream in [5, 7, 9, 11] {
        h2.headers(stream, &head(WATCH, &[]), false);
    }

    wait_until("all five streams are open", || open.load(Ordering::SeqCst) == 5);
    assert!(max_streams.load(Ordering::SeqCst) <= 2, "{max_streams:?}");

    for stream in [1, 5, 7, 9, 11] {
        h2.data(stream, &message("bye"), true);
    }

    wait_until("all five streams are closed", || open.load(Ordering::SeqCst) == 0);
}

#[test]
fn reuses_stream_limit_for_new_connection() {
    let node = Node::start_with(options());
    let [open, max_streams] = serve_two_at_a_time(&node);
    let mut h2 = connect_as_x(&node);
    assert_eq!(unary(&mut h2, 1, GET).status(), 200);

    // After this, the connection has been idle too long to be reused for a call with a body.
    std::thread::sleep(Duration::from_millis(1200));
    for stream in [3, 5, 7, 9, 11] {
        h2.headers(stream, &head(WATCH, &[]), false);
    }

    wait_until("all five streams are open", || open.load(Ordering::SeqCst) == 5);
    assert!(max_streams.load(Ordering::SeqCst) <= 2, "{max_streams:?}");
}

#[test]
fn replaces_connection_with_zero_limit() {
    let node = Node::start_with(options());
    serve(&node, |h2, event, app| {
        if matches!(event, Event::Data { end: true, .. }) {
            h2.settings(&[(3, 0)]);
        }
        respond_ok(h2, event, app);
    });

    let mut h2 = connect_as_x(&node);
    for stream in [1, 3, 5] {
        assert_eq!(unary(&mut h2, stream, GET).status(), 200, "{stream}");
    }

    assert_eq!(node.guest(POD_A).app.connections.load(Ordering::SeqCst), 3, "each call should need a new connection");
}

#[test]
fn times_out_when_app_allows_no_streams() {
    let node = Node::start_with(options().with_limits("service-a", serde_json::json!({"response_timeout_ms": 500})));
    node.guest(POD_A).serve(|link, _| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        h2.settings(&[(3, 0)]);

        // A stream may have been opened before the SETTINGS frame arrived.
        while let Ok(event) = h2.next_event() {
            if let Event::Headers { stream, .. } = event {
                h2.reset(stream, REFUSED_STREAM);
            }
        }
    });

    let mut h2 = connect_as_x(&node);
    let reply = unary(&mut h2, 1, GET);
    assert!(matches!(reply.get("grpc-status"), Some("4" | "14")), "{reply:?}");

    let reasons = ["upstream_timeout", "upstream_closed"];
    node.wait_for_record(|record| {
        record["kind"] == "request" && reasons.iter().any(|reason| record["reason"] == *reason)
    });
}
