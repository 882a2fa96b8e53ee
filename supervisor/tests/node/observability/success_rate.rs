//! The rule, status and result labels of the request metrics.

use nova_testkit::http::h2::{CANCEL, Event};
use nova_testkit::{
    AppLog, GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RULES, read_head, read_request, serve_echo,
    wait_until,
};
use serde_json::json;

const REQUESTS: &str = "nova_requests_total";
const TIMED_REQUESTS: &str = "nova_request_duration_seconds_count";

const PARTIAL_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart";
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";

/// An app that sends the response that the path names.
pub(super) fn serve_by_path(mut link: GuestStream, app: &AppLog) {
    while let Ok(head) = read_request(&mut link) {
        let path = head.split(' ').nth(1).unwrap();
        let segments: Vec<_> = path.trim_start_matches("/v1/orders/").split('/').collect();

        match segments[..] {
            ["status", status] => link.send(format!("HTTP/1.1 {status} Any\r\nContent-Length: 0\r\n\r\n")),
            ["head", status, code] => {
                link.send(format!("HTTP/1.1 {status} Any\r\nGrpc-Status: {code}\r\nContent-Length: 0\r\n\r\n"));
            }
            ["trailers", code] => {
                link.send(format!(
                    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nGrpc-Status: {code}\r\n\r\n"
                ));
            }
            ["unanswered"] => return,
            ["truncated"] => return link.send(PARTIAL_RESPONSE),
            ["endless"] => link.send(PARTIAL_RESPONSE),
            ["socket"] => {
                link.send(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n"));
                return serve_echo(link, app);
            }
            _ => link.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"),
        }
    }
}

pub(super) fn get(name: &str) -> String {
    format!("GET /v1/orders/{name} HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n")
}

fn start(options: NodeOptions) -> Node {
    let node = Node::start_with(options);
    node.guest(POD_A).serve(serve_by_path);
    node
}

fn call_from_x(node: &Node, host: &str, name: &str) -> u16 {
    node.send_egress(format!("GET http://{host}/v1/orders/{name} HTTP/1.1\r\nHost: {host}\r\n\r\n")).status
}

#[test]
fn counts_status_classes_on_both_sides() {
    let node = start(NodeOptions::default());
    for status in [200, 201, 404, 500, 503, 999] {
        assert_eq!(call_from_x(&node, "service-a:8443", &format!("status/{status}")), status);
    }

    let expected = [
        ("x egress x-to-a 2xx success", 2),
        ("x egress x-to-a 4xx success", 1),
        ("x egress x-to-a 5xx failure", 3),
        ("service-a ingress x-to-a 2xx success", 2),
        ("service-a ingress x-to-a 4xx success", 1),
        ("service-a ingress x-to-a 5xx failure", 3),
    ];
    node.expect_sums(REQUESTS, &["workload", "direction", "rule", "status", "result"], &expected);
    node.expect_sums(TIMED_REQUESTS, &["rule", "status"], &[("x-to-a 2xx", 4), ("x-to-a 4xx", 2), ("x-to-a 5xx", 6)]);
}

#[test]
fn names_rules_with_selectors_and_wildcards() {
    let options = NodeOptions::default()
        .edit_endpoint("service-a", json!({"labels": {"app": "orders"}}))
        .edit_rule("x-to-a", json!({"to": {"workload": null, "labels": {"app": "orders"}}}))
        .edit_rule("x-to-plain", json!({"to": {"external": "*.plain.test"}}))
        .with_host("chosen.plain.test", "NET.80");
    let node = start(options);
    let _upstream = node.plain_upstream();

    assert_eq!(call_from_x(&node, "service-a:8443", "1"), 200);
    assert_eq!(call_from_x(&node, "chosen.plain.test:8080", "chosen"), 200);

    node.expect_sums(REQUESTS, &["rule"], &[("x-to-a", 2), ("x-to-plain", 1)]);
    assert!(!node.metrics().contains("chosen"));
}

#[test]
fn app_cannot_invent_grpc_status() {
    let node = start(NodeOptions::default());
    for name in ["head/200/5", "trailers/14", "head/200/chosen", "trailers/17", "trailers/65536", "head/404/13"] {
        node.connect_https().round_trip(get(name));
    }

    let expected = [("NOT_FOUND success", 1), ("UNAVAILABLE failure", 1), ("UNKNOWN failure", 3), ("- success", 1)];
    node.expect_sums(REQUESTS, &["grpc_status", "result"], &expected);
    node.wait_for_records(3, |record| record["grpc_status"] == 2);
}

#[test]
fn generated_errors_are_failures() {
    let node = start(NodeOptions::default());
    assert_eq!(call_from_x(&node, "plain.test:8080", "1"), 502);

    let grpc_call = get("unanswered").replace("Host:", "Content-Type: application/grpc\r\nHost:");
    assert_eq!(node.connect_https().round_trip(grpc_call).status, 200);

    let expected = [("x-to-plain 5xx - failure", 1), ("x-to-a 2xx UNAVAILABLE failure", 1)];
    node.expect_sums(REQUESTS, &["rule", "status", "grpc_status", "result"], &expected);
}

#[test]
fn denials_and_tunnels_have_no_result() {
    let node = start(NodeOptions::default());
    assert_eq!(call_from_x(&node, "other.test", "1"), 403);

    let connect = "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n";
    assert_eq!(node.connect_proxy(POD_X).round_trip(connect).status, 502);

    node.expect_sums(REQUESTS, &["rule", "status", "result"], &[("- 4xx -", 1), ("x-to-tcp 5xx -", 1)]);
    node.expect_sums(TIMED_REQUESTS, &[], &[]);
}

#[test]
fn truncated_response_is_failure() {
    let node = start(NodeOptions::default());
    let mut client = node.connect_https();
    client.try_round_trip(get("truncated")).unwrap_err();

    node.expect_sums(REQUESTS, &["status", "result"], &[("2xx failure", 1)]);
}

#[test]
fn abandoned_response_is_cancelled() {
    let node = start(NodeOptions::default());
    let mut client = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    client.request(1, "GET", "/v1/orders/endless");
    while !matches!(client.next_event().unwrap(), Event::Data { .. }) {}
    node.expect_sums(REQUESTS, &[], &[]);

    client.reset(1, CANCEL);
    node.expect_sums(REQUESTS, &["status", "result"], &[("2xx cancelled", 1)]);
}

#[test]
fn websocket_counts_at_handshake() {
    let node = start(NodeOptions::default().edit_rule("x-to-a", json!({"upgrade": ["websocket"]})));
    let fields = format!("{UPGRADE}Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nHost:");
    let mut client = node.connect_https();
    assert_eq!(client.round_trip(get("socket").replace("Host:", &fields)).status, 101);
    node.expect_sums(REQUESTS, &["status", "result"], &[("1xx success", 1)]);

    drop(client);
    node.expect_sums("nova_streams_total", &["verdict"], &[("allow", 1)]);
    node.expect_sums(TIMED_REQUESTS, &["status"], &[("1xx", 1)]);
}

#[test]
fn audited_requests_have_results() {
    let node = start(NodeOptions::default());
    node.publish_modified("rules: []", |data| data.tenants.entry("t".to_owned()).or_default().audit = true);
    assert_eq!(node.connect_https().round_trip(get("status/500")).status, 500);

    node.expect_sums(REQUESTS, &["verdict", "rule", "result"], &[("would_deny @audit failure", 1)]);
}

#[test]
fn removes_series_with_rule() {
    let node = start(NodeOptions::default());
    let mut client = node.connect_https();
    assert_eq!(client.round_trip(get("1")).status, 200);
    node.expect_sums(REQUESTS, &["rule"], &[("x-to-a", 1)]);

    node.publish(RULES);
    node.expect_sums(REQUESTS, &["rule"], &[("x-to-a", 1)]);

    // This request ends after its rule is gone.
    client.send(get("endless"));
    read_head(&mut client).unwrap();
    node.publish("rules: []");

    node.expect_sums(REQUESTS, &["rule", "result"], &[("@other cancelled", 1)]);
    assert!(!node.metrics().contains("x-to-a"));
}

#[test]
fn removes_series_with_workload() {
    let node = start(NodeOptions::default());
    assert_eq!(call_from_x(&node, "service-a:8443", "1"), 200);
    node.expect_sums(REQUESTS, &["workload"], &[("service-a", 1), ("x", 1)]);

    node.remove_endpoint("x");
    wait_until("x is gone", || node.endpoint("x").is_none());
    node.expect_sums(REQUESTS, &["workload"], &[("service-a", 1)]);
}
