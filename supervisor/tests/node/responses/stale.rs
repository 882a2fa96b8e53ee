//! Upstreams that close an idle connection while the next request is in flight.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_testkit::http::h2::{Event, GOAWAY, H2Conn};
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, POD_A, POD_X, RULES, Upstream, read_request, read_response, yaml_patch,
};
use serde_json::json;

use super::support::{ALPN_H2_FIRST, pseudo_headers, start, start_api_host};

/// Responds to the first request on a connection and closes it upon the second.
fn close_on_second_request(stream: &mut (impl Read + Write), requests: &AtomicUsize) {
    if read_request(stream).is_ok() {
        requests.fetch_add(1, Ordering::SeqCst);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine");
        let _ = stream.flush();
        let _ = read_request(stream);
    }
}

/// Sleeps past the idle limit for non-replayable requests, which is 1 s from when the connection returns to the pool.
/// On a busy machine that can be long after the client received the response.
fn sleep_past_idle_limit() {
    std::thread::sleep(Duration::from_millis(2500));
}

fn assert_requests_succeed(connection: &mut (impl Read + Write), target: &str) {
    let host = target.split('/').nth(2).unwrap_or("a");
    let body = "Content-Length: 4\r\n\r\nbody";

    // Non-replayable requests follow a pause; replayable ones are retried and need none.
    let non_replayable = [("POST", body), ("PATCH", body), ("DELETE", "\r\n"), ("POST", "Content-Length: 0\r\n\r\n")];
    for (method, tail) in non_replayable {
        sleep_past_idle_limit();
        write!(connection, "{method} {target} HTTP/1.1\r\nHost: {host}\r\n{tail}").unwrap();
        assert_eq!(read_response(connection).unwrap().status, 200, "{method} {target}");
    }

    for method in ["GET", "OPTIONS", "GET"] {
        write!(connection, "{method} {target} HTTP/1.1\r\nHost: {host}\r\n\r\n").unwrap();
        assert_eq!(read_response(connection).unwrap().status, 200, "{method} {target}");
    }
}

fn start_node() -> Node {
    let node = start();
    let allow_all = json!({"http": {"methods": ["GET", "POST", "PATCH", "DELETE", "OPTIONS"], "paths": ["/v1/**"]}});
    let patch = json!({"rules": {"x-to-a": allow_all, "x-to-plain": allow_all, "x-to-api": allow_all}});
    node.publish(&yaml_patch::edit(RULES, patch));
    node
}

#[test]
fn survives_idle_close_by_app() {
    let node = start_node();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    node.guest(POD_A).serve(move |mut link: GuestStream, _| close_on_second_request(&mut link, &counter));
    assert_requests_succeed(&mut node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap(), "/v1/orders/1");
    assert_eq!(requests.load(Ordering::SeqCst), 7, "each request should be served exactly once");
}

#[test]
fn survives_idle_close_by_host() {
    let node = start_node();
    let _host =
        Upstream::start(&node.addr(80, 8080), |mut tcp| close_on_second_request(&mut tcp, &AtomicUsize::new(0)));
    assert_requests_succeed(&mut node.connect_proxy(POD_X), "http://plain.test:8080/v1/orders/1");
}

/// Starts the HTTP/2 equivalent of `close_on_second_request`, whose GOAWAY crosses the request.
fn start_h2_host(node: &Node) -> TlsUpstream {
    start_api_host(node, ALPN_H2_FIRST, move |_, tls| {
        let Ok(mut h2) = H2Conn::server(tls) else { return };
        let mut served_stream: Option<u32> = None;
        while let Ok(event) = h2.next_event() {
            let (Event::Headers { stream, end, .. } | Event::Data { stream, end, .. }) = event else { continue };
            match served_stream {
                Some(first) if first != stream => {
                    h2.send(GOAWAY, 0, 0, &[first.to_be_bytes(), [0; 4]].concat());
                    return;
                }
                _ if end => {
                    h2.headers(stream, &[(":status", "200")], true);
                    served_stream = Some(stream);
                }
                _ => {}
            }
        }
    })
}

#[test]
fn survives_idle_close_by_http2_host() {
    let node = start_node();
    let _host = start_h2_host(&node);
    assert_requests_succeed(&mut node.connect_proxy(POD_X), "http://api.test:9443/v1/orders/1");

    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "api.test:9443"));
    for stream in [1, 3] {
        sleep_past_idle_limit();
        h2.headers(stream, &pseudo_headers("POST", "api.test:9443", "/v1/orders/1"), false);
        h2.data(stream, b"body", true);
        assert_eq!(h2.read_response(stream).status(), 200);
    }
}

#[test]
fn does_not_retry_unsafe_request() {
    let node = start_node();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);

    // Reads each request and closes without responding, even on a new connection.
    let _host = Upstream::start(&node.addr(80, 8080), move |mut tcp| {
        if read_request(&mut tcp).is_ok() {
            counter.fetch_add(1, Ordering::SeqCst);
        }
    });

    for (index, method) in ["POST", "DELETE"].into_iter().enumerate() {
        let request = format!("{method} http://plain.test:8080/v1/a HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n");
        assert_eq!(node.connect_proxy(POD_X).round_trip(request).status, 502);
        assert_eq!(requests.load(Ordering::SeqCst), index + 1, "{method}");
    }
}
