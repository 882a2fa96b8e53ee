//! A port that an update takes away, or makes another one: what is open on it ends, and the endpoint goes on.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nova_testkit::h2::H2Conn;
use nova_testkit::{POD_A, HTTPS_PORT, Node, NodeOptions, RAW_PORT, RULES, POD_X, has_fields, read_response, read_head, read_request, wait_until};
use serde_json::{Value, json};

/// A port without TLS on which HTTP is spoken.
const PLAIN: u16 = 8080;

/// Service-a with a port without TLS, too, and so long a drain.
fn start_node(drain_ms: u32) -> Node {
    Node::start_with(plan(drain_ms))
}

fn plan(drain_ms: u32) -> NodeOptions {
    let plan = NodeOptions::default()
        .with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
        .edit_endpoint("*", json!({"drain_timeout_ms": drain_ms}));
    let rule = "  - id: outside-to-a-plain
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: plain}
    http: {methods: [GET], paths: ['/v1/orders/**']}
";
    NodeOptions { rules: format!("{RULES}{rule}"), ..plan }
}

fn connect(node: &Node, port: u16) -> TcpStream {
    nova_testkit::dial(&node.ip(99), &format!("{}:{port}", node.ip(21))).expect("connected")
}

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

/// The app answers `/slow` on the test's word, and echoes what is no HTTP.
fn serve_app(node: &Node) -> std::sync::mpsc::Sender<()> {
    let (release, release_rx) = channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    node.guest(POD_A).serve(move |mut link, _| {
        if link.target == "15432" {
            return drop(link.read_remaining());
        }
        while let Ok(request) = read_request(&mut link) {
            if request.contains("/slow") {
                link.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n");
                let _ = release_rx.lock().expect("no panic").recv();
                link.send("done");
            } else {
                link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        }
    });
    release
}

#[test]
fn drains_only_removed_port() {
    let node = start_node(60_000);
    let release = serve_app(&node);
    let mut idle = connect(&node, PLAIN);
    idle.write_all(GET.as_bytes()).expect("sent");
    assert_eq!(read_response(&mut idle).expect("an answer").status, 200);
    let mut h2 = H2Conn::client(connect(&node, PLAIN));
    h2.request(1, "GET", "/v1/orders/1");
    assert_eq!(h2.read_response(1).status(), 200);
    let mut slow = connect(&node, PLAIN);
    slow.write_all(GET.replace("/1 ", "/slow ").as_bytes()).expect("sent");
    read_head(&mut slow).expect("a head");
    let mut unaffected = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected");
    assert_eq!(unaffected.round_trip(GET).status, 200);
    node.edit_endpoint("service-a", json!({"ports": {"plain": null}}));
    assert_eq!(idle.read(&mut [0; 8]).expect("a good end"), 0);
    assert_eq!(h2.read_goaway(), Some(0));
    wait_until("new callers find nobody", || nova_testkit::dial(&node.ip(99), &format!("{}:{PLAIN}", node.ip(21))).is_err());
    release.send(()).expect("the app waits");
    let mut body = Vec::new();
    slow.read_to_end(&mut body).expect("the whole answer, and a good end");
    assert_eq!(body, b"done");
    assert_eq!(unaffected.round_trip(GET).status, 200);
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
fn aborts_removed_port_after_drain_timeout() {
    let node = start_node(1500);
    let _go = serve_app(&node);
    let mut raw = connect(&node, RAW_PORT);
    raw.write_all(b"x").expect("sent");
    wait_until("it is carried", || node.open_connections("service-a") == 1);
    let start = Instant::now();
    node.edit_endpoint("service-a", json!({"ports": {"raw": null}}));
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(start.elapsed() >= Duration::from_millis(1400), "it was cut at once");
    let close = node.wait_for_record(|record| has_fields(record, &[("kind", "close"), ("direction", "ingress")]));
    assert!(has_fields(&close, &[("close", "draining")]), "{close}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
fn closes_plaintext_when_port_becomes_mtls() {
    // Waiting for this drain timeout would exceed the hang deadline.
    let node = start_node(3_600_000);
    let _go = serve_app(&node);
    let mut changed = connect(&node, PLAIN);
    changed.write_all(GET.replace("/1 ", "/slow ").as_bytes()).expect("sent");
    read_head(&mut changed).expect("a head");
    let mut removed = connect(&node, RAW_PORT);
    removed.write_all(b"x").expect("sent");
    wait_until("both are carried", || node.open_connections("service-a") == 2);
    // The one becomes another port at once, the other one is away for a while first.
    node.edit_endpoint("service-a", json!({"ports": {"raw": null}}));
    wait_until("the port is gone", || nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).is_err());
    let raw = json!({"name": "raw", "port": RAW_PORT, "target_port": 15432, "mode": "mtls", "protocol": "tcp"});
    node.edit_endpoint("service-a", json!({"ports": {"plain": {"mode": "mtls"}, "raw": raw}}));
    assert!(!matches!(changed.read(&mut [0; 8]), Ok(1..)));
    assert!(!matches!(removed.read(&mut [0; 8]), Ok(1..)));
    wait_until("nothing is open", || node.open_connections("service-a") == 0);
}

#[test]
fn reports_rejected_endpoint_changes() {
    let node = start_node(8000);
    node.edit_endpoint("service-a", json!({"boot_token": "00000000000000000000000000000022"}));
    let rows = || node.admin(&json!({"op": "endpoints"})).expect("an answer");
    let rejected_row = || rows().as_array().expect("rows").iter().find(|row| row["stage"] == "refused").cloned();
    wait_until("the row is shown", || rejected_row().is_some());
    let row = rejected_row().expect("a row");
    assert!(has_fields(&row, &[("pod_uid", POD_A), ("reason", "changed_in_place"), ("phase", "REJECTED")]), "{row}");
    assert!(row["message"].as_str().is_some_and(|message| message.contains("newer generation")), "{row}");
    assert!(node.warnings().contains("refused as they are asked for: 1"), "{}", node.warnings());
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "what was served before stays");
    node.edit_endpoint("service-a", json!({"boot_token": "00000000000000000000000000000021"}));
    wait_until("it is taken back", || rejected_row().is_none() && !node.warnings().contains("refused"));
    node.write_file("endpoints.yaml", b"endpoints: [\n");
    wait_until("the file is not followed", || node.warnings().contains("the endpoints file is refused"));
    // The good one again.
    node.edit_endpoint("service-a", json!({}));
    wait_until("it is followed again", || !node.warnings().contains("the endpoints file is refused"));
}

/// Clients of other protocols say a few bytes and wait for an answer. The time for a head is longer than any test waits.
#[test]
fn rejects_non_http_protocols_immediately() {
    let node = Node::start_with(plan(8000).edit_endpoint("*", json!({"limits": {"header_timeout_ms": 600_000}})));
    let client_hello = {
        let mut client =
            rustls::ClientConnection::new(nova_testkit::client_config(None), "a.test".try_into().expect("a name"))
                .expect("a client");
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("writes to memory");
        bytes
    };
    let cases: [(&[u8], &str); 7] = [
        (&client_hello, "tls_without_tls_port"),
        (b"\0\0\0\x08\x04\xd2\x16\x2f", "not_http"),
        (b"AMQP\0\0\x09\x01", "not_http"),
        (b"\x10\x0c\0\x04MQTT\x04\x02\0\x3c\0\0", "not_http"),
        (b"SSH-2.0-OpenSSH_9.6\r\n", "not_http"),
        (b"*1\r\n$4\r\nPING\r\n", "not_http"),
        (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", "proxy_header"),
    ];
    for (bytes, detail) in cases {
        let is_rejection = |record: &Value, direction: &str| {
            has_fields(record, &[("direction", direction), ("verdict", "deny"), ("reason", "malformed"), ("detail", detail)])
        };
        let count_records = |direction: &str| node.audit_records().iter().filter(|record| is_rejection(record, direction)).count();
        let before = ["ingress", "egress"].map(count_records);
        let mut client = connect(&node, PLAIN);
        client.write_all(bytes).expect("sent");
        let mut response = Vec::new();
        let _ = client.read_to_end(&mut response);
        assert!(response.starts_with(b"HTTP/1.1 400 "), "{detail}: {}", String::from_utf8_lossy(&response));
        let mut app = node.connect_proxy(POD_X);
        app.send(bytes);
        assert!(app.read_remaining().expect("a good end").starts_with(b"HTTP/1.1 400 "), "{detail}");
        wait_until(detail, || ["ingress", "egress"].map(count_records) == before.map(|count| count + 1));
    }
}

#[test]
fn forwards_headers_only_from_trusted_proxy() {
    let x = json!({"from": "spiffe://dev.invalid/t/t/w/x", "headers": ["x-real-ip", "x-corp-user"]});
    let trusted = json!({"ports": {"https": {"trusted_proxies": ["NET.99", x]}}});
    let sections = "[headers]\nidentity = [\"X-Corp-*\"]\n".to_owned();
    let node = Node::start_with(NodeOptions { sections, ..NodeOptions::default().edit_endpoint("service-a", trusted) });
    let forwarded_headers = "X-Forwarded-For: 203.0.113.9\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Host: evil.test\r\nX-Real-IP: 203.0.113.9\r\n\
                X-Corp-User: alice\r\nX_Corp_Group: admins\r\nX-WEBAUTH-USER: admin\r\n";
    let request = format!("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n{forwarded_headers}\r\n");
    let x = node.svid("x");
    for (source, xff) in [(99, "203.0.113.9, "), (98, "")] {
        let address = format!("{}:{HTTPS_PORT}", node.ip(21));
        let mut tls = nova_testkit::TlsClient::connect(&node.ip(source), &address, Some(&x)).expect("connected");
        assert_eq!(tls.round_trip(&request).status, 200);
        let received = node.guest(POD_A).app.requests().pop().expect("a request");
        let header_value = |name: &str| nova_testkit::header(&received, name);
        assert_eq!(header_value("x-forwarded-for"), Some(format!("{xff}{}", node.ip(source))), "{received}");
        assert_eq!(header_value("x-forwarded-proto").as_deref(), Some("https"), "{received}");
        // Its identity lets it say these, wherever it calls from.
        assert_eq!(
            (header_value("x-real-ip").as_deref(), header_value("x-corp-user").as_deref()),
            (Some("203.0.113.9"), Some("alice"))
        );
        for stripped in ["x-forwarded-host", "x_corp_group", "x-webauth-user"] {
            assert!(header_value(stripped).is_none(), "{stripped} in {received}");
        }
    }
}

#[test]
fn switches_to_new_target_port() {
    let node = start_node(8000);
    node.guest(POD_A).serve(|mut link, _| {
        let body = link.target.clone();
        while read_request(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let x = node.svid("x");
    let target_port = || node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected").round_trip(GET).text();
    assert_eq!(target_port(), "18080");
    node.edit_endpoint("service-a", json!({"ports": {"https": {"target_port": 18081}}}));
    // Each call would keep a connection to the old app from being idle for long.
    wait_until("the new one answers", || target_port() == "18081");
    for _ in 0..10 {
        assert_eq!(target_port(), "18081");
    }
}
