//! Denials disclose nothing to the client, while the audit log gives the operator the full context.

use std::io::Write;

use nova_identity::IssuedCertificate;
use nova_testkit::{HTTPS_PORT, RAW_PORT, assert_fields, dial, has_fields, issue_cert};

use super::support::{Fixture, HOST, ORDER_REQUEST, get, get_order, read_until_closed};

/// Sends `request` and renders the response without its variable parts, the decision ID and the date.
fn normalized_denial(fixture: &Fixture, identity: &IssuedCertificate, request: &str) -> String {
    let mut tls = fixture.node.connect_mtls(Some(identity), HTTPS_PORT).unwrap();
    let response = tls.round_trip(request);
    let id = response.decision_id();
    let head: String =
        response.head.lines().filter(|line| !line.starts_with("date: ")).map(|line| format!("{line}\n")).collect();
    let text = response.text();

    // Decision IDs vary in length.
    let length = text.len();
    let without_id = text.len() - id.len();
    let head = head.replace(&format!("content-length: {length}"), &format!("content-length: {without_id} + ID"));
    format!("{head}\n{text}").replace(&id, "ID")
}

#[test]
fn denials_are_indistinguishable() {
    let fixture = Fixture::start();
    let partner = issue_cert(&fixture.node.partner_ca, "spiffe://partner/billing", "billing.partner.test");
    let baseline = normalized_denial(&fixture, &fixture.x, &get("/v1/admin", ""));
    for (identity, request) in [
        // Cover known and unknown paths, grants held by another peer or by none, and mismatches of method, path and
        // host.
        (&fixture.x, get("/", "")),
        (&fixture.x, get("/no/such/path", "")),
        (&fixture.x, get("/v1/orders", "")),
        (&fixture.x, ORDER_REQUEST.replace("GET", "DELETE")),
        (&fixture.x, ORDER_REQUEST.replace("GET", "BREW")),
        (&fixture.x, format!("OPTIONS * HTTP/1.1\r\n{HOST}\r\n")),
        (&fixture.x, "GET /v1/admin HTTP/1.1\r\nHost: b.t.nova\r\n\r\n".to_owned()),
        (&fixture.x, "GET /v1/admin HTTP/1.1\r\nHost: no-such-workload.t.nova:1\r\n\r\n".to_owned()),
        (&partner, format!("PUT /v1/orders/42 HTTP/1.1\r\n{HOST}Content-Length: 0\r\n\r\n")),
        (&partner, get("/v1/admin", "")),
    ] {
        assert_eq!(normalized_denial(&fixture, identity, &request), baseline, "{request:?}");
    }

    assert!(fixture.app().requests().is_empty());
    let headers = baseline.lines().skip(1).take_while(|line| !line.is_empty());
    let mut names: Vec<_> = headers.filter_map(|line| line.split_once(':')).map(|(name, _)| name).collect();
    names.sort_unstable();
    assert_eq!(names, ["cache-control", "content-length", "content-type", "x-nova-decision-id"]);

    for secret in ["x-to-a", "partner-to-a", "rule-id", "service-a", "node-1", "orders", "l7", "spiffe"] {
        assert!(!baseline.contains(secret), "{secret} in {baseline}");
    }
}

#[test]
fn sends_nothing_to_peer_without_grant() {
    let fixture = Fixture::start();
    let b = fixture.node.svid("b");
    for port in [HTTPS_PORT, 7443] {
        let mut tls = fixture.node.connect_mtls(Some(&b), port).unwrap();
        let _ = tls.write_all(ORDER_REQUEST.as_bytes());
        assert_eq!(read_until_closed(&mut tls), "", "port {port}");
    }

    let read = dial(&fixture.node.ip(50), &fixture.node.addr(21, RAW_PORT)).map(|mut tcp| {
        let _ = tcp.write_all(b"hello");
        read_until_closed(&mut tcp)
    });
    assert!(read.as_ref().map_or(true, String::is_empty), "{read:?}");

    // The supervisor exposes none of its own endpoints on a workload's address.
    for path in ["/metrics", "/readyz", "/healthz", "/admin", "/"] {
        assert_eq!(fixture.connect().round_trip(get(path, "")).status, 403, "{path}");
    }
}

#[test]
fn never_echoes_header_values() {
    let fixture = Fixture::start();
    for field in [
        "X : SECRET\r\n",
        "X: SECRET\0\r\n",
        "Host: SECRET\r\n",
        "Content-Length: SECRET\r\n",
        "X: y\r\n SECRET\r\n",
        "Transfer-Encoding: SECRET\r\n",
    ] {
        let response = read_until_closed(&mut fixture.send(get_order(&format!("Cookie: SECRET\r\n{field}"))));
        assert!(response.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{field:?}: {response}");
        assert!(!response.contains("SECRET"), "{field:?}: {response}");
    }
}

#[test]
fn prevents_audit_log_injection() {
    let fixture = Fixture::start();
    let forged = "%0d%0a{\"verdict\":\"allow\"}";
    for target in [
        format!("/v1/orders/{forged}"),
        "/v1/orders/%0a%7B%22verdict%22:%22allow%22%7D".to_owned(),
        "/v1/orders/\u{1b}[2J".to_owned(),
        "/v1/orders/\u{85}\u{2028}".to_owned(),
        "/v1/orders/%C2%85%E2%80%A8%22".to_owned(),
        "/v1/orders/a'b".to_owned(),
    ] {
        let _ = fixture.send(get(&target, "X-Request-Id: a\",\"verdict\":\"allow\r\n")).read_response();
    }

    let _ = fixture.send(b"GET /v1/orders/\xff HTTP/1.1\r\nHost: a\r\n\r\n").read_response();
    fixture.node.expect_records(7, &[("kind", "connection"), ("direction", "ingress")]);
    let text = std::fs::read_to_string(fixture.node.dir.path().join("audit.jsonl")).unwrap();
    assert!(text.bytes().all(|byte| byte == b'\n' || (b' '..0x7f).contains(&byte)), "{text}");

    let allowed =
        fixture.node.audit_matching(|record| has_fields(record, &[("kind", "request"), ("verdict", "allow")]));
    // Only two targets are valid paths: the one with percent-encoded Unicode line separators and the one with an
    // apostrophe.
    assert_eq!(allowed.len(), 2);
}

#[test]
fn audits_peer_of_unparsable_request() {
    let fixture = Fixture::start();
    let malformed = [
        get("/v1/orders/x#y", ""),
        get_order("X : y\r\n"),
        "\0\r\n\r\n".to_owned(),
        ORDER_REQUEST.replace("nova", "nova:0"),
    ];

    for request in &malformed {
        assert_eq!(fixture.connect().round_trip(request).status, 400);
    }

    let records = fixture.node.expect_records(malformed.len(), &[("direction", "ingress"), ("verdict", "deny")]);
    for record in &records {
        let expected = [("workload", "service-a"), ("peer", "spiffe://dev.invalid/t/t/w/x"), ("path", "unparsed")];
        assert_fields(record, &expected);
        for field in ["src", "dest_host", "reason", "decision_id"] {
            assert!(record[field].is_string(), "{field} in {record:#}");
        }
    }
}
