//! The diagnostic log: spans, error causes, formats, and request data that must stay out of it.

use std::io::Write;
use std::process::Command;

use nova_testkit::http::h2::{GOAWAY, find_field, request_headers};
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, Upstream, assert_fields, boot_token, issue_cert, read_request,
    supervisor_binary, wait_for, wait_until,
};
use serde_json::Value;

use crate::credentials::support::{BEARER, address, get, plan};
use crate::identity::secrecy::contains_secret;

const PLAIN_REQUEST: &str = "GET http://plain.test:8080/a HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
const ORDER_REQUEST: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

fn start_with_json(log: &'static str, options: NodeOptions) -> Node {
    Node::start_with(NodeOptions { log, env: vec![("NOVA_LOG_FORMAT", "json")], ..options })
}

/// Waits for an event with `message` in the span of the request or connection `id`. Panics if any line is not JSON.
fn wait_for_event(node: &Node, id: &str, message: &str) -> Value {
    let has_id = |span: &Value| span["decision_id"] == id || span["connection_id"] == id;
    wait_for(&format!("{id} logs {message:?}"), || {
        let log = node.log();
        let lines = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let events: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
        events.into_iter().find(|event| {
            event["message"] == message && event["spans"].as_array().and_then(|spans| spans.last()).is_some_and(has_id)
        })
    })
}

#[track_caller]
fn assert_cause(node: &Node, id: &str, message: &str, cause: &str) -> Value {
    let event = wait_for_event(node, id, message);
    assert!(event["error"].as_str().unwrap().contains(cause), "{event}");
    event
}

/// Sends an egress request, asserts that it fails with 502, and returns its decision ID.
#[track_caller]
fn expect_bad_gateway(node: &Node, request: &str) -> String {
    let response = node.send_egress(request);
    assert_eq!(response.status, 502, "{response:?}");
    response.decision_id()
}

fn wait_for_id(node: &Node, fields: &[(&str, &str)]) -> String {
    node.expect_record(fields)["decision_id"].as_str().unwrap().to_owned()
}

#[test]
fn egress_502_shows_cause() {
    let node = start_with_json("debug", NodeOptions::default());
    let _closing = Upstream::start(&node.addr(80, 8080), |mut stream| drop(read_request(&mut stream)));
    let id = expect_bad_gateway(&node, PLAIN_REQUEST);
    let event = assert_cause(&node, &id, "upstream HTTP/1 request failed", "closed before message completed");
    let connection = &event["spans"][0];
    let fields = [("direction", "egress"), ("workload", "x"), ("pod_uid", POD_X), ("peer", "guest")];
    assert_fields(connection, &fields);
    wait_for_id(&node, &[("kind", "connection"), ("decision_id", connection["connection_id"].as_str().unwrap())]);
    let outcome = wait_for_event(&node, &id, "finished");
    assert!(outcome["status"] == 502 && outcome["reason"] == "upstream_closed", "{outcome}");

    let untrusted = issue_cert(&node.ca, "spiffe://web/api", "api.test");
    let _untrusted = Upstream::https(&node.addr(80, 9443), &untrusted);
    let id = expect_bad_gateway(&node, &get("api.test", "/v1/x", ""));
    assert_cause(&node, &id, "upstream TLS handshake failed", "UnknownIssuer");

    let id = expect_bad_gateway(&node, "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n");
    assert_cause(&node, &id, "dial failed", "Connection refused");
}

#[test]
fn ingress_502_shows_cause() {
    let node = start_with_json("debug", NodeOptions::default());
    node.guest(POD_A).serve(|mut link, _| drop(read_request(&mut link)));
    let svid = node.svid("x");
    let http1 = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap().round_trip(ORDER_REQUEST);
    let http2 = node.connect_h2(&svid, HTTPS_PORT).round_trip(1, "GET", "/v1/orders/1");
    assert_eq!((http1.status, http2.status()), (502, 502));

    for id in [http1.decision_id().as_str(), http2.get("x-nova-decision-id").unwrap()] {
        let event = assert_cause(&node, id, "upstream HTTP/1 request failed", "closed before message completed");
        let connection = &event["spans"][0];
        let fields = [("direction", "ingress"), ("pod_uid", POD_A), ("peer", "spiffe://dev.invalid/t/t/w/x")];
        assert_fields(connection, &fields);
        assert!(connection["src"].as_str().unwrap().starts_with(&node.ip(99)), "{event}");
    }
}

#[test]
fn failed_handshake_shows_cause() {
    let node = start_with_json("debug", NodeOptions::default());
    // In TLS 1.3, the client's side of the handshake can succeed before the server rejects it.
    let _client = node.connect_mtls(None, HTTPS_PORT);
    let id = wait_for_id(&node, &[("reason", "no_client_cert")]);
    assert_cause(&node, &id, "TLS handshake with the client failed", "peer sent no certificates");
}

#[test]
fn tunnel_task_keeps_connection_span() {
    let node = start_with_json("debug", NodeOptions::default());
    let _truncating = Upstream::start(&node.addr(80, 8080), |mut stream| {
        read_request(&mut stream).unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart").unwrap();
    });

    let mut link = node.open_tunnel(POD_X, "plain.test:8080");
    link.send("GET /a HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    let id = wait_for_id(&node, &[("path", "/a")]);
    let event = assert_cause(&node, &id, "response body failed", "connection closed before message completed");
    assert_eq!(event["spans"][0]["pod_uid"], POD_X, "{event}");
}

#[test]
fn filters_text_log_by_workload() {
    let node = Node::start_with(NodeOptions { log: "info,[connection{workload=x}]=debug", ..NodeOptions::default() });
    let other = node.connect_proxy(POD_B).round_trip(PLAIN_REQUEST).decision_id();
    let span = format!("request{{decision_id=\"{}\"}}", expect_bad_gateway(&node, PLAIN_REQUEST));
    let log = node.log();
    assert!(log.lines().any(|line| line.contains(&span) && line.contains("Connection refused")), "{log}");
    assert!(!log.contains(&format!("\"{other}\"")), "{log}");
}

#[test]
fn rejects_invalid_settings() {
    for (name, value) in [("NOVA_LOG_FORMAT", "yaml"), ("RUST_LOG", "h2=loud")] {
        let mut command = Command::new(supervisor_binary());
        let output = command.args(["run", "--config", "missing.toml"]).env(name, value).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && stderr.contains(&format!("invalid {name}")), "{output:?}");
    }
}

fn goaway_payload(last_stream: u32, debug_data: &str) -> Vec<u8> {
    const INTERNAL_ERROR: u32 = 2;
    [&last_stream.to_be_bytes(), &INTERNAL_ERROR.to_be_bytes(), debug_data.as_bytes()].concat()
}

#[test]
fn omits_credential_echoed_in_goaway() {
    let node = start_with_json("trace", plan());
    let config = node.web_tls_config("bearer.test", &["h2"]);
    let _echoing = TlsUpstream::start_h2(&address(&node, "bearer"), config, |_, h2, _, fields| {
        h2.send(GOAWAY, 0, 0, &goaway_payload(0, find_field(fields, "authorization").unwrap()));
    });
    let id = expect_bad_gateway(&node, &get("bearer.test", "/v1/x", ""));
    assert_cause(&node, &id, "upstream HTTP/2 request failed", "received GOAWAY with INTERNAL_ERROR");
    assert!(!contains_secret(node.log().as_bytes(), BEARER.as_bytes()));
}

#[test]
fn trace_omits_request_data() {
    const SECRET: &str = "client-secret-5d17c3";
    let node = start_with_json("trace", NodeOptions::default());
    let fields = format!("Authorization: Bearer {SECRET}\r\nCookie: id={SECRET}\r\n");
    // Allowed on both sides, denied, two undeliverable ones, and three kinds of malformed request.
    for (target, extra_field, status) in [
        ("service-a.t.nova:8443/v1/orders/1", String::new(), 200),
        ("service-a.t.nova:8443/admin", String::new(), 403),
        ("plain.test:8080/", String::new(), 502),
        ("plain.test:8080/%zz", String::new(), 502),
        ("service-a.t.nova:8443/%zz", String::new(), 400),
        ("plain.test:8080/", format!("X-Key: {SECRET}\0\r\n"), 400),
        (&format!("user:{SECRET}@plain.test:8080/"), String::new(), 400),
    ] {
        let host = target.split('/').next().unwrap();
        let request = format!("GET http://{target}?key={SECRET} HTTP/1.1\r\nHost: {host}\r\n{fields}{extra_field}\r\n");
        assert_eq!(node.send_egress(&request).status, status, "{target}");
    }
    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    // h2 itself rejects the path with a space, and quotes it at debug level.
    h2.request(1, "GET", &format!("/v1/orders/1?key={SECRET} x"));
    let path = format!("/v1/orders/1?key={SECRET}");
    let headers = [request_headers("GET", &path), vec![("authorization", SECRET), ("cookie", SECRET)]].concat();
    h2.headers(3, &headers, true);
    assert_eq!(h2.read_response(3).status(), 200);
    h2.send(GOAWAY, 0, 0, &goaway_payload(0, SECRET));
    wait_until("the GOAWAY is logged", || node.log().contains("received GOAWAY with INTERNAL_ERROR"));
    let wrong_token = *b"wrong-boot-token";
    let _link = node.guest(POD_X).dial(1, wrong_token, "");
    wait_for_event(&node, &wait_for_id(&node, &[("reason", "wrong_token")]), "finished");

    let log = node.log();
    assert!(log.contains("\"TRACE\""), "trace logging should be enabled");
    for secret in [SECRET.as_bytes(), &wrong_token, &boot_token(POD_X)] {
        assert!(!contains_secret(log.as_bytes(), secret), "{} is in the log", secret.escape_ascii());
    }
}
