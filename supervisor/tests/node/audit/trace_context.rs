//! W3C trace context: the headers pass through unchanged, and the trace ID is audited.

use nova_testkit::http::h2::{Event, H2Conn};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RULES, read_response};
use serde_json::Value;

use crate::intercept::support as intercept;

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const CONTEXT: &[(&str, &str)] =
    &[("traceparent", TRACEPARENT), ("tracestate", "rojo=00f067aa0ba902b7, Congo=t61"), ("tracestate", "b=2")];

fn lines(fields: &[(&str, &str)]) -> String {
    fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect()
}

fn proxy_request(path: &str, fields: &[(&str, &str)]) -> String {
    format!("GET http://service-a.t.nova:8443{path} HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n{}\r\n", lines(fields))
}

fn h2_head<'a>(method: &'a str, scheme: &'a str, authority: &'a str, path: &'a str) -> Vec<(&'a str, &'a str)> {
    [&[(":method", method), (":scheme", scheme), (":authority", authority), (":path", path)], CONTEXT].concat()
}

#[track_caller]
fn assert_forwarded(requests: &[String], count: usize, fields: &[(&str, &str)]) {
    assert_eq!(requests.len(), count, "{requests:?}");
    for request in requests {
        let received: String = request.split_inclusive('\n').filter(|line| line.starts_with("trace")).collect();
        assert_eq!(received, lines(fields));
    }
}

#[test]
fn follows_http1_and_http2_calls() {
    let node = Node::start();
    assert_eq!(node.connect_proxy(POD_X).round_trip(proxy_request("/v1/orders/1", CONTEXT)).status, 200);

    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "service-a.t.nova:8443"));
    h2.headers(1, &h2_head("GET", "http", "service-a.t.nova:8443", "/v1/orders/2"), true);
    assert_eq!(h2.read_response(1).status(), 200);
    assert_forwarded(&node.guest(POD_A).app.requests(), 2, CONTEXT);

    for direction in ["egress", "ingress"] {
        node.expect_records(2, &[("kind", "request"), ("direction", direction), ("trace_id", TRACE_ID)]);
    }
}

#[test]
fn follows_grpc_calls() {
    let port = "{name: rpc, port: 50051, target_port: 18051, mode: mtls, protocol: grpc}";
    let rule = "  - {id: rpc, tenant: t, from: {workload: x}, to: {workload: service-a, port: rpc}, \
        grpc: {services: [orders.v1.Orders], methods: [Get]}}\n";
    let node =
        Node::start_with(NodeOptions { rules: format!("{RULES}{rule}"), ..NodeOptions::default() }.with_port(port));
    node.guest(POD_A).serve(|link, app| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        while let Ok(event) = h2.next_event() {
            if let Event::Headers { stream, fields, .. } = event {
                app.record(&fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect::<String>());
                h2.headers(
                    stream,
                    &[(":status", "200"), ("content-type", "application/grpc"), ("grpc-status", "0")],
                    true,
                );
            }
        }
    });

    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "service-a.t.nova:50051"));
    let mut head = h2_head("POST", "http", "service-a.t.nova:50051", "/orders.v1.Orders/Get");
    head.push(("content-type", "application/grpc"));
    h2.headers(1, &head, true);
    assert_eq!(h2.read_response(1).get("grpc-status"), Some("0"));
    assert_forwarded(&node.guest(POD_A).app.requests(), 1, CONTEXT);

    for direction in ["egress", "ingress"] {
        node.expect_record(&[("kind", "request"), ("direction", direction), ("trace_id", TRACE_ID)]);
    }
}

#[test]
fn follows_intercepted_calls() {
    let (node, upstream) = intercept::start(intercept::options());
    let trust = intercept::fetch_trust_bundle(&node, POD_X).unwrap();
    let connect = |alpn| {
        let config = intercept::client_config_with_alpn(&trust, alpn);
        intercept::connect_tls(&node, &config, intercept::INTERCEPTED_HOST).unwrap()
    };

    let mut h1 = connect("http/1.1");
    let request = format!("GET /v1/a HTTP/1.1\r\nHost: look.test:9443\r\n{}\r\n", lines(CONTEXT));
    std::io::Write::write_all(&mut h1, request.as_bytes()).unwrap();
    assert_eq!(read_response(&mut h1).unwrap().status, 200);

    let mut h2 = H2Conn::client(connect("h2"));
    h2.headers(1, &h2_head("GET", "https", "look.test:9443", "/v1/b"), true);
    assert_eq!(h2.read_response(1).status(), 200);
    assert_forwarded(&upstream.received(), 2, CONTEXT);
    node.wait_for_records(2, |record| record["intercepted"] == true && record["trace_id"] == TRACE_ID);
}

#[test]
fn audits_denials() {
    let node = Node::start();
    assert_eq!(node.connect_proxy(POD_X).round_trip(proxy_request("/admin", CONTEXT)).status, 403);
    let request = format!("GET /admin HTTP/1.1\r\nHost: service-a\r\n{}\r\n", lines(CONTEXT));
    assert_eq!(node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap().round_trip(request).status, 403);
    let request = format!("CONNECT other.test:443 HTTP/1.1\r\nHost: other.test:443\r\n{}\r\n", lines(CONTEXT));
    assert_eq!(node.connect_proxy(POD_X).round_trip(request).status, 403);
    node.expect_records(3, &[("verdict", "deny"), ("trace_id", TRACE_ID)]);
}

#[test]
fn forwards_invalid_context_without_auditing_it() {
    let node = Node::start();
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(proxy_request("/v1/orders/1", CONTEXT)).status, 200);

    let upper_case = TRACEPARENT.to_uppercase();
    for fields in [&[("traceparent", upper_case.as_str())][..], &[("traceparent", TRACEPARENT); 2], &[]] {
        node.guest(POD_A).app.take_requests();
        assert_eq!(link.round_trip(proxy_request("/v1/orders/1", fields)).status, 200);
        assert_forwarded(&node.guest(POD_A).app.requests(), 1, fields);
    }

    let records = node.expect_records(4, &[("kind", "request"), ("direction", "egress")]);
    let ids: Vec<_> = records.iter().map(|record| record.get("trace_id").and_then(Value::as_str)).collect();
    assert_eq!(ids, [Some(TRACE_ID), None, None, None]);

    // The hash covers the whole policy input, which is also the key of the decision cache.
    assert!(records.iter().all(|record| record["input_hash"].as_str().unwrap() == records[0]["input_hash"]));
}
