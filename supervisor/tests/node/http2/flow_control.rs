//! HTTP/2 flow control: slow readers exert backpressure, and unread uploads do not block other streams.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::http::h2::{CANCEL, Event, H2Conn, NO_ERROR, request_headers};
use nova_testkit::{
    AppLog, GuestStream, Node, POD_A, TIMEOUT, TlsClient, read_head, read_request, serve_ok, wait_until,
};

use super::support::{connect_as_x, options};

/// Completes an upload after it has been denied and returns the connection.
///
/// Returns `None` if the upload took longer than the supervisor drains a denied request body.
fn complete_denied_upload(node: &Node) -> Option<H2Conn<TlsClient>> {
    let mut h2 = connect_as_x(node);
    let start = Instant::now();
    let is_late = || start.elapsed() >= Duration::from_secs(1);

    // Java and older curl versions lose a response that is followed by RST_STREAM while they are still sending.
    h2.headers(1, &request_headers("POST", "/v2/denied"), false);
    assert_eq!(h2.read_response(1).status(), 403);

    // Fill the stream window, then send more once it reopens.
    (0..16).for_each(|_| h2.data(1, &[0; 16 * 1024], false));
    let mut credit = 0;
    while credit < 64 * 1024 {
        let frame = h2.read_frame().unwrap();
        if frame.kind == nova_testkit::http::h2::RST_STREAM {
            assert!(is_late(), "{frame:?}");
            return None;
        }

        if (frame.kind, frame.stream) == (nova_testkit::http::h2::WINDOW_UPDATE, 1) {
            credit += u32::from_be_bytes(frame.payload[..4].try_into().unwrap());
        }
    }

    (0..3).for_each(|_| h2.data(1, &[0; 16 * 1024], false));
    h2.data(1, b"the end", true);
    h2.request(3, "GET", "/v1/orders/1");
    let next = h2.next_event().unwrap();
    let is_response = matches!(next, Event::Headers { stream: 3, .. });
    assert!(is_response || is_late(), "unexpected event before the response: {next:?}");
    is_response.then_some(h2)
}

#[test]
fn drains_denied_upload_before_reset() {
    let node = Node::start_with(options());
    let mut h2 = (0..10).find_map(|_| complete_denied_upload(&node)).expect("no upload completed within 1 s");

    // An upload that never ends is reset with NO_ERROR.
    h2.headers(5, &request_headers("POST", "/v2/denied"), false);
    assert_eq!(h2.read_response(5).status(), 403);

    h2.data(5, b"more", false);
    assert_eq!(h2.next_event().unwrap(), Event::Reset { stream: 5, code: NO_ERROR });
    assert_eq!(h2.round_trip(7, "GET", "/v1/orders/1").status(), 200);

    let requests = node.guest(POD_A).app.requests();
    assert!(requests.iter().all(|request| request.starts_with("GET ")), "{requests:#?}");
}

#[test]
fn unread_upload_does_not_block_streams() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|mut link, app| {
        let Ok(head) = read_head(&mut link) else { return };
        app.record(&head);
        link.send("HTTP/1.1 413 Too Large\r\nContent-Length: 4\r\nConnection: close\r\n\r\nfull");
    });

    let mut h2 = connect_as_x(&node);
    for stream in [1, 3, 5, 7, 9, 11] {
        h2.headers(stream, &request_headers("POST", "/v1/orders/large"), false);
        let response = h2.read_response(stream);
        assert_eq!((response.status(), response.text().as_str()), (413, "full"));
        // Six of these uploads exceed the connection window.
        (0..12).for_each(|_| h2.data(stream, &[0; 16 * 1024], false));
        h2.data(stream, b"the end", true);
    }

    assert_eq!(h2.round_trip(13, "DELETE", "/v1/orders/1").status(), 403);
    node.expect_records(6, &[("kind", "request"), ("verdict", "allow"), ("method", "POST")]);
}

#[test]
fn slow_client_backpressures_app() {
    let node = Node::start_with(options());
    let written = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&written);
    node.guest(POD_A).serve(move |mut link, _| {
        if read_request(&mut link).is_err() {
            return;
        }

        link.send("HTTP/1.1 200 OK\r\nContent-Length: 67108864\r\n\r\n");
        for _ in 0..1024 {
            if link.write_all(&[7; 64 * 1024]).is_err() {
                return;
            }
            count.fetch_add(64 * 1024, Ordering::SeqCst);
        }
    });

    let mut h2 = connect_as_x(&node);
    h2.auto_window_update = false;
    h2.request(1, "GET", "/v1/orders/1");

    let mut received = 0;
    while received < 65_535 {
        if let Event::Data { bytes, .. } = h2.next_event().unwrap() {
            received += bytes.len();
        }
    }

    // The app stalls once the intermediate buffers are full.
    let mut last = 0;
    let mut idle_polls = 0;
    wait_until("the app stalls", || {
        let total = written.load(Ordering::SeqCst);
        idle_polls = if total == last { idle_polls + 1 } else { 0 };
        last = total;
        idle_polls > 50
    });
    assert!(written.load(Ordering::SeqCst) < 4 * 1024 * 1024, "{written:?}");

    // Other streams on the connection are still served.
    h2.window_update(0, 1 << 20);
    assert_eq!(h2.round_trip(3, "DELETE", "/v1/orders/1").status(), 403);

    // Once the window reopens, the whole body arrives.
    h2.auto_window_update = true;
    h2.window_update(1, 65_535);

    let mut remainder = 0;
    loop {
        if let Event::Data { bytes, end, .. } = h2.next_event().unwrap() {
            remainder += bytes.len();
            if end {
                break;
            }
        }
    }

    assert_eq!(received + remainder, 67_108_864);
}

#[test]
fn reset_restores_connection_window() {
    let node = Node::start_with(options());
    let stalling_app = |mut link: GuestStream, app: &AppLog| {
        let head = read_head(&mut link).unwrap_or_default();
        if head.contains("/stalled") {
            app.record(&head);
            // Leave the body unread until the client gives up.
            std::thread::sleep(TIMEOUT);
        } else if !head.is_empty() {
            app.record(&head);
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            serve_ok(link, app);
        }
    };

    node.guest(POD_A).serve(stalling_app);
    let mut h2 = connect_as_x(&node);

    // Send three times the connection window. Only the resets reopen it.
    let mut stream = 1;
    for round in 1..=4 {
        let first_stream = stream;
        for _ in 0..12 {
            h2.headers(stream, &request_headers("POST", "/v1/orders/stalled"), false);
            for _ in 0..4 {
                h2.data(stream, &[0; 16 * 1024], false);
            }
            stream += 2;
        }

        wait_until("the app receives the requests", || node.guest(POD_A).app.requests().len() == 12 * round);
        (first_stream..stream).step_by(2).for_each(|stream| h2.reset(stream, CANCEL));
    }

    assert_eq!(h2.round_trip(101, "GET", "/v1/orders/1").status(), 200);
    node.expect_records(48, &[("kind", "request"), ("method", "POST"), ("close", "aborted")]);
}

#[test]
fn ignores_reset_of_unsent_call() {
    let node = Node::start_with(options());
    let mut h2 = connect_as_x(&node);
    assert_eq!(h2.round_trip(1, "GET", "/v1/orders/1").status(), 200);

    h2.reset(3, CANCEL);
    assert_eq!(h2.round_trip(5, "GET", "/v1/orders/1").status(), 200);
}

#[test]
fn resets_stalled_denial() {
    let node = Node::start_with(options().with_limits("service-a", serde_json::json!({"header_timeout_ms": 500})));
    let mut h2 = connect_as_x(&node);
    h2.settings(&[(4, 0)]);

    h2.headers(1, &request_headers("GET", "/admin"), true);
    let response = h2.read_response(1);
    assert_eq!((response.status(), response.reset), (403, Some(CANCEL)));
}
