//! An endpoint that is unhealthy, is terminating or has lost its app asks its HTTP clients to reconnect.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::http::h2::{NO_ERROR, request_headers};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, TlsClient, read_request, wait_until};
use serde_json::json;

/// Starts a node whose app serves all requests, but passes its health check only while the flag is set.
fn start() -> (Node, Arc<AtomicBool>) {
    let checks = json!({"ports": {"https": {"health": {"http_path": "/live", "interval_ms": 50}}}});
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", checks));

    let is_healthy = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&is_healthy);
    node.guest(POD_A).serve(move |mut link, _| {
        while let Ok(request) = read_request(&mut link) {
            let status = if request.contains("/live") && !flag.load(Ordering::SeqCst) { 500 } else { 200 };
            let _ = link.write_all(format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").as_bytes());
        }
    });

    (node, is_healthy)
}

fn connect(node: &Node) -> TlsClient {
    node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap()
}

/// Sends a request, and returns whether its response is the connection's last.
fn is_told_to_close(client: &mut TlsClient) -> bool {
    let response = client.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
    assert_eq!(response.status, 200);
    response.header("connection").is_some_and(|value| value == "close")
}

#[test]
fn unhealthy_endpoint_closes_http1_connections() {
    let (node, is_healthy) = start();
    let mut existing = connect(&node);
    assert!(!is_told_to_close(&mut existing));
    is_healthy.store(false, Ordering::SeqCst);
    wait_until("an existing connection closes", || is_told_to_close(&mut existing));
    let opened = Instant::now();
    let mut new = connect(&node);
    wait_until("a new connection closes", || is_told_to_close(&mut new));
    assert!(opened.elapsed() >= Duration::from_secs(1), "clients must not reconnect for every request");

    is_healthy.store(true, Ordering::SeqCst);
    node.wait_for_endpoint("service-a", |endpoint| endpoint["phase"] == "SERVING");
    let mut recovered = connect(&node);
    std::thread::sleep(Duration::from_millis(1200));
    assert!(!is_told_to_close(&mut recovered));
}

#[test]
fn unhealthy_endpoint_sends_goaway_and_finishes_streams() {
    let (node, is_healthy) = start();
    for _connection in ["existing", "new"] {
        let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
        h2.headers(1, &request_headers("POST", "/v1/orders/1"), false);
        is_healthy.store(false, Ordering::SeqCst);
        assert_eq!(h2.read_goaway(), Some(NO_ERROR));
        h2.data(1, b"body", true);
        assert_eq!(h2.read_response(1).status(), 200);
    }
}

fn terminate(node: &Node) {
    node.edit_endpoint("service-a", json!({"terminating": true}));
    wait_until("every response is the last", || is_told_to_close(&mut connect(node)));
}

#[test]
fn terminating_endpoint_moves_http1_clients() {
    let (node, _) = start();
    let mut idle = connect(&node);
    assert!(!is_told_to_close(&mut idle));

    terminate(&node);
    assert_eq!(idle.read(&mut [0]).unwrap(), 0);
    assert_eq!(node.endpoint("service-a").unwrap()["phase"], "SERVING");
}

#[test]
fn terminating_endpoint_sends_goaway_and_finishes_streams() {
    let (node, _) = start();
    for _connection in ["existing", "new"] {
        let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
        h2.headers(1, &request_headers("POST", "/v1/orders/1"), false);

        terminate(&node);
        assert_eq!(h2.read_goaway(), Some(NO_ERROR));
        h2.data(1, b"body", true);
        assert_eq!(h2.read_response(1).status(), 200);
    }
}

#[test]
fn terminating_endpoint_keeps_supervisor_connection() {
    let (node, _) = start();
    terminate(&node);

    let mut proxy = node.connect_proxy(POD_X);
    for _ in 0..5 {
        let request = "GET http://service-a:8443/v1/orders/pooled HTTP/1.1\r\nHost: service-a:8443\r\n\r\n";
        assert_eq!(proxy.round_trip(request).status, 200);
    }

    let records = node.expect_records(5, &[("direction", "ingress"), ("path", "/v1/orders/pooled")]);
    assert!(records.iter().all(|record| record["src"].is_string()), "{records:?}");
    assert!(records.iter().all(|record| record["src"] == records[0]["src"]), "{records:?}");
}

#[test]
fn lost_app_moves_client() {
    let unchecked = json!({"ports": {"https": {"health": {"disabled": true}}}});
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", unchecked));
    node.guest(POD_A).block_pids(&[node.pid]);

    let response = connect(&node).round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
    assert_eq!((response.status, response.header("connection").as_deref()), (503, Some("close")));

    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    h2.headers(1, &request_headers("GET", "/v1/orders/1"), true);
    assert_eq!(h2.read_goaway(), Some(NO_ERROR));
    node.expect_records(2, &[("kind", "request"), ("reason", "guest_unreachable")]);
}
