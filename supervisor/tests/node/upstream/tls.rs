//! Verification of upstream certificates, and rejection of malformed HTTP/2 responses.

use std::io::Write;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use nova_identity::DevCa;
use nova_proto::ids::SpiffeId;
use nova_testkit::http::h2::{DATA, HEADERS, encode_frame};
use nova_testkit::pki::{Ca, expired};
use nova_testkit::upstream::tls::{
    LeafCert, TlsUpstream, dns, server_tls_config, server_tls_config_with_versions, uri,
};
use nova_testkit::{
    HTTPS_PORT, HttpResponse, Node, NodeOptions, POD_X, RULES, TIMEOUT, assert_fields, has_fields, hpack_encode,
    issue_cert, read_request, wait_until, yaml_patch,
};
use rcgen::ExtendedKeyUsagePurpose::ClientAuth;
use rcgen::{BasicConstraints, IsCa, date_time_ymd};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS12;
use serde_json::{Value, json};

const API_REQUEST: &str = "GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test:9443\r\n\r\n";
const SERVICE_A_REQUEST: &str =
    "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";

/// Asserts that each server fails verification with its `detail` and receives no payload.
fn assert_all_rejected(node: &Node, address: &str, request: &str, servers: Vec<(&'static str, Arc<ServerConfig>)>) {
    let host = TlsUpstream::start_ok(address, Arc::clone(&servers[0].1));
    for (index, (detail, config)) in servers.into_iter().enumerate() {
        host.set_config(config);
        let response = node.send_egress(request);
        assert_eq!(response.status, 502, "{index} {detail}: {response:?}");
        assert!(!response.text().contains(detail), "the response must not reveal the detail: {response:?}");
        let record = node.egress_record(&response);
        assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_identity"), ("detail", detail)]);
        assert_eq!(host.upstream.accepted(), index + 1, "{detail}");
    }

    assert_eq!(host.log.requests().len(), 0, "no request bytes may reach the server");
    assert_eq!(host.payload_bytes.load(Ordering::SeqCst), 0, "no request bytes may reach the server");
}

#[test]
fn verifies_host_with_ca_of_active_rule() {
    let node = Node::start();
    let host = node.api_upstream(&["h2", "http/1.1"]);
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(API_REQUEST).status, 200);

    for change in [
        json!({"rules": {"x-to-api": {"to": {"ca": "partner-ca"}}}}),
        // A different CA under the same name.
        json!({"external_cas": {"web-ca": {"pem_file": "partner-ca.pem"}, "partner-ca": {"pem_file": "web-ca.pem"}}}),
    ] {
        node.publish(&yaml_patch::edit(RULES, change.clone()));
        let response = link.round_trip(API_REQUEST);
        assert_eq!(response.status, 502, "{change}");

        let record = node.egress_record(&response);
        assert!(
            has_fields(&record, &[("reason", "upstream_identity"), ("detail", "unknown_issuer")]),
            "{change}: {record}"
        );

        node.publish(RULES);
        assert_eq!(link.round_trip(API_REQUEST).status, 200, "{change}");
    }

    assert_eq!(host.log.requests().len(), 3);
}

#[test]
fn rejects_invalid_host_certificates() {
    let node = Node::start();
    let unknown_ca = DevCa::generate().unwrap();
    let now = SystemTime::now();
    let hour = Duration::from_secs(3600);
    let id = SpiffeId::new("spiffe://web/api").unwrap();
    let expired = node.web_ca.issue_between(&id, "api.test", now - 2 * hour, now - hour).unwrap();
    let future = node.web_ca.issue_between(&id, "api.test", now + hour, now + 2 * hour).unwrap();

    let protocols = &["h2", "http/1.1"];
    let host = |ca: &DevCa, id: &str| server_tls_config(&issue_cert(ca, id, "api.test"), protocols);
    let with_dns_names = |names: &'static [&'static str]| {
        LeafCert::issued_by(&node.web_ca, |params| params.subject_alt_names = dns(names)).server_config(protocols)
    };
    let servers = vec![
        ("unknown_issuer", host(&unknown_ca, "spiffe://web/api")),
        (
            "unknown_issuer",
            LeafCert::self_signed(|params| params.subject_alt_names = dns(&["api.test"])).server_config(protocols),
        ),
        // The local trust domain's CA is trusted only for workloads.
        ("unknown_issuer", host(&node.ca, "spiffe://dev.invalid/t/t/w/x")),
        ("wrong_identity", with_dns_names(&["other.test"])),
        ("wrong_identity", with_dns_names(&["api.test.evil.test", "xapi.test", "*.api.test"])),
        ("wrong_identity", with_dns_names(&[])),
        ("peer_expired", server_tls_config(&expired, protocols)),
        ("peer_not_yet_valid", server_tls_config(&future, protocols)),
        (
            "extended_key_usage",
            LeafCert::issued_by(&node.web_ca, |params| {
                params.subject_alt_names = dns(&["api.test"]);
                params.extended_key_usages = vec![ClientAuth];
            })
            .server_config(protocols),
        ),
    ];
    assert_all_rejected(&node, &node.addr(80, 9443), API_REQUEST, servers);
}

/// Polls `api.test` on one connection, which keeps the pooled upstream connection from idling out, until a request
/// fails.
///
/// Returns that response and the start time of the last successful request.
fn request_until_failure(node: &Node) -> (HttpResponse, SystemTime) {
    let mut link = node.connect_proxy(POD_X);
    let mut last_success = None;
    let deadline = SystemTime::now() + TIMEOUT;
    loop {
        let now = SystemTime::now();
        let response = link.round_trip(API_REQUEST);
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
        let now = SystemTime::now();
        let hour = Duration::from_secs(3600);
        let expiry = now + Duration::from_secs(8);
        let expiring = node.web_ca.issue_between(&id, "api.test", now - hour, expiry).unwrap();
        let host = TlsUpstream::start_ok(&node.addr(80, 9443), server_tls_config(&expiring, protocols));
        let (failure, last_success) = request_until_failure(&node);

        // Certificate validity has a resolution of one second.
        assert!(
            last_success < expiry + Duration::from_secs(1),
            "{protocols:?}: served {:?} after expiry",
            last_success.duration_since(expiry)
        );
        assert_eq!(failure.status, 502, "{protocols:?}: {failure:?}");

        let record = node.egress_record(&failure);
        assert_fields(&record, &[("reason", "upstream_identity"), ("detail", "peer_expired")]);
        assert_eq!(host.upstream.accepted(), 2, "expected one pooled connection and one rejected handshake");

        host.set_config(node.web_tls_config("api.test", protocols));
        wait_until("the renewed certificate is accepted", || node.send_egress(API_REQUEST).status == 200);
    }
}

fn ca_expiring_at(expiry: SystemTime) -> DevCa {
    let ca = Ca::with("expiring CA", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.not_after = expiry.into();
    });
    DevCa::from_pem((ca.pem() + &ca.key_pem()).as_bytes()).unwrap()
}

/// Stalls a handshake that starts shortly before `until`, so that the client verifies the certificate after that time.
#[derive(Debug)]
struct StallingResolver {
    inner: Arc<dyn ResolvesServerCert>,
    until: SystemTime,
}

impl ResolvesServerCert for StallingResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Ok(remaining) = self.until.duration_since(SystemTime::now())
            && remaining < Duration::from_secs(3)
        {
            std::thread::sleep(remaining);
        }
        self.inner.resolve(hello)
    }
}

#[test]
fn rejects_valid_leaf_of_expired_ca() {
    let mut node = Node::start();

    // Leaves enough time to activate a bundle with this CA before it expires.
    let expiry = SystemTime::now() + Duration::from_secs(12);
    node.web_ca = ca_expiring_at(expiry);
    node.publish(RULES);
    let leaf = LeafCert::issued_by(&node.web_ca, |params| params.subject_alt_names = dns(&["api.test"]));
    let mut config = Arc::unwrap_or_clone(leaf.server_config(&[]));

    // Certificate validity has a resolution of one second.
    let until = expiry + Duration::from_secs(1);
    config.cert_resolver = Arc::new(StallingResolver { inner: config.cert_resolver, until });

    let host = TlsUpstream::start(&node.addr(80, 9443), Arc::new(config), |_, mut tls| {
        if read_request(&mut tls).is_ok() {
            let _ = tls.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
    });

    let (during_handshake, last_success) = request_until_failure(&node);
    assert!(last_success < until, "served {:?} after expiry", last_success.duration_since(expiry));
    assert!(host.upstream.accepted() > 2, "each request should use a new connection");

    let before_handshake = node.send_egress(API_REQUEST);
    for failure in [during_handshake, before_handshake] {
        assert_eq!(failure.status, 502, "{failure:?}");
        let record = node.egress_record(&failure);
        assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_identity"), ("detail", "ca_expired")]);
    }
}

#[test]
fn rejects_callee_with_wrong_identity() {
    let node = Node::start_with(NodeOptions::default().with_host("service-a.t.nova", "NET.70"));
    let unknown_ca = DevCa::generate().unwrap();
    let callee_id = "spiffe://dev.invalid/t/t/w/service-a";
    let callee = |ca: &DevCa, id: &str| server_tls_config(&issue_cert(ca, id, "service-a.t.nova"), &[]);

    let with_uri_sans = |ids: &'static [&'static str]| {
        LeafCert::issued_by(&node.ca, |params| params.subject_alt_names = ids.iter().map(|id| uri(id)).collect())
            .server_config(&[])
    };

    let servers = vec![
        ("wrong_identity", server_tls_config(&node.svid("b"), &[])),
        // The caller's own certificate, reflected back.
        ("wrong_identity", server_tls_config(&node.svid("x"), &[])),
        ("unknown_issuer", callee(&unknown_ca, callee_id)),
        // An external CA from the rules is never trusted for the local trust domain.
        ("own_domain_from_foreign_ca", callee(&node.partner_ca, callee_id)),
        ("wrong_identity", callee(&node.partner_ca, "spiffe://partner/service-a")),
        // A foreign trust domain, signed by the local CA.
        ("unknown_issuer", with_uri_sans(&["spiffe://other.test/t/t/w/service-a"])),
        ("bad_san", with_uri_sans(&["spiffe://dev.invalid/t/t/w/service-a", "spiffe://dev.invalid/t/t/w/b"])),
        (
            "peer_expired",
            LeafCert::issued_by(&node.ca, |params| {
                params.subject_alt_names = vec![uri("spiffe://dev.invalid/t/t/w/service-a")];
                params.not_before = date_time_ymd(2020, 1, 1);
                params.not_after = date_time_ymd(2020, 1, 2);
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
    assert_all_rejected(&node, &node.addr(70, HTTPS_PORT), SERVICE_A_REQUEST, servers);
}

#[test]
fn requires_tls13_between_workloads() {
    let node = Node::start_with(NodeOptions::default().with_host("service-a.t.nova", "NET.70"));
    let certificate = node.svid("service-a");
    let tls12_only = server_tls_config_with_versions(certificate.chain.clone(), certificate.key_der(), &[], &[&TLS12]);
    let host = TlsUpstream::start_ok(&node.addr(70, HTTPS_PORT), tls12_only);
    let response = node.send_egress(SERVICE_A_REQUEST);
    let record = node.egress_record(&response);
    assert_fields(&record, &[("reason", "upstream_malformed"), ("detail", "protocol")]);

    host.set_config(server_tls_config(&certificate, &[]));
    assert_eq!(node.send_egress(SERVICE_A_REQUEST).status, 200);
}

#[test]
fn requires_h2_for_grpc_upstream() {
    let rules = format!(
        "{RULES}  - id: x-to-rpc\n    tenant: t\n    from: {{workload: x}}\n    to: {{external: api.test, port: 9444, ca: \
         web-ca, addresses: [NET.80/32]}}\n    grpc: {{services: [orders.v1.Orders], methods: [Get]}}\n"
    );

    let node = Node::start_with(NodeOptions { rules, ..NodeOptions::default() });
    let certificate = node.web_cert("api.test");

    let grpc_request = "POST http://api.test:9444/orders.v1.Orders/Get HTTP/1.1\r\nHost: api.test:9444\r\nTE: trailers\r\n\
                Content-Length: 3\r\n\r\nask";
    let host = TlsUpstream::start_ok(&node.addr(80, 9444), server_tls_config(&certificate, &["http/1.1"]));
    for (alpn, detail) in [(&["http/1.1"][..], "protocol"), (&[], "no_http2")] {
        host.set_config(server_tls_config(&certificate, alpn));
        let response = node.send_egress(grpc_request);
        let record = node.egress_record(&response);
        assert_fields(&record, &[("reason", "upstream_malformed"), ("detail", detail)]);
    }

    assert!(host.log.requests().is_empty());
    host.set_config(server_tls_config(&certificate, &["h2", "http/1.1"]));
    assert_eq!(node.send_egress(grpc_request).status, 200);

    let received = host.log.requests().remove(0);
    assert!(received.alpn == "h2", "{received:?}");
    assert!(received.has_line(":path: /orders.v1.Orders/Get") && received.has_line("te: trailers"), "{received:?}");
}

#[test]
fn rejects_malformed_h2_responses() {
    let node = Node::start();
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
    let config = node.web_tls_config("api.test", &["h2"]);
    let host = TlsUpstream::start_h2(&node.addr(80, 9443), config, move |connection, h2, stream, _| {
        let block = hpack_encode(&malformed[connection.id % malformed.len()]);
        let _ = h2.try_send_raw(&encode_frame(HEADERS, 4, stream, &block));
        let _ = h2.try_send_raw(&encode_frame(DATA, 1, stream, b"smuggled"));
    });

    for fields in &responses {
        // Forces a new connection, since the bundle revision is part of the pool key.
        node.publish(RULES);
        let mut link = node.connect_proxy(POD_X);
        let response = link.round_trip(API_REQUEST);
        assert_eq!(response.status, 502, "{fields:?}: {response:?}");

        let record = node.egress_record(&response);
        assert!(has_fields(&record, &[("verdict", "error")]), "{fields:?}: {record}");
        assert!(["upstream_malformed", "upstream_closed"].contains(&record["reason"].as_str().unwrap()), "{record}");
    }

    // Each failure is followed by a connection that offers only HTTP/1.1, which this upstream does not support.
    assert_eq!((host.log.requests().len(), host.upstream.accepted()), (responses.len(), 2 * responses.len()));
}

#[test]
fn aborts_on_1xx_flood_or_oversized_trailers() {
    let node = Node::start_with(NodeOptions::default().with_limits("x", json!({"max_header_bytes": 8192})));
    let config = node.web_tls_config("api.test", &["h2"]);
    let _host = TlsUpstream::start_h2(&node.addr(80, 9443), config, |connection, h2, stream, _| {
        let headers = |flags, fields: &[(&str, &str)]| encode_frame(HEADERS, flags, stream, &hpack_encode(fields));
        if connection.id == 0 {
            let interim = headers(4, &[(":status", "103"), ("x", "y")]);
            while h2.try_send_raw(&interim).is_ok() {}
        } else {
            let _ = h2.try_send_raw(&headers(4, &[(":status", "200")]));
            let _ = h2.try_send_raw(&encode_frame(DATA, 0, stream, b"body"));
            let _ = h2.try_send_raw(&headers(5, &[("x", &"t".repeat(16_000))]));
        }
    });

    let response = node.send_egress(API_REQUEST);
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
        let certificate = node.web_cert("api.test");
        let tls12_only = server_tls_config_with_versions(
            certificate.chain.clone(),
            certificate.key_der(),
            &["h2", "http/1.1"],
            &[&TLS12],
        );

        let host = TlsUpstream::start_ok(&node.addr(80, 9443), tls12_only);
        let response = node.send_egress(API_REQUEST);
        assert_eq!(response.status, status, "{sections}: {response:?}");

        if status == 502 {
            let record = node.egress_record(&response);
            assert_fields(&record, &[("reason", "upstream_malformed"), ("detail", "protocol")]);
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
    let rule_signed = node.web_tls_config("api.test", &[]);
    let host = TlsUpstream::start_ok(&node.addr(80, 9443), Arc::clone(&rule_signed));
    let assert_rejected = |config: &Arc<ServerConfig>| {
        host.set_config(Arc::clone(config));
        let response = node.send_egress(API_REQUEST);
        assert_fields(&node.egress_record(&response), &[("reason", "upstream_identity"), ("detail", "unknown_issuer")]);
    };
    assert_rejected(&rule_signed);

    host.set_config(Arc::clone(&system_signed));
    assert_eq!(node.send_egress(API_REQUEST).status, 200);

    node.publish(RULES);
    assert_rejected(&system_signed);

    host.set_config(rule_signed);
    assert_eq!(node.send_egress(API_REQUEST).status, 200);
}

#[test]
fn rejects_invalid_system_roots() {
    static ROOTS: LazyLock<[Ca; 3]> = LazyLock::new(|| {
        [Ca::with("expired", expired), Ca::with("leaf", |params| params.is_ca = IsCa::ExplicitNoCa), Ca::new("valid")]
    });
    let node = Node::start_with(NodeOptions {
        prepare: |dir, _| std::fs::write(dir.join("roots.pem"), ROOTS.each_ref().map(Ca::pem).concat()).unwrap(),
        env: vec![("SSL_CERT_FILE", "DIR/roots.pem")],
        ..without_ca()
    });

    let host = node.api_upstream(&[]);
    for (root, status) in ROOTS.iter().zip([502, 502, 200]) {
        let leaf = root.issue_with("spiffe://web/api", |params| params.subject_alt_names = dns(&["api.test"]));
        host.set_config(leaf.server_config(&[]));
        assert_eq!(node.send_egress(API_REQUEST).status, status);
    }
}

#[test]
fn fails_closed_without_system_roots() {
    let node = Node::start_with(NodeOptions { env: vec![("SSL_CERT_FILE", "DIR/nothing.pem")], ..without_ca() });
    let host = node.api_upstream(&[]);
    let response = node.send_egress(API_REQUEST);
    assert_fields(&node.egress_record(&response), &[("reason", "upstream_identity")]);
    assert!(host.log.requests().is_empty());
    assert!(node.warnings().contains("SSL_CERT_FILE"), "{}", node.warnings());
}
