//! Port updates. Removing or changing a port closes its connections while the endpoint keeps serving.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use nova_testkit::http::h2::H2Conn;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RAW_PORT, TlsClient, assert_fields, client_hello, has_fields, header,
    read_head, read_request, read_response, wait_for, wait_until,
};
use serde_json::json;

/// Plaintext HTTP port.
const PLAIN: u16 = 8080;

/// Starts a node whose service-a has an extra plaintext port and the given drain timeout.
fn start_node(drain_ms: u32) -> Node {
    Node::start_with(plan(drain_ms))
}

fn plan(drain_ms: u32) -> NodeOptions {
    NodeOptions::default().with_plain_port().edit_endpoint("*", json!({"drain_timeout_ms": drain_ms}))
}

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

#[test]
fn drains_only_removed_port() {
    let node = start_node(60_000);
    let release = node.guest(POD_A).serve_slow_response();
    let mut idle = node.connect_tcp(PLAIN).unwrap();
    idle.write_all(GET.as_bytes()).unwrap();
    assert_eq!(read_response(&mut idle).unwrap().status, 200);

    let mut h2 = H2Conn::client(node.connect_tcp(PLAIN).unwrap());
    h2.request(1, "GET", "/v1/orders/1");
    assert_eq!(h2.read_response(1).status(), 200);

    let mut slow = node.connect_tcp(PLAIN).unwrap();
    slow.write_all(GET.replace("/1 ", "/slow ").as_bytes()).unwrap();
    read_head(&mut slow).unwrap();
    let mut unaffected = node.connect_https();
    assert_eq!(unaffected.round_trip(GET).status, 200);

    node.edit_endpoint("service-a", json!({"ports": {"plain": null}}));
    assert_eq!(idle.read(&mut [0; 8]).unwrap(), 0);
    assert_eq!(h2.read_goaway(), Some(0));

    wait_until("new connections are refused", || node.connect_tcp(PLAIN).is_err());
    release.send(()).unwrap();
    let mut body = Vec::new();
    slow.read_to_end(&mut body).unwrap();
    assert_eq!(body, b"done");
    assert_eq!(unaffected.round_trip(GET).status, 200);
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
fn aborts_removed_port_after_drain_timeout() {
    let node = start_node(1500);
    let _release = node.guest(POD_A).serve_slow_response();
    let mut raw = node.connect_raw();
    raw.write_all(b"x").unwrap();
    wait_until("the connection is open", || node.open_connections("service-a") == 1);
    let start = Instant::now();
    node.edit_endpoint("service-a", json!({"ports": {"raw": null}}));
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(start.elapsed() >= Duration::from_millis(1400), "aborted before the drain timeout");

    let close = node.expect_record(&[("kind", "close"), ("direction", "ingress")]);
    assert_fields(&close, &[("close", "draining")]);
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
fn closes_connections_when_mode_changes() {
    // Longer than the test timeout, so the test fails if the supervisor waits for a drain.
    let node = start_node(3_600_000);
    let _release = node.guest(POD_A).serve_slow_response();
    let mut changed = node.connect_tcp(PLAIN).unwrap();
    changed.write_all(GET.replace("/1 ", "/slow ").as_bytes()).unwrap();
    read_head(&mut changed).unwrap();
    let mut removed = node.connect_raw();
    removed.write_all(b"x").unwrap();
    wait_until("both connections are open", || node.open_connections("service-a") == 2);

    // `plain` changes mode in place, while `raw` is removed first and then added back as mTLS.
    node.edit_endpoint("service-a", json!({"ports": {"raw": null}}));
    wait_until("the port is gone", || node.connect_tcp(RAW_PORT).is_err());
    let raw = json!({"name": "raw", "port": RAW_PORT, "target_port": 15432, "mode": "mtls", "protocol": "tcp"});
    node.edit_endpoint("service-a", json!({"ports": {"plain": {"mode": "mtls"}, "raw": raw}}));
    assert!(!matches!(changed.read(&mut [0; 8]), Ok(1..)));
    assert!(!matches!(removed.read(&mut [0; 8]), Ok(1..)));

    node.wait_idle(&["service-a"]);
    let mut plaintext = node.connect_tcp(PLAIN).unwrap();
    plaintext.write_all(GET.as_bytes()).unwrap();
    assert_eq!(read_response(&mut plaintext).unwrap().status, 200, "the `cidr` rule still admits it");

    // The port's `cidr` rule does not carry over to clients with a certificate.
    assert!(node.connect_mtls(Some(&node.svid("x")), PLAIN).and_then(|mut tls| tls.try_round_trip(GET)).is_err());
    node.expect_record(&[("reason", "no_grant"), ("dest_host", "plain"), ("peer", "spiffe://dev.invalid/t/t/w/x")]);
}

#[test]
fn reports_rejected_endpoint_changes() {
    let node = start_node(8000);
    node.edit_endpoint("service-a", json!({"boot_token": "00000000000000000000000000000022"}));
    let rows = || node.admin(&json!({"op": "endpoints"})).unwrap();
    let rejected_row = || rows().as_array().unwrap().iter().find(|row| row["stage"] == "refused").cloned();
    let row = wait_for("the rejected endpoint is listed", rejected_row);
    assert_fields(&row, &[("pod_uid", POD_A), ("reason", "immutable_field"), ("phase", "REJECTED")]);
    assert!(row["message"].as_str().is_some_and(|message| message.contains("newer generation")), "{row}");
    assert!(node.warnings().contains("rejected endpoints: 1"), "{}", node.warnings());
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "the previous endpoint keeps serving");

    node.edit_endpoint("service-a", json!({"boot_token": "00000000000000000000000000000021"}));
    wait_until("the rejection is cleared", || rejected_row().is_none() && !node.warnings().contains("rejected"));
    node.write_file("endpoints.yaml", b"endpoints: [\n");
    node.wait_for_warning("endpoints file rejected");

    // Restore the valid file.
    node.edit_endpoint("service-a", json!({}));
    wait_until("the warning is cleared", || !node.warnings().contains("endpoints file rejected"));
}

/// Clients of other protocols send a few bytes and wait for a response. The header timeout exceeds the test timeout, so
/// the rejection cannot come from it.
#[test]
fn rejects_non_http_protocols_immediately() {
    let node = Node::start_with(plan(8000).with_limits("*", json!({"header_timeout_ms": 600_000})));
    let cases: [(&[u8], &str); 7] = [
        (&client_hello("a.test"), "tls_without_tls_port"),
        (b"\0\0\0\x08\x04\xd2\x16\x2f", "not_http"),
        (b"AMQP\0\0\x09\x01", "not_http"),
        (b"\x10\x0c\0\x04MQTT\x04\x02\0\x3c\0\0", "not_http"),
        (b"SSH-2.0-OpenSSH_9.6\r\n", "not_http"),
        (b"*1\r\n$4\r\nPING\r\n", "not_http"),
        (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", "proxy_header"),
    ];

    for (bytes, detail) in cases {
        let fields =
            |direction| [("direction", direction), ("verdict", "deny"), ("reason", "malformed"), ("detail", detail)];
        let count_records = |direction| node.audit_matching(|record| has_fields(record, &fields(direction))).len();
        let before = ["ingress", "egress"].map(count_records);
        let mut client = node.connect_tcp(PLAIN).unwrap();
        client.write_all(bytes).unwrap();
        let mut response = Vec::new();
        let _ = client.read_to_end(&mut response);
        assert!(response.starts_with(b"HTTP/1.1 400 "), "{detail}: {}", String::from_utf8_lossy(&response));

        let mut app = node.connect_proxy(POD_X);
        app.send(bytes);
        assert!(app.read_remaining().unwrap().starts_with(b"HTTP/1.1 400 "), "{detail}");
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
    for (source, xff, scheme) in [(99, "203.0.113.9, ", "https"), (98, "", "http")] {
        let address = node.addr(21, HTTPS_PORT);
        let mut tls = TlsClient::connect(&node.ip(source), &address, Some(&x)).unwrap();
        assert_eq!(tls.round_trip(&request).status, 200);

        let received = node.app_requests().pop().unwrap();
        let header_value = |name: &str| header(&received, name);
        assert_eq!(header_value("x-forwarded-for"), Some(format!("{xff}{}", node.ip(source))), "{received}");
        assert_eq!(header_value("x-forwarded-proto").as_deref(), Some(scheme), "{received}");

        // These headers are trusted by SPIFFE ID, regardless of the source address.
        assert_eq!(header_value("x-real-ip").as_deref(), Some("203.0.113.9"));
        assert_eq!(header_value("x-corp-user").as_deref(), Some("alice"));

        for stripped in ["x-forwarded-host", "x_corp_group", "x-webauth-user"] {
            assert!(header_value(stripped).is_none(), "{stripped} in {received}");
        }
    }
}

/// Starts a node whose app responds with the port that it was called on.
fn start_target_echo() -> Node {
    let node = start_node(8000);
    node.guest(POD_A).serve(|mut link, _| {
        let body = link.target.clone();
        while read_request(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        }
    });

    node
}

#[test]
fn switches_to_new_target_port() {
    let node = start_target_echo();
    let x = node.svid("x");
    let target_port = || node.connect_mtls(Some(&x), HTTPS_PORT).unwrap().round_trip(GET).text();
    assert_eq!(target_port(), "18080");

    node.edit_endpoint("service-a", json!({"ports": {"https": {"target_port": 18081}}}));

    // Constant requests would keep a pooled connection to the old app from reaching its idle timeout.
    wait_until("the new app responds", || target_port() == "18081");
    for _ in 0..10 {
        assert_eq!(target_port(), "18081");
    }
}

/// A new listener would refuse clients until it listens, and closing the old one would reset its backlog.
#[test]
fn keeps_listeners_when_port_changes() {
    let node = start_target_echo();
    let listeners = || listener_inodes(&node.addr(21, PLAIN));
    let before = listeners();
    assert!(!before.is_empty());

    for target in 18090..18094 {
        let wait_for_target = || {
            wait_until("the new app responds", || {
                let mut client = node.connect_tcp(PLAIN).unwrap();
                client.write_all(GET.as_bytes()).unwrap();
                read_response(&mut client).unwrap().text() == target.to_string()
            });
        };

        std::thread::scope(|scope| {
            (0..4).for_each(|_| drop(scope.spawn(wait_for_target)));
            node.edit_endpoint("service-a", json!({"ports": {"plain": {"target_port": target}}}));
        });
        assert_eq!(listeners(), before);
    }

    node.edit_endpoint("service-a", json!({"ports": {"plain": null}}));
    wait_until("the listeners are closed", || listeners().is_empty());
}

/// Returns the inodes of the sockets that listen on an IPv4 `address`. See `proc_net_tcp(5)` for the format.
fn listener_inodes(address: &str) -> BTreeSet<String> {
    let address: SocketAddrV4 = address.parse().unwrap();
    let local = format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port());
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[1] == local && row[3] == "0A").map(|row| row[9].to_owned()).collect()
}

#[test]
fn closes_port_changed_to_unknown_certificate() {
    let node = start_node(8000);
    node.edit_endpoint("service-a", json!({"ports": {"plain": {"mode": "tls", "certificate": "missing"}}}));
    wait_until("the port is closed", || node.connect_tcp(PLAIN).is_err());
    let endpoints = || node.admin(&json!({"op": "endpoints"})).unwrap().to_string();
    wait_until("the error is reported", || endpoints().contains("no [[certificates]] entry"));
}
