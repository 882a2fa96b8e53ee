//! The direct HTTP/1.1 path, and the points where it meets hyper.

use std::fs;
use std::io::{Read, Write};
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use nova_testkit::differential::{Comparison, Input};
use nova_testkit::{
    Node, NodeOptions, POD_A, POD_X, TIMEOUT, Upstream, issue_cert, read_raw_head, read_request, read_response,
    wait_until, workspace_root,
};
use serde_json::json;

const DIRECT: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";
const THROUGH_HYPER: &str = "GET /v1/orders/2 HTTP/1.1\r\nHost: a\r\nTE: trailers\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// hyper groups fields by name, so they keep this order only on the direct path.
const INTERLEAVED: &str = "A: 1\r\nB: 2\r\nA: 3\r\n";

fn start() -> Node {
    Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() })
}

/// Responds to each request with its head.
fn echo_heads(mut link: impl Read + Write) {
    while let Ok(head) = read_raw_head(&mut link) {
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{head}", head.len());
        link.write_all(response.as_bytes()).unwrap();
    }
}

#[test]
fn paths_agree_on_seeds() {
    let mut comparison = Comparison::start();
    for entry in fs::read_dir(workspace_root().join("tests/fuzz/seeds/http1_paths")).unwrap() {
        let seed = fs::read(entry.unwrap().path()).unwrap();
        assert!(comparison.check(&Input::parse(&seed)) > 0, "{}", seed.escape_ascii());
    }
}

#[test]
fn workload_calls_are_direct_unless_disabled() {
    for (setting, is_direct) in [("on", true), ("off", false)] {
        let node =
            Node::start_with(NodeOptions { env: vec![("NOVA_DIRECT_HTTP1", setting)], ..NodeOptions::default() });
        node.guest(POD_A).serve(|link, _| echo_heads(link));

        let request = format!("GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: a\r\n{INTERLEAVED}\r\n");
        let response = node.connect_proxy(POD_X).round_trip(request);
        assert_eq!((response.status, response.text().contains(INTERLEAVED)), (200, is_direct), "{response:?}");
    }
}

#[test]
fn paths_share_upstream_connection() {
    let node = start();
    let svid = node.svid("x");
    let [mut direct, mut hyper] = [(); 2].map(|()| node.connect_mtls(Some(&svid), nova_testkit::HTTPS_PORT).unwrap());

    for _ in 0..3 {
        assert_eq!(direct.round_trip(DIRECT).status, 200);
        assert_eq!(hyper.round_trip(THROUGH_HYPER).status, 200);
    }
    assert_eq!(node.guest(POD_A).app.connections.load(Ordering::SeqCst), 1);
}

#[test]
fn decides_each_request_once() {
    let node = start();
    let plain = Upstream::http(&node.addr(80, 8080));
    let secure = Upstream::https(&node.addr(80, 9443), &issue_cert(&node.web_ca, "spiffe://web/api", "api.test"));

    let post = |url: &str| format!("POST {url} HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello");
    let urls = ["http://plain.test:8080/1", "http://api.test:9443/v1/2", "http://plain.test:8080/3"];
    let mut client = node.connect_proxy(POD_X);
    client.send(urls.map(post).concat());
    assert_eq!(urls.map(|_| read_response(&mut client).unwrap().status), [200; 3]);

    let records = node.expect_records(3, &[("kind", "request")]);
    assert!(records.iter().all(|record| record["verdict"] == "allow" && record["bytes_in"] == 5), "{records:?}");
    assert_eq!((plain.received().len(), secure.received().len()), (2, 1));

    let metrics = node.metrics();
    let decisions = metrics.lines().find_map(|line| line.strip_prefix("nova_decision_duration_seconds_count "));
    assert_eq!(decisions, Some("3"), "{metrics}");
}

#[test]
fn partial_head_survives_change_of_path() {
    let node = start();
    node.guest(POD_A).serve(|link, _| echo_heads(link));
    let mut client = node.connect_https();
    assert_eq!(client.round_trip(THROUGH_HYPER).status, 200);

    wait_until("hyper releases the connection within a head", || {
        client.send(format!("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n{INTERLEAVED}C:"));
        std::thread::sleep(Duration::from_millis(1200));

        let head = client.round_trip(" 4\r\n\r\n").text();
        assert!(["A: 1", "B: 2", "C: 4"].iter().all(|field| head.contains(field)), "{head}");
        head.contains(INTERLEAVED)
    });
}

#[test]
fn discards_late_response_on_idle_connection() {
    let node = start();
    let (links, first_link) = mpsc::channel();
    node.guest(POD_A).serve(move |mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(OK);
            links.send(link.duplicate()).unwrap();
        }
    });

    let mut client = node.connect_https();
    assert_eq!(client.round_trip(DIRECT).text(), "ok");
    first_link.recv_timeout(TIMEOUT).unwrap().send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate");

    assert_eq!(client.round_trip(DIRECT).text(), "ok");
}

#[test]
fn filters_apply_to_plaintext() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-plain", json!({"app_credentials": "deny"})));
    let upstream = Upstream::http(&node.addr(80, 8080));

    let get = |fields: &str| format!("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n{fields}\r\n");
    assert_eq!(node.connect_proxy(POD_X).round_trip(get("Authorization: Bearer own\r\n")).status, 403);
    assert_eq!(node.connect_proxy(POD_X).round_trip(get("")).status, 200);
    assert_eq!(node.connect_proxy(POD_X).round_trip(get("Cookie: session=own\r\n")).status, 200);

    let received = upstream.received();
    assert!(received.len() == 2 && !received.concat().contains("own"), "{received:?}");
}

#[test]
fn filters_keep_header_case() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-plain", json!({"app_credentials": "deny"})));
    let _upstream = Upstream::start(&node.addr(80, 8080), echo_heads);

    let response = node.send_egress("GET http://plain.test:8080/ HTTP/1.1\r\nHost: a\r\nx-amz-meta-myKey: 1\r\n\r\n");
    assert!(response.text().contains("\r\nx-amz-meta-myKey: 1\r\n"), "{response:?}");
}

#[test]
fn rejects_placeholder() {
    let node = start();
    let upstream = node.plain_upstream();

    let request = "GET http://plain.test:8080/ HTTP/1.1\r\nHost: a\r\nX-Key: nova_credential_key\r\n\r\n";
    assert_eq!(node.send_egress(request).status, 403);
    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn concurrent_clients_get_own_responses() {
    let node = start();
    node.guest(POD_A).serve(|link, _| echo_heads(link));

    std::thread::scope(|scope| {
        for client_id in 0..20 {
            let mut client = node.connect_https();
            scope.spawn(move || {
                for request_id in 0..50 {
                    let line = format!("GET /v1/orders/{client_id}-{request_id} HTTP/1.1\r\n");
                    let response = client.round_trip(format!("{line}Host: a\r\n\r\n"));
                    assert!(response.text().starts_with(&line), "{response:?}");
                }
            });
        }
    });
    node.expect_records(1000, &[("kind", "request"), ("close", "done")]);
}

#[test]
fn blocked_responses_outlast_idle_release() {
    let node = start();
    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: 7000\r\n\r\n{}", "x".repeat(7000)));
        }
    });

    // Each response is small enough for the write batch, and together they overfill the link. The pauses keep the
    // supervisor from finding the next request, which would make it write at once.
    let mut client = node.connect_proxy(POD_X);
    for _ in 0..100 {
        client.send("GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
        std::thread::sleep(Duration::from_millis(30));
    }

    for _ in 0..100 {
        assert_eq!(read_response(&mut client).unwrap().text().len(), 7000);
    }
}
