//! Enforcement of `max_header_bytes` and the response timeout on HTTP/1.1 and HTTP/2 responses.

use std::time::Duration;

use nova_framing::MessageLimits;
use nova_testkit::http::h2::{self, Event, H2Conn};
use nova_testkit::upstream::tls::{serve_h1, serve_h2};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, assert_fields, read_request, read_response};
use serde_json::json;

use super::support::{ALPN_H2_FIRST, proxy_request, start_api_host};

const RPC: u16 = 50051;
const GET_METHOD: &str = "/orders.v1.Orders/Get";

/// Returns the default options, with a gRPC port and a 2048-byte header limit on service-a.
fn options() -> NodeOptions {
    let options = NodeOptions::default()
        .with_port("{name: rpc, port: 50051, target_port: 18051, mode: mtls, protocol: grpc}")
        .with_limits("service-a", json!({"max_header_bytes": 2048}));
    let rule = "  - id: x-to-a-rpc
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: rpc}
    grpc: {services: [orders.v1.Orders], methods: [Get]}
";
    options.with_rules(rule)
}

#[test]
fn enforces_exact_response_head_limit() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            let unpadded = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Pad: \r\n\r\n";
            let size: usize = request.split(['/', ' ']).nth(4).and_then(|number| number.parse().ok()).unwrap();
            link.send(unpadded.replace("X-Pad: ", &format!("X-Pad: {}", "p".repeat(size - unpadded.len()))));
        }
    });

    let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    let mut status_for =
        |bytes: usize| tls.round_trip(format!("GET /v1/orders/{bytes} HTTP/1.1\r\nHost: a\r\n\r\n")).status;
    assert_eq!(status_for(2048), 200);
    assert_eq!(status_for(2049), 502);
    assert_eq!(status_for(2048), 200, "the client connection should stay usable");

    let record = node.expect_record(&[("kind", "request"), ("verdict", "error")]);
    assert_fields(&record, &[("reason", "upstream_malformed"), ("detail", "head_too_large")]);
}

#[test]
fn times_out_incomplete_response_head() {
    let node = Node::start_with(options().with_limits("service-a", json!({"response_timeout_ms": 500})));
    node.guest(POD_A).serve(|mut link, _| {
        let _ = read_request(&mut link);
        link.send("HTTP/1.1 200 OK\r\nX-Slow: ");
        let _ = link.read_remaining();
    });

    let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    assert_eq!(tls.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 504);

    let record = node.expect_record(&[("kind", "request"), ("verdict", "error")]);
    assert_eq!(record["reason"], "upstream_timeout");
}

/// As ClickHouse does, which reports its progress in headers.
#[test]
fn forwards_slow_head_with_many_fields() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\n{}", "X-Progress: 1\r\n".repeat(500)));
            std::thread::sleep(MessageLimits::default().head_timeout + Duration::from_secs(1));
            link.send("Content-Length: 0\r\n\r\n");
        }
    });

    // The request with `TE` goes through hyper, and the other does not.
    let clients = ["", "TE: trailers\r\n"].map(|fields| {
        let mut link = node.connect_proxy(POD_X);
        link.send(format!("GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: a\r\n{fields}\r\n"));
        link
    });

    for mut link in clients {
        let response = read_response(&mut link).unwrap();
        assert_eq!((response.status, response.head.matches("x-progress").count()), (200, 500));
    }
}

#[test]
fn enforces_http2_response_head_limit() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|link, _| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        while let Ok(event) = h2.next_event() {
            let Event::Headers { stream, fields, .. } = event else { continue };
            let header = |name: &str| h2::find_field(&fields, name).map(ToOwned::to_owned);
            let pad = "p".repeat(header("x-size").and_then(|size| size.parse().ok()).unwrap());
            let head =
                [(":status", "200"), ("content-type", "application/grpc"), ("x-pad", &pad), ("grpc-status", "0")];
            h2.headers(stream, &head, true);
        }
    });

    let mut h2 = node.connect_h2(&node.svid("x"), RPC);
    let mut status_for = |stream: u32, size: &str| {
        let mut fields = h2::request_headers("POST", GET_METHOD);
        fields.extend([("content-type", "application/grpc"), ("te", "trailers"), ("x-size", size)]);
        h2.headers(stream, &fields, true);
        h2.read_response(stream).get("grpc-status").map(ToOwned::to_owned)
    };
    assert_eq!(status_for(1, "1500").as_deref(), Some("0"));
    assert_eq!(status_for(3, "3000").as_deref(), Some("14"), "the oversized response should not reach the client");
    assert_eq!(status_for(5, "1500").as_deref(), Some("0"));

    let record = node.expect_record(&[("kind", "request"), ("verdict", "error")]);
    assert_fields(&record, &[("reason", "upstream_malformed"), ("detail", "head_too_large")]);
}

#[test]
fn oversized_head_does_not_disable_http2() {
    let node = Node::start_with(NodeOptions::default().with_limits("x", json!({"max_header_bytes": 2048})));
    let long: &'static str = "p".repeat(3000).leak();
    let host = start_api_host(&node, ALPN_H2_FIRST, move |connection, tls| {
        if connection.alpn != "h2" {
            return serve_h1(connection, tls);
        }
        serve_h2(connection, tls, |_, head| {
            vec![(":status", "200"), ("x-pad", if head.contains("/v1/long") { long } else { "short" })]
        });
    });

    let mut link = node.connect_proxy(POD_X);
    let mut get = |path: &str| proxy_request(&mut link, "GET", &format!("http://api.test:9443{path}"), "\r\n").status;
    assert_eq!([get("/v1/long"), get("/v1/short")], [502, 200]);
    assert!(host.log.requests().iter().all(|connection| connection.alpn == "h2"), "{:?}", host.log.requests());

    let record = node.expect_record(&[("kind", "request"), ("path", "/v1/long")]);
    assert_fields(&record, &[("reason", "upstream_malformed"), ("detail", "head_too_large")]);
}
