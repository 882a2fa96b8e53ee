//! Verification of upstream certificates, and rejection of malformed HTTP/2 responses.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use nova_proto::ids::SpiffeId;
use nova_supervisor::identity::DevCa;
use nova_testkit::h2::{DATA, Event, H2Conn, HEADERS, encode_frame};
use nova_testkit::pki::Ca;
use nova_testkit::tls_upstream::{
    LeafCert, TlsServer, TlsUpstream, UpstreamConn, dns, server_tls_config, server_tls_config_with_versions, uri,
};
use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, NodeOptions, POD_X, RULES, TIMEOUT, has_fields, issue_cert, read_response,
    wait_until, yaml_patch,
};
use rcgen::ExtendedKeyUsagePurpose::ClientAuth;
use rcgen::{BasicConstraints, IsCa, date_time_ymd};
use rustls::ServerConfig;
use serde_json::{Value, json};

const API_REQUEST: &str = "GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test:9443\r\n\r\n";
const SERVICE_A_REQUEST: &str =
    "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";

fn send_request(link: &mut GuestStream, request: &str) -> nova_testkit::HttpResponse {
    link.send(request);
    read_response(link).unwrap()
}

/// Returns the egress audit record for the decision ID in `response`.
fn egress_record(node: &Node, response: &nova_testkit::HttpResponse) -> Value {
    let id = response.decision_id();
    node.wait_for_record(|record| {
        has_fields(record, &[("direction", "egress"), ("kind", "request"), ("decision_id", &id)])
    })
}

/// Asserts that each server fails verification with its `detail` and receives no payload.
fn assert_all_rejected(node: &Node, address: &str, request: &str, servers: Vec<(&'static str, Arc<ServerConfig>)>) {
    let host = TlsUpstream::start_ok(address, Arc::clone(&servers[0].1));
    for (index, (detail, config)) in servers.into_iter().enumerate() {
        host.set_config(config);
        let response = send_request(&mut node.connect_proxy(POD_X), request);
        assert_eq!(response.status, 502, "{index} {detail}: {response:?}");
        assert!(!response.text().contains(detail), "the response must not reveal the detail: {response:?}");
        let record = egress_record(node, &response);
        assert!(
            has_fields(&record, &[("verdict", "error"), ("reason", "upstream_identity"), ("detail", detail)]),
            "{record}"
        );
        assert_eq!(host.upstream.accepted(), index + 1, "{detail}");
    }
    assert_eq!(
        (host.log.requests().len(), host.payload_bytes.load(Ordering::SeqCst)),
        (0, 0),
        "no request bytes may reach the server"
    );
}

#[test]
fn verifies_host_with_ca_of_active_rule() {
    let node = Node::start();
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    let host =
        TlsUpstream::start_ok(&format!("{}:9443", node.ip(80)), server_tls_config(&certificate, &["h2", "http/1.1"]));
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(send_request(&mut link, API_REQUEST).status, 200);
    for change in [
        json!({"rules": {"x-to-api": {"to": {"ca": "partner-ca"}}}}),
        // A different CA under the same name.
        json!({"external_cas": {"web-ca": {"pem_file": "partner-ca.pem"}}}),
    ] {
        node.publish(&yaml_patch::edit(RULES, change.clone()));
        let response = send_request(&mut link, API_REQUEST);
        assert_eq!(response.status, 502, "{change}");
        let record = egress_record(&node, &response);
        assert!(
            has_fields(&record, &[("reason", "upstream_identity"), ("detail", "unknown_issuer")]),
            "{change}: {record}"
        );
        node.publish(RULES);
        assert_eq!(send_request(&mut link, API_REQUEST).status, 200, "{change}");
    }
    assert_eq!(host.log.requests().len(), 3);
}

#[test]
fn rejects_invalid_host_certificates() {
    let node = Node::start();
    let unknown_ca = DevCa::generate().unwrap();
    let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
    let id = SpiffeId::new("spiffe://web/api").unwrap();
    let expired = node.web_ca.issue_between(&id, "api.test", now - 2 * hour, now - hour).unwrap();
    let future = node.web_ca.issue_between(&id, "api.test", now + hour, now + 2 * hour).unwrap();
    let protocols = &["h2", "http/1.1"];
    let with_dns_names = |names: &'static [&'static str]| {
        LeafCert::issued_by(&node.web_ca, |params| params.subject_alt_names = dns(names)).server_config(protocols)
    };
    let servers = vec![
        ("unknown_issuer", server_tls_config(&issue_cert(&unknown_ca, "spiffe://web/api", "api.test"), protocols)),
        (
            "unknown_issuer",
            LeafCert::self_signed(|params| params.subject_alt_names = dns(&["api.test"])).server_config(protocols),
        ),
        // The local trust domain's CA is trusted only for workloads.
        (
            "unknown_issuer",
            server_tls_config(&issue_cert(&node.ca, "spiffe://dev.invalid/t/t/w/x", "api.test"), protocols),
        ),
        ("wrong_identity", with_dns_names(&["other.test"])),
        ("wrong_identity", with_dns_names(&["api.test.evil.test", "xapi.test", "*.api.test"])),
        ("wrong_identity", with_dns_names(&[])),
        ("peer_expired", server_tls_config(&expired, protocols)),
        ("peer_expired", server_tls_config(&future, protocols)),
        (
            "extended_key_usage",
            LeafCert::issued_by(&node.web_ca, |params| {
                params.subject_alt_names = dns(&["api.test"]);
                params.extended_key_usages = vec![ClientAuth];
            })
            .server_config(protocols),
        ),
    ];
    assert_all_rejected(&node, &format!("{}:9443", node.ip(80)), API_REQUEST, servers);
}

/// Polls `api.test` on one connection, which keeps the pooled upstream connection from idling out, until a request
/// fails.
///
/// Returns that response and the start time of the last successful request.
fn request_until_failure(node: &Node) -> (nova_testkit::HttpResponse, SystemTime) {
    let mut link = node.connect_proxy(POD_X);
    let mut last_success = None;
    let deadline = SystemTime::now() + TIMEOUT;
    loop {
        let now = SystemTime::now();
        let response = send_request(&mut link, API_REQUEST);
        if response.status != 200 {
            return (response, last_success.expect("the first request should succeed"));
        }
        assert!(now < deadline, "requests still succeed at the deadline");
        last_success = Some(now);
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn retires_connection_on_certificate_expiry() {
    for protocols in [&["h2"], &["http/1.1"]] {
        let node = Node::start();
        let id = SpiffeId::new("spiffe://web/api").unwrap();
        let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
        let expiry = now + Duration::from_secs(8);
        let expiring = node.web_ca.issue_between(&id, "api.test", now - hour, expiry).unwrap();
        let host = TlsUpstream::start_ok(&format!("{}:9443", node.ip(80)), server_tls_config(&expiring, protocols));
        let (failure, last_success) = request_until_failure(&node);
        // Certificate validity has a resolution of one second.
        assert!(
            last_success < expiry + Duration::from_secs(1),
            "{protocols:?}: served {:?} after expiry",
            last_success.duration_since(expiry)
        );
        assert_eq!(failure.status, 502, "{protocols:?}: {failure:?}");
        let record = egress_record(&node, &failure);
        assert!(has_fields(&record, &[("reason", "upstream_identity"), ("detail", "peer_expired")]), "{record}");
        assert_eq!(host.upstream.accepted(), 2, "expected one pooled connection and one rejected handshake");
        host.set_config(server_tls_config(&issue_cert(&node.web_ca, "spiffe://web/api", "api.test"), protocols));
        wait_until("the renewed certificate is accepted", || {
            send_request(&mut node.connect_proxy(POD_X), API_REQUEST).status == 200
        });
    }
}

fn ca_expiring_at(expiry: SystemTime) -> DevCa {
    let ca = Ca::with("expiring CA", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.not_after = expiry.into();
    });
    DevCa::from_pem((ca.pem() + &ca.key_pem()).as_bytes()).unwrap()
}

#[test]
fn rejects_valid_leaf_of_expired_ca() {
    let mut node = Node::start();
    // Leaves enough time to activate a bundle with this CA before it expires.
    let expiry = SystemTime::now() + Duration::from_secs(12);
    node.web_ca = ca_expiring_at(expiry);
    node.publish(RULES);
    let leaf = LeafCert::issued_by(&node.web_ca, |params| params.subject_alt_names = dns(&["api.test"]));
    let host = TlsUpstream::start(&format!("{}:9443", node.ip(80)), leaf.server_config(&[]), |_, mut tls| {
        if nova_testkit::read_request(&mut tls).is_ok() {
            let _ = tls.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
    });
    let (failure, last_success) = request_until_failure(&node);
    assert!(
        last_success < expiry + Duration::from_secs(1),
        "served {:?} after expiry",
        last_success.duration_since(expiry)
    );
    assert!(host.upstream.accepted() > 2, "each request should use a new connection");
    let record = egress_record(&node, &failure);
    assert_eq!(failure.status, 502, "{failure:?}");
    assert!(
        has_fields(&record, &[("verdict", "error"), ("reason", "upstream_identity"), ("detail", "ca_expired")]),
        "{record}"
    );
}

#[test]
fn rejects_callee_with_wrong_identity() {
    let hosts = vec![("service-a.t.nova".to_owned(), "NET.70".to_owned())];
    let node = Node::start_with(NodeOptions { hosts, ..NodeOptions::default() });
    let unknown_ca = DevCa::generate().unwrap();
    let callee_id = "spiffe://dev.invalid/t/t/w/service-a";
    let with_uri_sans = |ids: &'static [&'static str]| {
        LeafCert::issued_by(&node.ca, |params| params.subject_alt_names = ids.iter().map(|id| uri(id)).collect())
            .server_config(&[])
    };
    let servers = vec![
        ("wrong_identity", server_tls_config(&node.svid("b"), &[])),
        // The caller's own certificate, reflected back.
        ("wrong_identity", server_tls_config(&node.svid("x"), &[])),
        ("unknown_issuer", server_tls_config(&issue_cert(&unknown_ca, callee_id, "service-a.t.nova"), &[])),
        // An external CA from the rules is never trusted for the local trust domain.
        (
            "own_domain_from_foreign_ca",
            server_tls_config(&issue_cert(&node.partner_ca, callee_id, "service-a.t.nova"), &[]),
        ),
        (
            "wrong_identity",
            server_tls_config(&issue_cert(&node.partner_ca, "spiffe://partner/service-a", "service-a.t.nova"), &[]),
        ),
        // A foreign trust domain, signed by the local CA.
        ("unknown_issuer", with_uri_sans(&["spiffe://other.test/t/t/w/service-a"])),
        ("bad_san", with_uri_sans(&["spiffe://dev.invalid/t/t/w/service-a", "spiffe://dev.invalid/t/t/w/b"])),
        (
            "peer_expired",
            LeafCert::issued_by(&node.ca, |params| {
                params.subject_alt_names = vec![uri("spiffe://dev.invalid/t/t/w/service-a")];
                (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2020, 1, 2));
            })
            .server_config(&[]),
        ),
        (
            "extended_key_usage",
            LeafCert::issued_by(&node.ca, |params| {
                params.subject_alt_names = vec![uri("spiffe://dev.invalid/t/t/w/service-a")];
                params.extended_key_usages = vec![ClientAuth];
            })
            .server_config(&[]),
        ),
    ];
    assert_all_rejected(&node, &format!("{}:{HTTPS_PORT}", node.ip(70)), SERVICE_A_REQUEST, servers);
}

#[test]
fn requires_tls13_between_workloads() {
    let hosts = vec![("service-a.t.nova".to_owned(), "NET.70".to_owned())];
    let node = Node::start_with(NodeOptions { hosts, ..NodeOptions::default() });
    let certificate = node.svid("service-a");
    let tls12_only = server_tls_config_with_versions(
        certificate.chain.clone(),
        certificate.key_der(),
        &[],
        &[&rustls::version::TLS12],
    );
    let host = TlsUpstream::start_ok(&format!("{}:{HTTPS_PORT}", node.ip(70)), tls12_only);
    let response = send_request(&mut node.connect_proxy(POD_X), SERVICE_A_REQUEST);
    let record = egress_record(&node, &response);
    assert!(has_fields(&record, &[("reason", "upstream_malformed"), ("detail", "protocol")]), "{record}");
    host.set_config(server_tls_config(&certificate, &[]));
    assert_eq!(send_request(&mut node.connect_proxy(POD_X), SERVICE_A_REQUEST).status, 200);
}

#[test]
fn requires_h2_for_grpc_upstream() {
    let rules = format!(
        "{RULES}  - id: x-to-rpc\n    tenant: t\n    from: {{workload: x}}\n    to: {{external: api.test, port: 9444, ca: \
         web-ca, addresses: [NET.80/32]}}\n    grpc: {{services: [orders.v1.Orders], methods: [Get]}}\n"
    );
    let node = Node::start_with(NodeOptions { rules, ..NodeOptions::default() });
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    let grpc_request = "POST http://api.test:9444/orders.v1.Orders/Get HTTP/1.1\r\nHost: api.test:9444\r\nTE: trailers\r\n\
                Content-Length: 3\r\n\r\nask";
    let host = TlsUpstream::start_ok(&format!("{}:9444", node.ip(80)), server_tls_config(&certificate, &["http/1.1"]));
    for (alpn, detail) in [(&["http/1.1"][..], "protocol"), (&[], "no_http2")] {
        host.set_config(server_tls_config(&certificate, alpn));
        let response = send_request(&mut node.connect_proxy(POD_X), grpc_request);
        let record = egress_record(&node, &response);
        assert!(has_fields(&record, &[("reason", "upstream_malformed"), ("detail", detail)]), "{record}");
    }
    assert!(host.log.requests().is_empty());
    host.set_config(server_tls_config(&certificate, &["h2", "http/1.1"]));
    assert_eq!(send_request(&mut node.connect_proxy(POD_X), grpc_request).status, 200);
    let received = host.log.requests().remove(0);
    assert!(
        received.alpn == "h2" && received.has_line(":path: /orders.v1.Orders/Get") && received.has_line("te: trailers"),
        "{received:?}"
    );
}

/// Serves HTTP/2 and calls `respond` with the stream ID of each request.
fn serve_scripted(connection: &UpstreamConn, tls: TlsServer, respond: impl Fn(&mut H2Conn<TlsServer>, u32)) {
    let Ok(mut h2) = H2Conn::server(tls) else { return };
    while let Ok(event) = h2.next_event() {
        if let Event::Headers { stream, fields, .. } = event {
            connection.record_fields(&fields);
            respond(&mut h2, stream);
        }
    }
}

#[test]
fn rejects_malformed_h2_responses() {
    let node = Node::start();
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    let ok = (":status", "200");
    let responses: Vec<Vec<(&'static str, &'static str)>> = vec![
        vec![ok, ("connection", "close")],
        vec![ok, ("transfer-encoding", "chunked")],
        vec![ok, ("content-length", "1"), ("content-length", "2")],
        vec![ok, ("content-length", "+1")],
        vec![(":status", "101"), ("upgrade", "websocket")],
        vec![(":status", "99")],
        vec![("x", "no status")],
        vec![ok, ("x", "a\rb")],
        vec![ok, ("X-Upper", "a")],
    ];
    let malformed = responses.clone();
    let host = TlsUpstream::start(
        &format!("{}:9443", node.ip(80)),
        server_tls_config(&certificate, &["h2"]),
        move |connection, tls| {
            let fields = malformed[connection.id % malformed.len()].clone();
            serve_scripted(connection, tls, move |h2, stream| {
                let block = nova_testkit::hpack_encode(&fields);
                let _ = h2.try_send_raw(&encode_frame(HEADERS, 4, stream, &block));
                let _ = h2.try_send_raw(&encode_frame(DATA, 1, stream, b"smuggled"));
            });
        },
    );
    for fields in &responses {
        // Forces a new connection, since the bundle revision is part of the pool key.
        node.publish(RULES);
        let mut link = node.connect_proxy(POD_X);
        link.send(API_REQUEST);
        let response = read_response(&mut link).unwrap();
        assert_eq!(response.status, 502, "{fields:?}: {response:?}");
        let record = egress_record(&node, &response);
        assert!(has_fields(&record, &[("verdict", "error")]), "{fields:?}: {record}");
        assert!(["upstream_malformed", "upstream_closed"].contains(&record["reason"].as_str().unwrap()), "{record}");
    }
    // Each failure is followed by a connection that offers only HTTP/1.1, which this upstream does not support.
    assert_eq!((host.log.requests().len(), host.upstream.accepted()), (responses.len(), 2 * responses.len()));
}

#[test]
fn aborts_on_1xx_flood_or_oversized_trailers() {
    let node = Node::start();
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    let oversized: String = "t".repeat(20_000);
    let _host = TlsUpstream::start(
        &format!("{}:9443", node.ip(80)),
        server_tls_config(&certificate, &["h2"]),
        move |connection, tls| {
            let (number, oversized) = (connection.id, oversized.clone());
            serve_scripted(connection, tls, move |h2, stream| {
                if number == 0 {
                    let block = nova_testkit::hpack_encode(&[(":status", "103"), ("x", "y")]);
                    while h2.try_send_raw(&encode_frame(HEADERS, 4, stream, &block)).is_ok() {}
                } else {
                    let block = nova_testkit::hpack_encode(&[(":status", "200")]);
                    let _ = h2.try_send_raw(&encode_frame(HEADERS, 4, stream, &block));
                    let _ = h2.try_send_raw(&encode_frame(DATA, 0, stream, b"body"));
                    let _ = h2.try_send_raw(&encode_frame(
                        HEADERS,
                        5,
                        stream,
                        &nova_testkit::hpack_encode(&[("x", &oversized[..16_000])]),
                    ));
                }
            });
        },
    );
    let response = send_request(&mut node.connect_proxy(POD_X), API_REQUEST);
    assert_eq!(response.status, 502, "{response:?}");
    node.publish(RULES);
    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test:9443\r\nTE: trailers\r\n\r\n");
    let text = String::from_utf8_lossy(&link.read_remaining().unwrap_or_default()).into_owned();
    assert!(!text.contains("tttt") && !text.ends_with("0\r\n\r\n"), "{text}");
    let is_aborted = |record: &Value| has_fields(record, &[("direction", "egress"), ("close", "upstream_malformed")]);
    node.wait_for_record(|record| is_aborted(record) && record["status"] == 200);
}

#[test]
fn allows_tls12_hosts_unless_disabled() {
    for (sections, status) in [("", 200), ("[egress]\ntls12 = true\n", 200), ("[egress]\ntls12 = false\n", 502)] {
        let node = Node::start_with(NodeOptions { sections: sections.to_owned(), ..NodeOptions::default() });
        let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
        let tls12_only = server_tls_config_with_versions(
            certificate.chain.clone(),
            certificate.key_der(),
            &["h2", "http/1.1"],
            &[&rustls::version::TLS12],
        );
        let host = TlsUpstream::start_ok(&format!("{}:9443", node.ip(80)), tls12_only);
        let response = send_request(&mut node.connect_proxy(POD_X), API_REQUEST);
        assert_eq!(response.status, status, "{sections}: {response:?}");
        if status == 502 {
            let record = egress_record(&node, &response);
            assert!(has_fields(&record, &[("reason", "upstream_malformed"), ("detail", "protocol")]), "{record}");
            assert!(host.log.requests().is_empty());
        }
    }
}

/// Removes the CA from the rule for `api.test`, so that the system roots apply.
fn without_ca() -> NodeOptions {
    NodeOptions::default().edit_rule("x-to-api", json!({"to": {"ca": null}}))
}

#[test]
fn rule_ca_replaces_system_roots() {
    let node = Node::start_with(NodeOptions {
        prepare: |dir, ca| std::fs::write(dir.join("roots.pem"), ca.certificate_pem()).unwrap(),
        env: vec![("SSL_CERT_FILE", "DIR/roots.pem")],
        ..without_ca()
    });
    let system_signed = server_tls_config(&issue_cert(&node.ca, "spiffe://web/api", "api.test"), &[]);
    let rule_signed = server_tls_config(&issue_cert(&node.web_ca, "spiffe://web/api", "api.test"), &[]);
    let host = TlsUpstream::start_ok(&format!("{}:9443", node.ip(80)), Arc::clone(&rule_signed));
    let assert_rejected = |config: &Arc<ServerConfig>| {
        host.set_config(Arc::clone(config));
        let response = send_request(&mut node.connect_proxy(POD_X), API_REQUEST);
        assert!(
            has_fields(
                &egress_record(&node, &response),
                &[("reason", "upstream_identity"), ("detail", "unknown_issuer")]
            ),
            "{response:?}"
        );
    };
    assert_rejected(&rule_signed);
    host.set_config(Arc::clone(&system_signed));
    assert_eq!(send_request(&mut node.connect_proxy(POD_X), API_REQUEST).status, 200);
    node.publish(RULES);
    assert_rejected(&system_signed);
    host.set_config(rule_signed);
    assert_eq!(send_request(&mut node.connect_proxy(POD_X), API_REQUEST).status, 200);
}

#[test]
fn fails_closed_without_system_roots() {
    let node = Node::start_with(NodeOptions { env: vec![("SSL_CERT_FILE", "DIR/nothing.pem")], ..without_ca() });
    let config = server_tls_config(&issue_cert(&node.web_ca, "spiffe://web/api", "api.test"), &[]);
    let host = TlsUpstream::start_ok(&format!("{}:9443", node.ip(80)), config);
    let response = send_request(&mut node.connect_proxy(POD_X), API_REQUEST);
    assert!(has_fields(&egress_record(&node, &response), &[("reason", "upstream_identity")]), "{response:?}");
    assert!(host.log.requests().is_empty());
    assert!(node.warnings().contains("SSL_CERT_FILE"), "{}", node.warnings());
}
