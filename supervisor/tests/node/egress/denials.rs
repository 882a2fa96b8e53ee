//! Denial responses as seen by the app, and the absence of side effects.

use std::io::Write;

use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, NodeOptions, POD_X, assert_fields, boot_token, encode_hello, header, read_head,
    read_response,
};
use rustls::ClientConnection;
use serde_json::{Value, json};

use super::fixture::{Fixture, Target};
use super::modes::{EgressMode, TestRequest, connect, socks_domain, socks_request};

fn parse_problem(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| panic!("no problem details: {text}"))
}

#[test]
fn returns_problem_details() {
    let fixture = Fixture::start();
    for mode in EgressMode::all_for(Target::Plain) {
        let request = TestRequest::new("DELETE", "/v1/orders/1?secret=1");
        let response = mode.open(&fixture, Target::Plain).request(Target::Plain, &request);
        let content_type = response.header("content-type");
        assert_eq!(content_type.as_deref(), Some("application/problem+json"), "{mode:?}: {response:?}");

        let problem = parse_problem(&response.text());
        let id = response.header("x-nova-decision-id").unwrap();
        assert!(problem["status"] == 403 && problem["decision_id"] == id, "{problem}");

        let call = problem["call"].as_str().unwrap();
        assert!(call.starts_with("DELETE ") && call.ends_with("/v1/orders/1"), "{problem}");
        assert_eq!(
            problem["explain"],
            format!(
                "nova why --log '{}' {id}  # on this workload's node",
                fixture.node.dir.path().join("audit.jsonl").display()
            ),
            "{problem}"
        );
        assert!(
            problem["detail"]
                .as_str()
                .is_some_and(|text| text.contains("ask the policy owner") && !text.contains("nova allow")),
            "{problem}"
        );
        fixture.node.wait_for_record(|record| record["decision_id"] == *id);
    }
}

#[test]
fn denies_tunnel_without_dialing() {
    let fixture = Fixture::start();
    for host in ["evil.test", "plain.test", "10.0.0.1"] {
        let mut link = fixture.node.connect_proxy(POD_X);
        let response = link.round_trip(format!("CONNECT {host}:444 HTTP/1.1\r\nHost: {host}:444\r\n\r\n"));
        assert_eq!((response.status, response.header("connection").as_deref()), (403, Some("close")), "{response:?}");
        assert_eq!(parse_problem(&response.text())["call"], format!("CONNECT {host}:444"));
        assert_eq!(link.read_remaining().unwrap(), b"");

        let mut link = fixture.node.connect_proxy(POD_X);
        assert_eq!(socks_request(&mut link, 1, 3, &socks_domain(host), 444), [5, 2, 0, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(link.read_remaining().unwrap(), b"");
    }

    let records = fixture.node.expect_records(6, &[("kind", "request"), ("reason", "no_grant")]);
    assert!(records.iter().all(|record| record["dest_addr"].is_null()), "{records:#?}");

    // The detail explains the denial to apps that resolve names themselves.
    fixture.node.wait_for_records(2, |record| record["detail"] == "ip_target_no_cidr_rule");
    assert_eq!(fixture.accepted(), 0);
}

#[test]
fn does_not_resolve_denied_host() {
    // No resolver is available, so a lookup would show up as a different audit reason.
    let fixture = Fixture::start();
    for (request, status) in [
        ("GET http://unknown.invalid/ HTTP/1.1\r\nHost: unknown.invalid\r\n\r\n", 403),
        ("CONNECT unknown.invalid:443 HTTP/1.1\r\nHost: unknown.invalid\r\n\r\n", 403),
    ] {
        assert_eq!(fixture.node.connect_proxy(POD_X).round_trip(request).status, status);
    }

    assert!(fixture.node.guest(POD_X).dial(2, boot_token(POD_X), "unknown.invalid:443").is_closed());
    let records = fixture.node.expect_records(3, &[("kind", "request"), ("verdict", "deny")]);
    assert!(
        records.iter().all(|record| record["reason"] == "no_grant" || record["reason"] == "bad_destination"),
        "{records:#?}"
    );
}

#[test]
fn rejects_udp_in_every_form() {
    let fixture = Fixture::start();
    // SOCKS: UDP ASSOCIATE and BIND.
    for command in [2, 3] {
        let mut link = fixture.node.connect_proxy(POD_X);
        assert_eq!(socks_request(&mut link, command, 1, &[0; 4], 0), [5, 7, 0, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(link.read_remaining().unwrap(), b"");
    }

    fixture.node.expect_records(2, &[("kind", "request"), ("reason", "unsupported"), ("method", "SOCKS5")]);

    // CONNECT-UDP (RFC 9298), addressed to the proxy and forwarded through it.
    for target in ["/.well-known/masque/udp/1.1.1.1/443/", "http://plain.test:8080/.well-known/masque/udp/1.1.1.1/443/"]
    {
        let mut link = fixture.node.connect_proxy(POD_X);
        link.send(format!(
            "GET {target} HTTP/1.1\r\nHost: plain.test:8080\r\nConnection: Upgrade\r\nUpgrade: connect-udp\r\nCapsule-Protocol: ?1\r\n\r\n"
        ));
        let response = read_response(&mut link).unwrap();
        assert_eq!(response.status, 400, "{response:?}");
        assert!(response.text().contains("not TRACE or UDP"), "{response:?}");
    }

    assert_eq!(fixture.accepted(), 0);
}

/// Sends a ClientHello and returns everything received until EOF.
fn send_client_hello(mut link: GuestStream) -> String {
    let name = "service-a.t.nova".try_into().unwrap();
    let mut client = ClientConnection::new(nova_testkit::client_config(None), name).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    link.send(&hello);
    let text = String::from_utf8(link.read_remaining().unwrap()).unwrap();

    // A TLS client must fail on the plaintext response.
    let error = client.read_tls(&mut text.as_bytes()).map(|_| client.process_new_packets());
    assert!(matches!(error, Ok(Err(_))), "{error:?}");
    text
}

#[test]
fn rejects_app_tls_to_workload_with_hint() {
    // The port's protocol is http, so a rule without an http block does not help.
    for http in [json!({"methods": ["GET"], "paths": null}), json!(null)] {
        let node = Node::start_with(NodeOptions::default().edit_rule("x-to-a", json!({"http": http})));
        let mut link = node.connect_proxy(POD_X);
        link.send(format!("CONNECT service-a.t.nova:{HTTPS_PORT} HTTP/1.1\r\nHost: a\r\n\r\n"));
        assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 200"));

        let text = send_client_hello(link);
        assert!(text.starts_with("HTTP/1.1 403 Forbidden\r\n"), "{text}");

        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(parse_problem(body)["detail"].to_string().contains("with http:// instead of https://"), "{body}");

        let id = header(head, "x-nova-decision-id").unwrap();
        let record = node.wait_for_record(|record| record["decision_id"] == *id && record["kind"] != "open");
        assert_fields(&record, &[("reason", "app_tls_to_workload"), ("verdict", "deny")]);
        node.wait_idle(&["x"]);
    }

    // For an external host with L7 rules, using TLS may be legitimate, so the app gets a TLS alert instead.
    let fixture = Fixture::start();
    let mut link = connect(&fixture.node, Target::Plain);
    link.send([0x16, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3]);
    assert_eq!(link.read_remaining().unwrap(), [0x15, 3, 3, 0, 2, 2, 49], "expected an access_denied alert");
    fixture.node.expect_record(&[("kind", "request"), ("reason", "needs_opaque_grant")]);
}

#[test]
fn audits_undeclared_dependency() {
    let node = Node::start();
    let mut link = node.guest(POD_X).connect();
    link.write_all(&encode_hello(2, false, boot_token(POD_X), "db.test:5432")).unwrap();
    let record = node.expect_record(&[("reason", "bad_destination"), ("detail", "undeclared")]);
    assert_eq!(record["fault"], "the endpoint has no dependency db.test:5432", "{record}");
}
