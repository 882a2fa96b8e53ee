//! Policy updates: a new bundle applies to open connections, and an invalid bundle is ignored.

use std::io::{Read, Write};
use std::time::Duration;

use nova_engine::data::{EgressTarget, UpstreamTls};
use nova_model::Protocol;
use nova_proto::ids::SpiffeId;
use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, POD_A, POD_X, RAW_PORT, RULES, Upstream, has_fields, read_head, read_request,
    read_response, wait_until, yaml_patch,
};
use serde_json::json;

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
    let _plain = start_endless_upstream(&format!("{}:8080", node.ip(80)));
    let _tcp = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream| drop(stream.read(&mut [0; 16])));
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
    let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).unwrap();
    raw.write_all(b"x").unwrap();
    let mut tunnel = node.connect_proxy(POD_X);
    tunnel.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(read_head(&mut tunnel).unwrap().starts_with("HTTP/1.1 200"));
    let mut download = node.connect_proxy(POD_X);
    download.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(read_head(&mut download).unwrap().starts_with("HTTP/1.1 200"));
    node.wait_for_records(2, |record| has_fields(record, &[("kind", "open")]));

    // Republishing the same grants closes nothing.
    node.publish(RULES);
    assert_eq!(idle.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
    assert_eq!(node.connections().len(), 5, "{:#?}", node.connections());

    let unrelated_rules =
        "rules:\n  - {id: b-to-a, tenant: t, from: {workload: b}, to: {workload: service-a, port: https}}\n";
    node.publish(unrelated_rules);
    tunnel.wait_closed();
    download.wait_closed();
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    let result = streaming.read_to_end(&mut Vec::new());
    assert!(result.is_err(), "an aborted response must not look complete: {result:?}");
    assert!(!matches!(idle.read(&mut [0; 8]), Ok(1..)));
    wait_until("all connections are closed", || node.connections().is_empty());
    let revoked = node.wait_for_records(8, |record| has_fields(record, &[("close", "policy_revoked")]));
    let kinds: Vec<_> = revoked.iter().map(|record| (&record["direction"], &record["kind"])).collect();
    for expected in [
        ("egress", "close"),
        ("egress", "request"),
        ("egress", "connection"),
        ("ingress", "request"),
        ("ingress", "close"),
        ("ingress", "connection"),
    ] {
        assert!(
            kinds.iter().any(|(direction, kind)| **direction == *expected.0 && **kind == *expected.1),
            "{expected:?}: {kinds:?}"
        );
    }
}

#[test]
fn keeps_policy_on_invalid_bundle() {
    let node = Node::start();
    let _plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let mut link = node.connect_proxy(POD_X);
    let request = "GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n";
    link.send(request);
    assert_eq!(read_response(&mut link).unwrap().status, 200);
    let unrelated_rules =
        "rules:\n  - {id: b-to-a, tenant: t, from: {workload: b}, to: {workload: service-a, port: https}}\n";
    let good = node.bundle(50, unrelated_rules);
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    let broken = [good[..good.len() * 6 / 10].to_vec(), Vec::new(), b"not a bundle".to_vec(), flipped];
    for bytes in &broken {
        let failures = |response: serde_json::Value| {
            response["failures"]
                .as_object()
                .map_or(0, |counts| counts.values().filter_map(serde_json::Value::as_u64).sum::<u64>())
        };
        let status = || node.admin(&json!({"op": "policy"})).unwrap();
        let before = failures(status());
        node.write_bundle(bytes);
        wait_until("the bundle is rejected", || failures(status()) > before);
        link.send(request);
        assert_eq!(read_response(&mut link).unwrap().status, 200);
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
    let hanging = std::net::TcpListener::bind(format!("{}:9443", node.ip(80))).unwrap();
    let rules = yaml_patch::edit_rule(RULES, "x-to-api", json!({"http": null, "tls": "originate"}));
    node.publish(&rules);
    let mut link = node.connect_proxy(POD_X);
    link.send("CONNECT api.test:9443 HTTP/1.1\r\nHost: x\r\n\r\n");
    let (stream, _) = hanging.accept().unwrap();
    node.publish(&yaml_patch::edit_rule(&rules, "x-to-api", json!({"from": {"workload": "b"}})));
    // The handshake succeeds only after the grant is revoked.
    let config = nova_testkit::server_config(&nova_testkit::issue_cert(&node.web_ca, "spiffe://web/api", "api.test"));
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
    node.wait_for_record(|record| {
        has_fields(record, &[("kind", "close"), ("direction", "egress"), ("close", "policy_revoked")])
    });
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
    let _plain = start_endless_upstream(&format!("{}:8080", node.ip(80)));
    let _tcp = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream| drop(stream.read(&mut [0; 16])));
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    for (field, change) in TARGET_EDITS {
        node.publish(RULES);
        let [external, internal, download] = open_all(&node);
        node.publish_modified(RULES, |data| {
            data.targets.get_mut("x").unwrap().values_mut().flatten().for_each(change);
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
    let _plain = start_endless_upstream(&format!("{}:8080", node.ip(80)));
    let _tcp = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream| drop(stream.read(&mut [0; 16])));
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
        for target in data.targets.get_mut("x").unwrap().values_mut().flatten() {
            if let EgressTarget::Workload { aliases, .. } = target {
                aliases.push("another-name".to_owned());
            }
        }
    });
    let mut new_link = node.connect_proxy(POD_X);
    new_link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(read_head(&mut new_link).unwrap().starts_with("HTTP/1.1 200"));
    assert!(
        node.audit_records().iter().all(|record| record["close"] != "policy_revoked"),
        "{:#?}",
        node.audit_records()
    );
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
  - id: half-audited
    tenant: t
    audit: true
    from: {workload: x}
    to: {external: plain.test, port: 8081, addresses: [NET.80/32]}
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
fn audit_mode_requires_all_rules_to_audit() {
    let node = Node::start_with(nova_testkit::NodeOptions {
        rules: AUDITED.to_owned(),
        ..nova_testkit::NodeOptions::default()
    });
    let audited = Upstream::http(&format!("{}:8080", node.ip(80)));
    let strict = Upstream::http(&format!("{}:8081", node.ip(80)));
    let mut link = node.connect_proxy(POD_X);
    let mut send_request = |method: &str, target: &str| {
        link.send(format!("{method} http://{target} HTTP/1.1\r\nHost: x\r\n\r\n"));
        read_response(&mut link).unwrap().status
    };
    assert_eq!(send_request("DELETE", "plain.test:8081/v1/a"), 403, "one rule for this destination is enforcing");
    assert_eq!(send_request("DELETE", "plain.test:8082/v1/a"), 403, "no rule matches this destination");
    assert_eq!(send_request("GET", "plain.test:8080/v1/a"), 200);
    assert_eq!(send_request("DELETE", "plain.test:8080/v9/b"), 200, "an audit-mode mismatch is only logged");
    // Audit mode on an HTTP rule does not let opaque traffic through.
    let mut tunnel = node.connect_proxy(POD_X);
    tunnel.send("CONNECT plain.test:8080 HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(read_head(&mut tunnel).unwrap().starts_with("HTTP/1.1 200"));
    tunnel.send([0x16, 3, 1, 0, 0]);
    tunnel.wait_closed();
    node.wait_for_record(|record| has_fields(record, &[("verdict", "deny"), ("reason", "needs_opaque_grant")]));
    let record = node.wait_for_record(|record| has_fields(record, &[("verdict", "would_deny")]));
    assert!(has_fields(&record, &[("reason", "would_deny"), ("method", "DELETE"), ("path", "/v9/b")]), "{record}");
    assert!(record["credential"].is_null() && record["revision"] == "node-1@1", "{record}");
    node.wait_for_record(|record| {
        has_fields(record, &[("verdict", "deny"), ("reason", "l7_mismatch"), ("path", "/v1/a")])
    });
    node.wait_for_record(|record| has_fields(record, &[("verdict", "deny"), ("reason", "no_grant")]));
    assert_eq!(audited.received().len(), 2, "{:?}", audited.received());
    assert!(strict.received().is_empty());
}
