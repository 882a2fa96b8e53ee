//! A rule with a credential beside `external: "*"`.

use std::io::Read;

use nova_testkit::{Node, NodeOptions, POD_X, Upstream, client_hello, issue_cert};
use serde_json::{Value, json};

use super::support::{BEARER, address, plan, rules, upstream};
use crate::egress::paths::socks_connect;
use crate::intercept::support::{client_config, connect_tls, fetch_trust_bundle, send_request};
use crate::names::support::start_echo;

const HOST: &str = "bearer.test";

/// Returns options with `"*"` on `port`, and `patch` applied to the rule for [`HOST`].
fn options(port: u16, patch: Value) -> NodeOptions {
    let any_host = format!("- {{id: any, tenant: t, from: {{workload: x}}, to: {{external: '*', port: {port}}}}}\n");
    NodeOptions { rules: rules(&any_host), ..plan() }.edit_rule("to-bearer", patch)
}

/// Starts a node whose system roots hold its own CA.
fn start_with_roots(options: NodeOptions) -> Node {
    Node::start_with(NodeOptions {
        prepare: |dir, ca| {
            (plan().prepare)(dir, ca);
            std::fs::write(dir.join("roots.pem"), ca.certificate_pem()).unwrap();
        },
        env: vec![("SSL_CERT_FILE", "DIR/roots.pem")],
        ..options.edit_rule("to-bearer", json!({"to": {"ca": null}}))
    })
}

/// Calls `http://HOST` for a path with the credential and one without, both captured and through the proxy.
fn call_without_port(node: &Node) -> Vec<u16> {
    let mut captured = node.connect_proxy(POD_X);
    assert_eq!(socks_connect(&mut captured, &[0], HOST, 80).unwrap(), 0);

    let mut statuses = Vec::new();
    for (mut link, origin) in [(captured, ""), (node.connect_proxy(POD_X), "http://bearer.test")] {
        for path in ["/v1/x", "/other"] {
            statuses.push(link.round_trip(format!("GET {origin}{path} HTTP/1.1\r\nHost: {HOST}\r\n\r\n")).status);
        }
    }
    statuses
}

#[test]
fn intercepts_only_to_inject() {
    let node = start_with_roots(options(9443, json!({"tls": "intercept"})));
    let server = Upstream::https(&address(&node, "bearer"), &issue_cert(&node.ca, "spiffe://web/api", HOST));
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    let mut tls = connect_tls(&node, &config, HOST).unwrap();

    for (method, has_credential) in [("GET", true), ("DELETE", false), ("GET", true)] {
        assert_eq!(send_request(&mut tls, method, "/v1/x", HOST).status, 200, "{method}");
        assert_eq!(server.received().pop().unwrap().contains(BEARER), has_credential, "{method}");
    }
    node.expect_record(&[("method", "DELETE"), ("rule", "any")]);
}

#[test]
fn wider_rule_borrows_no_ca() {
    let node = Node::start_with(options(9443, json!({"tls": "intercept"})));
    let server = upstream(&node, "bearer");
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    let mut tls = connect_tls(&node, &config, HOST).unwrap();

    // The first request leaves a connection in the pool.
    assert_eq!(send_request(&mut tls, "GET", "/v1/x", HOST).status, 200);
    assert_eq!(send_request(&mut tls, "DELETE", "/v1/x", HOST).status, 502);
    assert_eq!(server.received().len(), 1);
}

#[test]
fn injects_into_plain_tunnel() {
    let node = Node::start_with(options(9443, json!({})));
    let server = upstream(&node, "bearer");

    let mut tunnel = node.open_tunnel(POD_X, "bearer.test:9443");
    assert_eq!(tunnel.round_trip("GET /v1/x HTTP/1.1\r\nHost: bearer.test\r\n\r\n").status, 200);
    assert!(server.received()[0].contains(BEARER));
}

#[test]
fn passes_other_protocols() {
    let node = Node::start_with(options(9443, json!({})).edit_rule("any", json!({"tls": "none"})));
    let _server = start_echo(&address(&node, "bearer"));

    for opening in [client_hello(HOST), b"SSH-2.0-OpenSSH_9.2\r\n".to_vec()] {
        let mut tunnel = node.open_tunnel(POD_X, "bearer.test:9443");
        tunnel.send(&opening);

        let mut echoed = vec![0; opening.len()];
        tunnel.read_exact(&mut echoed).unwrap();
        assert_eq!(echoed, opening);
    }
}

#[test]
#[ignore = "needs root (ports 80 and 443)"]
fn unmatched_request_avoids_port_80() {
    let node = Node::start_with(options(80, json!({"to": {"port": 443}})));
    let plain = Upstream::http(&node.addr(81, 80));
    let secure = Upstream::https(&node.addr(81, 443), &node.web_cert(HOST));

    assert_eq!(call_without_port(&node), [200, 403, 200, 403]);
    assert_eq!(secure.received().concat().matches(BEARER).count(), 2);
    assert_eq!(plain.accepted(), 0);
}

#[test]
#[ignore = "needs root (ports 80 and 443)"]
fn ambiguous_request_keeps_tls() {
    // These rules accept what is ambiguous about the requests, but do not allow them.
    let others = ["{methods: [PATCH]}", "{paths: [/public]}"].map(|http| {
        let to = format!("{{external: {HOST}, port: 443, ca: web-ca, addresses: [NET.81/32]}}");
        format!("- {{id: other, tenant: t, from: {{workload: x}}, to: {to}, http: {http}}}\n")
    });

    for other in ["", &others[0], &others[1]] {
        let rules = rules(&format!(
            "{other}- {{id: any, tenant: t, from: {{workload: x}}, to: {{external: '*', port: 80}}}}\n"
        ));
        let node =
            Node::start_with(NodeOptions { rules, ..plan() }.edit_rule("to-bearer", json!({"to": {"port": 443}})));
        let plain = Upstream::http(&node.addr(81, 80));

        for target in ["/v1/a%2Fb", "/v1/a%5Cb", "/v1/a?q=é", "/v1/a?_method=PURGE"] {
            let response = node.send_egress(format!("GET http://{HOST}{target} HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
            assert!([400, 403].contains(&response.status), "{other}{target}: {response:?}");
        }
        assert_eq!(plain.accepted(), 0);
    }
}

#[test]
#[ignore = "needs root (ports 80 and 443)"]
fn ambiguous_request_keeps_tls_under_wildcard() {
    let rules = rules(
        "- {id: any-plain, tenant: t, from: {workload: x}, to: {external: '*', port: 80}}\n\
         - {id: any-secure, tenant: t, from: {workload: x}, to: {external: '*', port: 443}}\n",
    );
    let node = start_with_roots(NodeOptions { rules, ..plan() }.edit_rule("to-bearer", json!({"to": {"port": 443}})));
    let plain = Upstream::http(&node.addr(81, 80));
    let secure = Upstream::https(&node.addr(81, 443), &issue_cert(&node.ca, "spiffe://web/api", HOST));

    for target in ["/v1/a%2Fb", "/v1/50%", "/v1/a?q=é", "/v1/a?_method=PURGE"] {
        let response = node.send_egress(format!("GET http://{HOST}{target} HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
        assert_eq!((response.status, plain.accepted()), (200, 0), "{target}");
    }
    assert!(!secure.received().concat().contains(BEARER));
}

#[test]
#[ignore = "needs root (port 443)"]
fn upgrade_survives_passthrough_rule() {
    // In the second case, the passthrough rule is the preferred one.
    let plain = json!({"credential": null, "to": {"port": 443, "addresses": null}});
    let exact = json!({"to": {"external": HOST, "addresses": ["NET.0/24"]}});

    for options in [options(443, json!({"to": {"port": 443}})), options(443, plain).edit_rule("any", exact)] {
        let node = start_with_roots(options);
        let server = Upstream::https(&node.addr(81, 443), &issue_cert(&node.ca, "spiffe://web/api", HOST));

        assert_eq!(call_without_port(&node), [200; 4]);
        assert_eq!(server.received().len(), 4);
    }
}

#[test]
#[ignore = "needs root (ports 80 and 443)"]
fn upgrade_stays_within_ceiling() {
    let options = options(80, json!({"to": {"port": 443}}));
    let rules = options.rules.clone();
    let node = Node::start_with(options);
    let plain = Upstream::http(&node.addr(81, 80));
    let secure = Upstream::https(&node.addr(81, 443), &node.web_cert(HOST));

    let settings = json!({"t": {"ceilings": [{"name": "c", "deny": [{"to": {"external": HOST}, "ports": [443]}]}]}});
    node.publish_modified(&rules, |data| data.tenants = serde_json::from_value(settings.clone()).unwrap());

    let denied = node.send_egress(format!("GET http://{HOST}/v1/x HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
    assert_eq!(node.egress_record(&denied)["reason"], "ceiling");
    assert_ne!(socks_connect(&mut node.connect_proxy(POD_X), &[0], HOST, 80).unwrap(), 0);
    assert_eq!((secure.accepted(), plain.accepted()), (0, 0));
}

#[test]
fn later_passthrough_keeps_interception() {
    let intercept = json!({"tls": "intercept", "credential": null});
    let exact = json!({"to": {"external": HOST, "addresses": ["NET.0/24"]}});
    let node = Node::start_with(options(9443, intercept).edit_rule("any", exact));
    let _server = upstream(&node, "bearer");
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());

    let mut tls = connect_tls(&node, &config, HOST).unwrap();
    assert_eq!(send_request(&mut tls, "GET", "/v1/x", HOST).status, 200);
}
