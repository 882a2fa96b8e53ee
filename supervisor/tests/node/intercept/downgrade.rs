//! An intercepted HTTPS request is never forwarded in plaintext, even after a policy change or under contradictory
//! rules.

use std::io::{Read, Write};
use std::sync::Arc;

use nova_engine::data::{EgressTarget, NodeData, UpstreamTls};
use nova_testkit::http::h2::H2Conn;
use nova_testkit::{Node, NodeOptions, POD_X, Shared, Upstream, read_response, yaml_patch};
use serde_json::json;

use super::support::{
    INTERCEPTED_HOST, PORT, RULES, TunnelTls, client_config_with_alpn, connect_tls, fetch_trust_bundle, open_tunnel,
    options, send_request, start,
};

const API_HOST: &str = "api.ex.test";
/// The app's own credential, which must never appear on the wire in plaintext.
const SECRET: &str = "Authorization: Bearer of-the-app";
/// The start of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: &str = "\x16\x03";

fn connect_intercepted(node: &Node, name: &str, alpn: &str) -> TunnelTls {
    connect_tls(node, &client_config_with_alpn(&fetch_trust_bundle(node, POD_X).unwrap(), alpn), name).unwrap()
}

/// Starts a plaintext server at the upstream's address and captures every byte that it receives.
fn eavesdropper(node: &Node) -> (Upstream, Shared<Vec<u8>>) {
    let captured: Shared<Vec<u8>> = Arc::default();
    let sink = Arc::clone(&captured);
    let upstream = Upstream::start(&node.addr(80, PORT), move |mut stream| {
        let mut buf = [0; 4096];
        while let Ok(read @ 1..) = stream.read(&mut buf) {
            sink.lock().unwrap().extend_from_slice(&buf[..read]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    (upstream, captured)
}

#[test]
fn revokes_when_interception_is_removed() {
    for edit in [
        json!({"tls": "none", "to": {"ca": null}}),
        json!({"tls": "passthrough", "to": {"ca": null}, "http": null}),
        json!({"tls": "originate"}),
    ] {
        let node = Node::start_with(options());
        let (upstream, captured) = eavesdropper(&node);
        let mut h1 = connect_intercepted(&node, INTERCEPTED_HOST, "http/1.1");
        let mut h2 = connect_intercepted(&node, INTERCEPTED_HOST, "h2");

        // Start both connections, so that the supervisor has read the first byte and the preface.
        write!(h1, "GET /v1/a HTTP/1.1\r\nHost: look.test:9443\r\n").unwrap();
        h2.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
        let mut settings = [0; 9];
        h2.read_exact(&mut settings).unwrap();
        node.publish(&yaml_patch::edit_rule(RULES, "look", edit.clone()));

        // The app tries to finish its request. The write may fail.
        let _ = write!(h1, "{SECRET}\r\n\r\n");
        for connection in [&mut h1, &mut h2] {
            let mut received = Vec::new();
            let _ = connection.read_to_end(&mut received);
            assert!(!String::from_utf8_lossy(&received).contains("200 OK"), "{edit}");
        }

        node.expect_records(2, &[("kind", "connection"), ("direction", "egress"), ("close", "policy_revoked")]);
        let captured = String::from_utf8_lossy(&captured.lock().unwrap()).into_owned();
        assert!(!captured.contains("of-the-app"), "{edit}: {captured:?}");

        // Connections are re-authorized in turns, so the request may arrive first. The new rule then decides it, and
        // allows it only if it leaves over TLS.
        if edit["tls"] == "none" {
            assert_eq!(upstream.accepted(), 0, "{edit}: upstream should not be dialed");
        } else {
            assert!(captured.is_empty() || captured.starts_with(TLS_HANDSHAKE), "{edit}: {captured:?}");
        }
    }
}

#[test]
fn keeps_connection_while_still_intercepted() {
    let (node, upstream) = start(options());
    let mut tls = connect_intercepted(&node, INTERCEPTED_HOST, "http/1.1");
    assert_eq!(send_request(&mut tls, "GET", "/v1/a", "look.test:9443").status, 200);
    node.publish(&yaml_patch::edit_rule(RULES, "look", json!({"id": "renamed"})));
    assert_eq!(send_request(&mut tls, "GET", "/v1/b", "look.test:9443").status, 200);
    assert_eq!(upstream.received().len(), 2);
}

/// Edits the bundle so that one rule for a host intercepts while another disables TLS. Older compilers produced such
/// bundles.
fn disable_tls_in_one_rule(data: &mut NodeData) {
    let rules = data.targets.get_mut("t/x").unwrap();
    for target in rules.get_mut("one").unwrap() {
        let EgressTarget::External { tls, intercept, ca, .. } = target else { continue };
        *tls = UpstreamTls::None;
        *intercept = false;
        *ca = None;
    }
}

#[test]
fn denies_tls_downgrade() {
    let rule = |id: &str, host: &str, paths: &str| {
        format!(
            "  - {{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: {host}, port: {PORT}, ca: web-ca, addresses: [NET.80/32]}}, http: {{methods: [GET, POST], paths: ['{paths}']}}, tls: intercept}}\n"
        )
    };
    let rules = format!("{RULES}{}{}", rule("wide", "'*.ex.test'", "/v1/**"), rule("one", API_HOST, "/v2/**"));
    let hosts = vec![(API_HOST.to_owned(), "NET.80".to_owned())];
    let node = Node::start_with(NodeOptions { rules: rules.clone(), hosts, ..options() });
    node.publish_modified(&rules, disable_tls_in_one_rule);
    let (upstream, captured) = eavesdropper(&node);

    let mut tls = connect_intercepted(&node, API_HOST, "http/1.1");
    for method in ["GET", "POST"] {
        write!(tls, "{method} /v2/a HTTP/1.1\r\nHost: {API_HOST}:{PORT}\r\n{SECRET}\r\n\r\n").unwrap();
        assert_eq!(read_response(&mut tls).unwrap().status, 403, "{method}");
    }
    let mut h2 = H2Conn::client(connect_intercepted(&node, API_HOST, "h2"));
    let authority = format!("{API_HOST}:{PORT}");
    let fields = [(":method", "GET"), (":scheme", "https"), (":authority", authority.as_str()), (":path", "/v2/b")];
    h2.headers(1, &fields, true);
    assert_eq!(h2.read_response(1).status(), 403);
    node.expect_records(3, &[("verdict", "deny"), ("reason", "tls_downgrade"), ("rule", "one")]);
    assert_eq!(upstream.accepted(), 0, "{:?}", captured.lock().unwrap());

    // A plaintext request is forwarded as its rule specifies.
    let mut plain = open_tunnel(&node, API_HOST, PORT);
    plain.send(format!("GET /v2/c HTTP/1.1\r\nHost: {API_HOST}:{PORT}\r\n\r\n"));
    assert_eq!(read_response(&mut plain).unwrap().status, 200);
}
