//! Policy updates: a new bundle applies to open connections, and an invalid bundle is ignored.

mod bundle_token;
mod decision_cache;
mod mcp;
mod no_policy;
mod revisions;
mod site;
mod tenants;
mod verbatim;
mod wasm;

use std::io::{Read, Write};
use std::time::Duration;

use nova_engine::data::{EgressTarget, UpstreamTls};
use nova_model::Protocol;
use nova_proto::ids::SpiffeId;
use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RULES, Upstream, assert_fields, has_fields, read_head,
    read_request, read_response, wait_until, yaml_patch,
};
use serde_json::{Value, json};

const UNRELATED_RULES: &str =
    "rules:\n  - {id: b-to-a, tenant: t, from: {workload: b}, to: {workload: service-a, port: https}}\n";

/// Starts an upstream that sends a response head and one chunk, then waits for the client to disconnect.
fn start_endless_upstream(address: &str) -> Upstream {
    Upstream::start(address, |mut stream| {
        if read_request(&mut stream).is_ok() {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\npiece\r\n");
            let _ = stream.read(&mut [0; 16]);
        }
    })
}

#[test]
fn revocation_closes_affected_connections() {
    let node = Node::start();
    let _plain = start_endless_upstream(&node.addr(80, 8080));
    let _tcp = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.read(&mut [0; 16])));
    // Open three ingress connections: one with an endless response, one idle and one raw TCP.
    node.guest(POD_A).serve(|mut link, app| {
        if link.target == "15432" {
            return drop(link.read_remaining());
        }
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            if request.contains("/endless") {
                link.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\npiece\r\n");
            } else {
                link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        }
    });
    let svid = node.svid("x");
    let mut streaming = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    streaming.send("GET /v1/orders/endless HTTP/1.1\r\nHost: a\r\n\r\n");
    assert!(read_head(&mut streaming).unwrap().starts_with("HTTP/1.1 200"));
    let mut idle = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    assert_eq!(idle.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
    let mut raw = node.connect_raw();
    raw.write_all(b"x").unwrap();
    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    let mut download = node.connect_proxy(POD_X);
    download.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(read_head(&mut download).unwrap().starts_with("HTTP/1.1 200"));
    node.expect_records(2, &[("kind", "open")]);

    // Republishing the same grants closes nothing.
    node.publish(RULES);
    assert_eq!(idle.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
    assert_eq!(node.connections().len(), 5, "{:#?}", node.connections());

    node.publish(UNRELATED_RULES);
    tunnel.wait_closed();
    download.wait_closed();
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    let result = streaming.read_to_end(&mut Vec::new());
    assert!(result.is_err(), "an aborted response must not look complete: {result:?}");
    assert!(!matches!(idle.read(&mut [0; 8]), Ok(1..)));
    wait_until("all connections are closed", || node.connections().is_empty());
    let revoked = node.expect_records(8, &[("close", "policy_revoked")]);
    for direction in ["egress", "ingress"] {
        for kind in ["close", "request", "connection"] {
            let fields = [("direction", direction), ("kind", kind)];
            assert!(revoked.iter().any(|record| has_fields(record, &fields)), "{fields:?}: {revoked:#?}");
        }
    }
}

#[test]
fn keeps_policy_on_invalid_bundle() {
    let node = Node::start();
    let _plain = node.plain_upstream();
    let mut link = node.connect_proxy(POD_X);
    let request = "GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n";
    assert_eq!(link.round_trip(request).status, 200);

    let good = node.bundle(50, UNRELATED_RULES);
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    let broken = [good[..good.len() * 6 / 10].to_vec(), Vec::new(), b"not a bundle".to_vec(), flipped];

    let failures = || {
        let status = node.admin(&json!({"op": "policy"})).unwrap();
        status["failures"].as_object().map_or(0, |counts| counts.values().filter_map(Value::as_u64).sum::<u64>())
    };

    for bytes in &broken {
        let before = failures();
        node.write_bundle(bytes);
        wait_until("the bundle is rejected", || failures() > before);
        assert_eq!(link.round_trip(request).status, 200);
    }

    node.write_bundle(&good);
    wait_until("the valid bundle is activated", || {
        let mut link = node.connect_proxy(POD_X);
        link.send(request);
        read_response(&mut link).is_ok_and(|response| response.status == 403)
    });
}

#[test]
fn revocation_during_dial_opens_no_tunnel() {
    let node = Node::start();
    // The upstream accepts the connection but stalls the TLS handshake.
    let hanging = std::net::TcpListener::bind(node.addr(80, 9443)).unwrap();
    let rules = yaml_patch::edit_rule(RULES, "x-to-api", json!({"http": null, "tls": "originate"}));
    node.publish(&rules);
    let mut link = node.connect_proxy(POD_X);
    link.send("CONNECT api.test:9443 HTTP/1.1\r\nHost: x\r\n\r\n");
    let (stream, _) = hanging.accept().unwrap();
    node.publish(&yaml_patch::edit_rule(&rules, "x-to-api", json!({"from": {"workload": "b"}})));

    // The handshake succeeds only after the grant is revoked.
    let config = node.web_tls_config("api.test", &[]);
    std::thread::spawn(move || {
        let server = rustls::ServerConnection::new(config).unwrap();
        let mut tls = rustls::StreamOwned::new(server, stream);
        let _ = tls.write_all(b"secret of a destination that x may not reach");
        let _ = tls.read(&mut [0; 16]);
    });

    link.stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let mut received = Vec::new();
    let _ = link.read_to_end(&mut received);
    assert!(!String::from_utf8_lossy(&received).contains("secret"), "{}", String::from_utf8_lossy(&received));
    node.expect_record(&[("kind", "close"), ("direction", "egress"), ("close", "policy_revoked")]);
}

/// An edit to the egress target of a rule.
type TargetEdit = fn(&mut EgressTarget);

/// One edit for each property of an egress target.
const TARGET_EDITS: [(&str, TargetEdit); 9] = [
    ("addresses", |target| {
        if let EgressTarget::External { addresses, .. } = target {
            *addresses = vec!["192.168.0.0/16".parse().unwrap()];
        }
    }),
    ("via", |target| {
        if let EgressTarget::External { via, .. } = target {
            *via = Some("corp".to_owned());
        }
    }),
    ("ca", |target| {
        if let EgressTarget::External { ca, .. } = target {
            *ca = Some("partner-ca".to_owned());
        }
    }),
    ("tls", |target| {
        if let EgressTarget::External { tls, .. } = target {
            *tls = if *tls == UpstreamTls::Originate { UpstreamTls::None } else { UpstreamTls::Originate };
        }
    }),
    ("intercept", |target| {
        if let EgressTarget::External { intercept, .. } | EgressTarget::Workload { intercept, .. } = target {
            *intercept = true;
        }
    }),
    ("grpc", |target| {
        if let EgressTarget::External { grpc, .. } = target {
            *grpc = true;
        }
    }),
    ("identity", |target| {
        if let EgressTarget::Workload { spiffe_id, .. } = target {
            *spiffe_id = SpiffeId::new("spiffe://dev.invalid/t/t/w/b").unwrap();
        }
    }),
    ("name", |target| {
        if let EgressTarget::Workload { host, aliases, .. } = target {
            aliases.push(std::mem::replace(host, "b.t.nova".to_owned()));
        }
    }),
    ("protocol", |target| {
        if let EgressTarget::Workload { protocol, .. } = target {
            *protocol = Protocol::Grpc;
        }
    }),
];

/// Opens a tunnel to an external host, a tunnel to a workload and a download, all from x.
fn open_all(node: &Node) -> [GuestStream; 3] {
    let [mut external, mut internal, mut download] = [(); 3].map(|()| node.connect_proxy(POD_X));
    external.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: x\r\n\r\n");
    internal.send("CONNECT service-a.t.nova:7443 HTTP/1.1\r\nHost: x\r\n\r\n");
    download.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");

    [external, internal, download].map(|mut link| {
        assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 200"));
        link
    })
}

#[test]
fn revokes_connections_when_target_changes() {
    let node = Node::start();
    let _plain = start_endless_upstream(&node.addr(80, 8080));
    let _tcp = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.read(&mut [0; 16])));
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));

    for (field, change) in TARGET_EDITS {
        node.publish(RULES);
        let [external, internal, download] = open_all(&node);
        node.publish_modified(RULES, |data| {
            data.targets.get_mut("t/x").unwrap().values_mut().flatten().for_each(change);
        });

        let (revokes_external, revokes_internal) = match field {
            "intercept" => (true, true),
            "identity" | "name" | "protocol" => (false, true),
            _ => (true, false),
        };

        let all = [(external, revokes_external), (download, revokes_external), (internal, revokes_internal)];
        let (revoked, remaining): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, is_revoked)| *is_revoked);
        for (mut link, _) in revoked {
            link.wait_closed();
        }

        wait_until(field, || {
            node.connections().iter().filter(|row| row["direction"] == "egress").count() == remaining.len()
        });
    }
}

#[test]
fn keeps_connections_when_rule_is_widened() {
    let node = Node::start();
    let _plain = start_endless_upstream(&node.addr(80, 8080));
    let _tcp = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.read(&mut [0; 16])));
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let _open = open_all(&node);

    let widened = yaml_patch::edit(
        &RULES.replace("id: x-to-", "id: now-x-to-"),
        json!({"rules": {
            "now-x-to-tcp": {"to": {"addresses": ["NET.64/26", "NET.1/32"]}},
            "now-x-to-plain": {"http": {"methods": ["GET"], "paths": ["/", "/more/**"]}},
        }}),
    );

    node.publish(&widened);
    node.publish_modified(&widened, |data| {
        for target in data.targets.get_mut("t/x").unwrap().values_mut().flatten() {
            if let EgressTarget::Workload { aliases, .. } = target {
                aliases.push("another-name".to_owned());
            }
        }
    });

    let mut new_link = node.connect_proxy(POD_X);
    new_link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(read_head(&mut new_link).unwrap().starts_with("HTTP/1.1 200"));

    let records = node.audit_records();
    assert!(records.iter().all(|record| record["close"] != "policy_revoked"), "{records:#?}");
    assert_eq!(node.connections().iter().filter(|row| row["direction"] == "egress").count(), 4);
}

/// Rules for two destinations: port 8080 has only audit-mode rules, port 8081 also has an enforcing one.
const AUDITED: &str = "
rules:
  - id: audited
    tenant: t
    audit: true
    from: {workload: x}
    to: {external: plain.test, port: 8080, addresses: [NET.80/32]}
    http: {methods: [GET], paths: ['/v1/**']}
    tls: none
  - id: strict
    tenant: t
    from: {workload: x}
    to: {external: plain.test, port: 8081, addresses: [NET.80/32]}
    http: {methods: [GET], paths: ['/v2/**']}
    tls: none
";

#[test]
fn audit_rule_allows_other_requests() {
    let node = Node::start_with(NodeOptions { rules: AUDITED.to_owned(), ..NodeOptions::default() });
    let audited = node.plain_upstream();
    let strict = Upstream::http(&node.addr(80, 8081));
    let mut link = node.connect_proxy(POD_X);
    let mut send_request = |method: &str, target: &str| {
        link.round_trip(format!("{method} http://{target} HTTP/1.1\r\nHost: x\r\n\r\n")).status
    };
    assert_eq!(send_request("DELETE", "plain.test:8081/v1/a"), 403, "the rule for this destination is enforcing");
    assert_eq!(send_request("DELETE", "plain.test:8082/v1/a"), 403, "no rule matches this destination");
    assert_eq!(send_request("GET", "plain.test:8080/v1/a"), 200);
    assert_eq!(send_request("DELETE", "plain.test:8080/v9/b"), 200, "an audit-mode mismatch is only logged");

    // Audit mode on an HTTP rule does not let opaque traffic through.
    let mut tunnel = node.open_tunnel(POD_X, "plain.test:8080");
    tunnel.send([0x16, 3, 1, 0, 0]);
    tunnel.wait_closed();
    node.expect_record(&[("verdict", "deny"), ("reason", "needs_opaque_grant")]);
    let record = node.expect_record(&[("verdict", "would_deny")]);
    assert_fields(&record, &[("reason", "would_deny"), ("method", "DELETE"), ("path", "/v9/b")]);
    assert!(record["credential"].is_null() && record["revision"] == "node-1@1", "{record}");

    node.expect_record(&[("verdict", "deny"), ("reason", "l7_mismatch"), ("path", "/v1/a")]);
    node.expect_record(&[("verdict", "deny"), ("reason", "no_grant")]);
    assert_eq!(audited.received().len(), 2, "{:?}", audited.received());
    assert!(strict.received().is_empty());
}
