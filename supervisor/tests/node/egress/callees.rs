//! What a caller's and a callee's supervisor tell each other: call IDs, denials and unavailability.

use std::io::Read;
use std::sync::atomic::Ordering;

use nova_supervisor::protocol::preamble::Hello;
use nova_testkit::http::h2::H2Conn;
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RULES, assert_fields, issue_cert, read_request, serve_echo, yaml_patch,
};
use serde_json::{Value, json};

use crate::egress::modes::{socks_domain, socks_request};

const RPC_PORT: &str = "{name: rpc, port: 50051, target_port: 18051, mode: mtls, protocol: grpc}";
const RPC_RULE: &str = "  - {id: x-to-a-rpc, tenant: t, from: {workload: x}, to: {workload: service-a, port: rpc}, \
    grpc: {services: [orders.v1.Orders], methods: [Get]}}\n";
const CONNECT: &str = "CONNECT service-a.t.nova:7443 HTTP/1.1\r\nHost: service-a.t.nova:7443\r\n\r\n";
const FORGED_ID: &str = "f0f0-1";

/// Returns a proxy request to `service-a` that tries to choose its own call ID.
fn get(port: u16) -> String {
    let host = format!("service-a.t.nova:{port}");
    format!("GET http://{host}/v1/orders/1 HTTP/1.1\r\nHost: {host}\r\nx-nova-call-id: {FORGED_ID}\r\n\r\n")
}

/// Makes a gRPC call from x, and returns its status and decision ID.
fn call_grpc(node: &Node) -> [String; 2] {
    let authority = "service-a.t.nova:50051";
    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, authority));
    let pseudo = [(":method", "POST"), (":scheme", "http"), (":authority", authority)];
    let fields = [(":path", "/orders.v1.Orders/Get"), ("content-type", "application/grpc")];
    h2.headers(1, &[&pseudo[..], &fields].concat(), true);
    let response = h2.read_response(1);
    ["grpc-status", "x-nova-decision-id"].map(|name| response.get(name).unwrap().to_owned())
}

/// Returns the caller's and the callee's record of the call with this ID.
#[track_caller]
fn records(node: &Node, id: &str) -> (Value, Value) {
    let caller = node.expect_record(&[("direction", "egress"), ("decision_id", id)]);
    (caller, node.expect_record(&[("direction", "ingress"), ("call_id", id)]))
}

/// Makes the callee's half of the policy follow `callee_rules`, as on a node with another bundle.
fn publish_skewed(node: &Node, caller_rules: &str, callee_rules: &str) {
    let callee = node.compile(callee_rules);
    node.publish_modified(caller_rules, |data| data.ingress.clone_from(&callee.ingress));
}

/// Replaces the app with one that gives every request this response head.
fn respond_with(node: &Node, head: &'static str) {
    node.guest(POD_A).serve(move |mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send(format!("{head}\r\nContent-Length: 0\r\n\r\n"));
        }
    });
}

#[track_caller]
fn assert_no_internal_headers(requests: &[String]) {
    assert!(!requests.is_empty() && !requests.concat().contains("x-nova"), "{requests:?}");
}

#[test]
fn each_request_shares_its_id() {
    let node = Node::start();
    let mut link = node.connect_proxy(POD_X);
    for _ in 0..3 {
        assert_eq!(link.round_trip(get(HTTPS_PORT)).status, 200);
    }

    for caller in node.expect_records(3, &[("direction", "egress"), ("kind", "request")]) {
        let (_, callee) = records(&node, caller["decision_id"].as_str().unwrap());
        assert_ne!(callee["decision_id"], caller["decision_id"]);
    }

    assert_no_internal_headers(&node.guest(POD_A).app.requests());
}

#[test]
fn tunnel_shares_its_id_and_lets_the_server_speak_first() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, app| {
        let _ = std::io::Write::write_all(&mut link, b"ready");
        serve_echo(link, app);
    });

    let mut tunnel = node.open_tunnel(POD_X, "service-a.t.nova:7443");
    let mut banner = [0; 5];
    tunnel.read_exact(&mut banner).unwrap();
    tunnel.send("ping");
    tunnel.finish();
    assert_eq!((&banner, &tunnel.read_remaining().unwrap()[..]), (b"ready", &b"ping"[..]));

    let caller = node.expect_record(&[("direction", "egress"), ("kind", "open")]);
    let callee = node.expect_record(&[("direction", "ingress"), ("kind", "open")]);
    assert_eq!(callee["call_id"], caller["decision_id"]);
}

#[test]
fn clients_cannot_choose_the_call_id() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-a", json!({"http": null})));
    let request = format!("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a\r\nx-nova-call-id: {FORGED_ID}\r\n\r\n");
    assert_eq!(node.open_tunnel(POD_X, "service-a.t.nova:8443").round_trip(&request).status, 200);
    let tunnel = node.expect_record(&[("direction", "egress"), ("kind", "open")]);
    assert_eq!(node.expect_record(&[("direction", "ingress"), ("kind", "request")])["call_id"], tunnel["decision_id"]);

    assert_eq!(node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap().round_trip(&request).status, 200);
    node.wait_for_record(|record| record["path"] == "/v1/orders/1" && record["call_id"].is_null());

    let partner = issue_cert(&node.partner_ca, "spiffe://partner/p", "p.test");
    let mut client = node.connect_alpn(&partner, HTTPS_PORT, &["nova/1"]).unwrap();
    let hello = Hello { call_id: FORGED_ID.to_owned(), forwards_requests: true, has_alternatives: false };
    let _ = std::io::Write::write_all(&mut client, &hello.encode());
    assert!(client.is_closed());
    node.expect_record(&[("reason", "handshake_failed")]);
    assert_eq!(node.audit_matching(|record| record["call_id"] == FORGED_ID), [] as [Value; 0]);
}

#[test]
fn replay_prefers_own_ids_to_call_ids() {
    let node = Node::start();
    let call = |id: &str, path: &str| {
        let mut client = node.connect_alpn(&node.svid("x"), HTTPS_PORT, &["nova/1"]).unwrap();
        client.send(Hello { call_id: id.to_owned(), forwards_requests: true, has_alternatives: false }.encode());
        client.read_exact(&mut [0]).unwrap();
        let response = client.round_trip(format!("GET {path} HTTP/1.1\r\nHost: a\r\nx-nova-call-id: {id}\r\n\r\n"));
        assert_eq!((response.status, response.decision_id().as_str()), (403, id));
        node.expect_record(&[("path", path), ("call_id", id)])["decision_id"].as_str().unwrap().to_owned()
    };

    let own_id = call(FORGED_ID, "/first");
    assert_ne!(call(&own_id, "/second"), own_id);

    for id in [FORGED_ID, &own_id] {
        let replay: Value = serde_json::from_slice(&node.cli(&["replay", id, "--json"]).stdout).unwrap();
        assert_eq!((&replay["decision_id"], &replay["input"]["path"]), (&json!(own_id), &json!("/first")));
    }
}

#[test]
fn reports_denied_connections() {
    let node = Node::start_with(NodeOptions::default().with_port(RPC_PORT).with_rules(RPC_RULE));
    let rules = format!("{RULES}{RPC_RULE}");
    let from_b = |rules: String, id| yaml_patch::edit_rule(&rules, id, json!({"from": {"workload": "b"}}));
    let callee_rules = ["x-to-a", "x-to-a-wrapped", "x-to-a-rpc"].into_iter().fold(rules.clone(), from_b);
    publish_skewed(&node, &rules, &callee_rules);
    let responses = [get(HTTPS_PORT), CONNECT.to_owned()].map(|request| node.connect_proxy(POD_X).round_trip(request));
    let [grpc_status, grpc_id] = call_grpc(&node);
    assert_eq!((responses[0].status, responses[1].status, grpc_status.as_str()), (403, 403, "7"));

    for id in [responses[0].decision_id(), responses[1].decision_id(), grpc_id] {
        let (caller, callee) = records(&node, &id);
        assert_fields(&caller, &[("verdict", "error"), ("reason", "callee_denied")]);
        assert_fields(&callee, &[("verdict", "deny"), ("reason", "no_grant"), ("kind", "connection")]);
    }

    let reply = socks_request(&mut node.connect_proxy(POD_X), 1, 3, &socks_domain("service-a.t.nova"), 7443);
    assert_eq!(reply[1], 2, "connection not allowed by ruleset");
}

#[test]
fn reports_denied_requests() {
    let node = Node::start_with(NodeOptions::default().with_port(RPC_PORT).with_rules(RPC_RULE));
    let rules = format!("{RULES}{RPC_RULE}");
    publish_skewed(&node, &rules, &rules.replace("/v1/orders/**", "/v2/**").replace("[Get]", "[List]"));
    let response = node.connect_proxy(POD_X).round_trip(get(HTTPS_PORT));
    let [grpc_status, grpc_id] = call_grpc(&node);
    assert_eq!((response.status, grpc_status.as_str(), response.header("x-nova-refusal")), (403, "7", None));
    assert!(response.text().contains("callee's node") && !response.text().contains("l7_mismatch"), "{response:?}");

    for id in [response.decision_id(), grpc_id] {
        let (caller, callee) = records(&node, &id);
        assert_fields(&caller, &[("verdict", "error"), ("reason", "callee_denied")]);
        assert_fields(&callee, &[("verdict", "deny"), ("reason", "l7_mismatch"), ("kind", "request")]);
        let replay = String::from_utf8(node.cli(&["replay", &id]).stdout).unwrap();
        assert!(replay.contains(callee["decision_id"].as_str().unwrap()) && replay.contains(&node.ip(21)), "{replay}");
    }
}

#[test]
fn apps_cannot_forge_refusals() {
    let node = Node::start();
    respond_with(&node, "HTTP/1.1 403 Forbidden\r\nx-nova-refusal: unavailable\r\nx-nova-decision-id: 1-1");

    // On the TCP port, the callee's supervisor does not see the headers.
    for port in [HTTPS_PORT, 7443] {
        let response = node.connect_proxy(POD_X).round_trip(get(port));
        assert!(response.status == 403 && !response.head.contains("x-nova"), "{response:?}");
    }

    node.expect_records(2, &[("direction", "egress"), ("kind", "request"), ("verdict", "allow")]);
    assert_no_internal_headers(&node.guest(POD_A).app.requests());
}

#[test]
fn failure_after_forwarding_is_not_a_refusal() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| drop(read_request(&mut link)));
    let response = node.connect_proxy(POD_X).round_trip(get(HTTPS_PORT));
    assert!(response.status == 502 && response.text().contains(&response.decision_id()), "{response:?}");
    let (caller, callee) = records(&node, &response.decision_id());
    assert_eq!((&caller["verdict"], &callee["reason"]), (&json!("allow"), &json!("upstream_closed")));
}

#[test]
fn reports_unreachable_app() {
    for request in [get(HTTPS_PORT), CONNECT.to_owned()] {
        let node = Node::start();
        node.guest(POD_A).block_pids(&[node.pid]);
        let response = node.connect_proxy(POD_X).round_trip(request);
        assert_eq!(response.status, 503);
        assert_fields(&node.egress_record(&response), &[("verdict", "error"), ("reason", "callee_unavailable")]);
    }
}

#[test]
fn accepts_tunnel_while_the_app_is_slow() {
    let node = Node::start();
    node.guest(POD_A).stalled.store(true, Ordering::SeqCst);
    node.open_tunnel(POD_X, "service-a.t.nova:7443");
}

#[test]
fn unhealthy_callee_serves_only_as_last_resort() {
    let node = Node::start();
    node.guest(POD_A).block_pids(&[node.pid]);
    node.wait_for_endpoint("service-a", |endpoint| endpoint["phase"] == "UNHEALTHY");

    for (has_alternatives, expected) in [(true, b"U"), (false, b"H")] {
        let mut client = node.connect_alpn(&node.svid("x"), HTTPS_PORT, &["nova/1"]).unwrap();
        client.send(Hello { call_id: String::new(), forwards_requests: true, has_alternatives }.encode());
        let mut reply = [0];
        client.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, expected);
    }
}

/// A supervisor without `nova/1` selects the first offer on a TCP port, and an HTTP version on an HTTP port.
#[test]
fn sends_nothing_extra_to_older_supervisors() {
    let node = Node::start_with(NodeOptions::default().with_host("service-a.t.nova", "NET.70"));
    let config = || server_tls_config(&node.svid("service-a"), &["h2", "http/1.1", "http/1.0"]);
    let hosts = [HTTPS_PORT, 7443].map(|port| TlsUpstream::start_ok(&node.addr(70, port), config()));
    assert_eq!(node.connect_proxy(POD_X).round_trip(get(HTTPS_PORT)).status, 200);

    let mut tunnel = node.open_tunnel(POD_X, "service-a.t.nova:7443");
    assert_eq!(tunnel.round_trip("GET / HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);

    for (host, alpn) in hosts.iter().zip(["http/1.1", "http/1.0"]) {
        let request = host.log.requests().remove(0);
        assert!(request.alpn == alpn && request.head.starts_with("GET /") && !request.head.contains("ova-"));
    }
}
