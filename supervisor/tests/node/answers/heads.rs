//! Heads of answers: as long as the endpoint says, in both versions of HTTP.

use nova_testkit::h2::{self, Event, H2};
use nova_testkit::secure::{Host, serve_h1, serve_h2, speaks};
use nova_testkit::{A, HTTPS, Node, Plan, RULES, X, is, read_request};
use serde_json::json;

use super::support::{H2_FIRST, ask, certificate};

const RPC: u16 = 50051;
const GET: &str = "/orders.v1.Orders/Get";

/// The default node, where no head of service-a is longer than 2048 bytes, with a port for gRPC.
fn plan() -> Plan {
    let plan = Plan::default()
        .with_port("{name: rpc, port: 50051, target_port: 18051, mode: mtls, protocol: grpc}")
        .edit_endpoint("service-a", json!({"limits": {"max_header_bytes": 2048}}));
    let rule = "  - id: x-to-a-rpc
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: rpc}
    grpc: {services: [orders.v1.Orders], methods: [Get]}
";
    Plan { rules: format!("{RULES}{rule}"), ..plan }
}

#[test]
fn the_head_of_an_answer_may_be_as_long_as_its_endpoint_says_and_not_a_byte_longer() {
    let node = Node::with(plan());
    node.guest(A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.saw(&request);
            let bare = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Pad: \r\n\r\n";
            let wanted: usize =
                request.split(['/', ' ']).nth(4).and_then(|number| number.parse().ok()).expect("a size");
            link.send(bare.replace("X-Pad: ", &format!("X-Pad: {}", "p".repeat(wanted - bare.len()))));
        }
    });
    let mut tls = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    let mut ask = |bytes: usize| tls.ask(format!("GET /v1/orders/{bytes} HTTP/1.1\r\nHost: a\r\n\r\n")).status;
    assert_eq!(ask(2048), 200);
    assert_eq!(ask(2049), 502);
    assert_eq!(ask(2048), 200, "the caller's connection goes on");
    let line = node.audited_once(|line| is(line, &[("kind", "request"), ("verdict", "error")]));
    assert!(is(&line, &[("reason", "upstream_malformed"), ("detail", "head_too_large")]), "{line}");
}

#[test]
fn the_head_of_an_answer_that_never_ends_is_a_timeout() {
    let node = Node::with(plan());
    node.guest(A).serve(|mut link, _| {
        let _ = read_request(&mut link);
        link.send("HTTP/1.1 200 OK\r\nX-Slow: ");
        let _ = link.rest();
    });
    let mut tls = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    assert_eq!(tls.ask("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 504);
    let line = node.audited_once(|line| is(line, &[("kind", "request"), ("verdict", "error")]));
    assert!(is(&line, &[("reason", "upstream_timeout"), ("detail", "head_timeout")]), "{line}");
}

#[test]
fn so_may_that_of_an_answer_in_http2() {
    let node = Node::with(plan());
    node.guest(A).serve(|link, _| {
        let Ok(mut h2) = H2::server(link) else { return };
        while let Ok(event) = h2.event() {
            let Event::Headers { stream, fields, .. } = event else { continue };
            let asked = |name: &str| h2::find(&fields, name).map(ToOwned::to_owned);
            let pad = "p".repeat(asked("x-size").and_then(|size| size.parse().ok()).expect("a size"));
            let head =
                [(":status", "200"), ("content-type", "application/grpc"), ("x-pad", &pad), ("grpc-status", "0")];
            h2.headers(stream, &head, true);
        }
    });
    let mut h2 = node.call_h2(&node.svid("x"), RPC);
    let mut ask = |stream: u32, size: &str| {
        let mut fields = h2::head("POST", GET);
        fields.extend([("content-type", "application/grpc"), ("te", "trailers"), ("x-size", size)]);
        h2.headers(stream, &fields, true);
        h2.reply(stream).get("grpc-status").map(ToOwned::to_owned)
    };
    assert_eq!(ask(1, "1500").as_deref(), Some("0"));
    assert_eq!(ask(3, "3000").as_deref(), Some("14"), "nothing of it reaches the caller");
    assert_eq!(ask(5, "1500").as_deref(), Some("0"));
    let line = node.audited_once(|line| is(line, &[("kind", "request"), ("verdict", "error")]));
    assert!(is(&line, &[("reason", "upstream_malformed"), ("detail", "head_too_large")]), "{line}");
}

#[test]
fn a_head_that_is_too_long_is_no_fault_in_the_http2_of_its_host() {
    let node = Node::with(Plan::default().edit_endpoint("x", json!({"limits": {"max_header_bytes": 2048}})));
    let long: &'static str = "p".repeat(3000).leak();
    let who = speaks(&certificate(&node), H2_FIRST);
    let host = Host::start(&format!("{}:9443", node.ip(80)), who, move |connection, tls| {
        if connection.alpn != "h2" {
            return serve_h1(connection, tls);
        }
        serve_h2(connection, tls, |_, head| {
            vec![(":status", "200"), ("x-pad", if head.contains("/v1/long") { long } else { "short" })]
        });
    });
    let mut link = node.proxy(X);
    let mut get = |path: &str| ask(&mut link, "GET", &format!("http://api.test:9443{path}"), "\r\n").status;
    assert_eq!([get("/v1/long"), get("/v1/short")], [502, 200]);
    assert!(host.log.all().iter().all(|seen| seen.alpn == "h2"), "{:?}", host.log.all());
    let line = node.audited_once(|line| is(line, &[("kind", "request"), ("path", "/v1/long")]));
    assert!(is(&line, &[("reason", "upstream_malformed"), ("detail", "head_too_large")]), "{line}");
}
