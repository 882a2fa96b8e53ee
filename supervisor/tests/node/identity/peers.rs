//! Peer certificate expiry, revocation, federation and non-SPIFFE identities, against the supervisor binary.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nova_identity::{DevCa, IssuedCertificate};
use nova_proto::ids::SpiffeId;
use nova_testkit::http::h2::{Event, NO_ERROR};
use nova_testkit::pki::{dev_ca_params, dev_issuer, sign_crl};
use nova_testkit::{
    HTTPS_PORT, HttpResponse, Node, NodeOptions, POD_A, RULES, TlsClient, assert_fields, client_config_with_cert,
    decision_input, header, issue_cert, read_request, wait_until, yaml_patch,
};
use rcgen::{CertificateParams, DnType, KeyPair, SanType, date_time_ymd};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::json;

const MTLS_TCP_PORT: u16 = 7443;
const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
const HOUR: Duration = Duration::from_secs(3600);

/// Lifetime of a short-lived certificate, in seconds. Long enough to connect and send a request on a loaded machine.
const SHORT_TTL_SECS: u64 = 8;

/// Issues an SVID for `x` that expires in `seconds`.
fn svid_expiring_in(node: &Node, seconds: u64) -> IssuedCertificate {
    let x = SpiffeId::new("spiffe://dev.invalid/t/t/w/x").unwrap();
    node.ca.issue(&x, "x.t.nova", Duration::from_secs(seconds)).unwrap()
}

fn node_with_grace(grace: &str) -> Node {
    Node::start_with(NodeOptions { identity: format!("peer_grace = \"{grace}\"\n"), ..NodeOptions::default() })
}

#[test]
fn closes_tcp_stream_after_expiry_grace() {
    let node = node_with_grace("1s");
    let mut short_lived = node.connect_mtls(Some(&svid_expiring_in(&node, SHORT_TTL_SECS)), MTLS_TCP_PORT).unwrap();
    let mut long_lived = node.connect_mtls(Some(&node.svid("x")), MTLS_TCP_PORT).unwrap();
    assert_eq!(short_lived.round_trip(ORDER).status, 200);
    assert_eq!(long_lived.round_trip(ORDER).status, 200);
    assert!(short_lived.read_response().is_err(), "expected a close without data");

    let record = node.expect_record(&[("kind", "close"), ("close", "peer_expired")]);
    assert_fields(&record, &[("verdict", "allow"), ("workload", "service-a")]);
    assert_eq!(long_lived.round_trip(ORDER).status, 200, "another client's stream should stay open");

    // An expired certificate cannot open a new connection.
    let expired = svid_expiring_in(&node, 1);
    wait_until("the certificate expires", || node.try_ingress(&expired, ORDER).is_err());
}

#[test]
fn finishes_response_within_expiry_grace() {
    let node = node_with_grace("15s");
    let resume_app = node.guest(POD_A).serve_split_response();
    let client_cert = svid_expiring_in(&node, SHORT_TTL_SECS);
    let expiry = SystemTime::now() + Duration::from_secs(SHORT_TTL_SECS + 1);
    let mut tls = node.connect_mtls(Some(&client_cert), HTTPS_PORT).unwrap();
    let mut idle = node.connect_mtls(Some(&client_cert), HTTPS_PORT).unwrap();
    tls.send(ORDER);

    // An idle connection has nothing in flight, so it closes at expiry.
    assert!(idle.read_response().is_err());
    assert!(
        SystemTime::now() < expiry + Duration::from_secs(8),
        "an idle connection should not wait for the grace period"
    );

    resume_app.send(()).unwrap();
    assert_eq!(tls.read_response().unwrap().text(), "first-last");
    assert!(tls.read_response().is_err(), "the connection should close after the response");

    node.expect_records(2, &[("kind", "connection"), ("close", "peer_expired")]);
    node.expect_record(&[("kind", "request"), ("verdict", "allow"), ("close", "done")]);
}

#[test]
fn aborts_response_after_expiry_grace() {
    let node = node_with_grace("1s");
    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            let _ = link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst");
        }
    });

    let mut tls = node.connect_mtls(Some(&svid_expiring_in(&node, SHORT_TTL_SECS)), HTTPS_PORT).unwrap();
    tls.send(ORDER);
    assert!(tls.read_response().is_err(), "the response should be aborted");
    node.expect_record(&[("kind", "request"), ("close", "peer_expired")]);
}

#[test]
fn sends_goaway_on_peer_expiry() {
    let node = node_with_grace("15s");
    let resume_app = node.guest(POD_A).serve_split_response();
    let mut h2 = node.connect_h2(&svid_expiring_in(&node, SHORT_TTL_SECS), HTTPS_PORT);
    h2.request(1, "GET", "/v1/orders/42");

    let mut body = Vec::new();
    let mut got_goaway = false;
    loop {
        match h2.next_event().unwrap() {
            Event::GoAway { code, .. } => {
                assert_eq!(code, NO_ERROR);
                // Resume the app only now, to show that an in-flight response completes after GOAWAY.
                if !std::mem::replace(&mut got_goaway, true) {
                    resume_app.send(()).unwrap();
                }
            }
            Event::Data { bytes, end, .. } => {
                body.extend(bytes);
                if end {
                    break;
                }
            }
            _ => {}
        }
    }

    assert!(got_goaway && body == b"first-last", "{}", String::from_utf8_lossy(&body));
    node.expect_record(&[("kind", "connection"), ("close", "peer_expired")]);
}

/// Returns a PEM CRL signed by `ca`.
fn crl(ca: &DevCa, revoked: &[&IssuedCertificate], next_update: SystemTime) -> String {
    let leaves = revoked.iter().map(|issued| &issued.chain[0]);
    sign_crl(&dev_issuer(ca), leaves, next_update - 2 * HOUR, next_update).pem().unwrap()
}

fn node_with_crls(prepare: fn(&Path, &DevCa), extra_config: &str) -> Node {
    let identity = format!("crls = [\"crls\"]\n{extra_config}");
    Node::start_with(NodeOptions { identity, prepare, ..NodeOptions::default() })
}

fn write_empty_crl(dir: &Path, ca: &DevCa) {
    fs::create_dir(dir.join("crls")).unwrap();
    fs::write(dir.join("crls/own.crl"), crl(ca, &[], SystemTime::now() + HOUR)).unwrap();
}

#[test]
fn disconnects_and_rejects_revoked_peer() {
    let node = node_with_crls(write_empty_crl, "");
    let revoked = node.svid("x");
    let valid = node.svid("x");
    let mut stream = node.connect_mtls(Some(&revoked), MTLS_TCP_PORT).unwrap();

    let mut http = node.connect_mtls(Some(&revoked), HTTPS_PORT).unwrap();
    let mut other = node.connect_mtls(Some(&valid), MTLS_TCP_PORT).unwrap();
    for tls in [&mut stream, &mut http, &mut other] {
        assert_eq!(tls.round_trip(ORDER).status, 200);
    }

    node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    assert!(stream.read_response().is_err() && http.read_response().is_err(), "expected a close without data");

    node.expect_record(&[("kind", "close"), ("close", "peer_revoked")]);
    node.expect_record(&[("kind", "connection"), ("verdict", "allow"), ("close", "peer_revoked")]);
    assert_eq!(other.round_trip(ORDER).status, 200, "another certificate of the same workload should stay valid");
    assert!(node.try_ingress(&revoked, ORDER).is_err());

    let record = node.expect_record(&[("verdict", "deny"), ("reason", "peer_revoked")]);
    assert_fields(&record, &[("kind", "connection"), ("detail", "peer_revoked")]);
}

#[test]
fn lookalike_ca_does_not_bypass_revocation() {
    let node = node_with_crls(write_empty_crl, "");
    // An expired, self-signed CA with the real CA's subject, which any attacker can create.
    let mut lookalike = dev_ca_params(&node.ca);
    lookalike.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    lookalike.not_before = date_time_ymd(2020, 1, 1);
    lookalike.not_after = date_time_ymd(2021, 1, 1);
    let lookalike = lookalike.self_signed(&KeyPair::generate().unwrap()).unwrap();
    let mut revoked = node.svid("x");
    revoked.chain.push(lookalike.into());
    let mut open = node.connect_mtls(Some(&revoked), HTTPS_PORT).unwrap();
    assert_eq!(open.round_trip(ORDER).status, 200);

    // The previous CRL stays in the directory and is still valid.
    node.write_file("crls/new.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    assert!(open.read_response().is_err(), "the connection should be aborted");

    node.expect_record(&[("kind", "connection"), ("verdict", "allow"), ("close", "peer_revoked")]);
    assert!(node.try_ingress(&revoked, ORDER).is_err());
    node.expect_record(&[("verdict", "deny"), ("reason", "peer_revoked")]);
}

#[test]
fn keeps_previous_crl_on_parse_error() {
    let node = node_with_crls(write_empty_crl, "");
    let revoked = node.svid("x");
    node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    let is_rejected = |client_cert: &IssuedCertificate| node.try_ingress(client_cert, ORDER).is_err();
    wait_until("the certificate is revoked", || is_rejected(&revoked));
    node.write_file("crls/own.crl", b"-----BEGIN X509 CRL-----\nAAAA\n");
    node.wait_for_warning("own.crl");
    assert!(is_rejected(&revoked), "the previous CRL should stay in effect");
    assert_eq!(node.connect_https().round_trip(ORDER).status, 200);
}

#[test]
fn keeps_crl_until_superseded() {
    for is_removed in [true, false] {
        let node = node_with_crls(write_empty_crl, "");
        let revoked = node.svid("x");
        let is_rejected = || node.try_ingress(&revoked, ORDER).is_err();
        node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
        wait_until("the certificate is revoked", is_rejected);

        if is_removed {
            fs::remove_file(node.dir.path().join("crls/own.crl")).unwrap();
        } else {
            node.write_file("crls/own.crl", crl(&node.ca, &[], SystemTime::now() + HOUR / 2).as_bytes());
        }

        node.wait_for_warning("was removed");
        assert!(is_rejected());

        node.write_file("crls/new.crl", crl(&node.ca, &[], SystemTime::now() + HOUR).as_bytes());
        wait_until("the certificate is accepted again", || !is_rejected());
        wait_until("the warning is cleared", || !node.warnings().contains("was removed"));
    }
}

#[test]
fn stale_crl_rejects_all_peers_of_ca() {
    let node = node_with_crls(write_empty_crl, "crl_grace = \"1ms\"\n");
    let mut open = node.connect_mtls(Some(&node.svid("x")), MTLS_TCP_PORT).unwrap();
    assert_eq!(open.round_trip(ORDER).status, 200);

    node.write_file("crls/own.crl", crl(&node.ca, &[], SystemTime::now() - Duration::from_secs(5)).as_bytes());
    assert!(open.read_response().is_err(), "the open connection should be aborted");

    node.wait_for_warning("peers issued by its CA are rejected");
    assert!(node.try_ingress(&node.svid("x"), ORDER).is_err());
    node.expect_record(&[("reason", "peer_untrusted"), ("detail", "revocation_unknown")]);
}

/// Issues a certificate with DNS SANs and a common name but no SPIFFE ID.
fn issue_without_spiffe_id(ca: &DevCa, dns: &[&str], cn: &str) -> (Vec<CertificateDer<'static>>, KeyPair) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Partner");
    params.distinguished_name.push(DnType::CommonName, cn);
    params.subject_alt_names = dns.iter().map(|name| SanType::DnsName((*name).try_into().unwrap())).collect();
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2090, 1, 1);
    (vec![params.signed_by(&key, &dev_issuer(ca)).unwrap().into()], key)
}

fn call_as(node: &Node, (chain, key): (Vec<CertificateDer<'static>>, KeyPair)) -> std::io::Result<HttpResponse> {
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let tcp = node.connect_tcp(HTTPS_PORT).unwrap();
    let mut tls = TlsClient::handshake(tcp, client_config_with_cert(chain, key), "service-a.t.nova")?;
    tls.write_all(ORDER.as_bytes())?;
    tls.read_response()
}

#[test]
fn matches_partner_by_dns_name_or_cn() {
    let by_dns = json!({"from": {"uri": null, "dns": "*.partner.example"}});
    let rules = yaml_patch::edit_rule(RULES, "partner-to-a", by_dns);
    let by_cn = "  - {id: by-cn, tenant: t, from: {external_ca: partner-ca, cn: gw-7}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}\n";
    let node = Node::start_with(NodeOptions { rules: format!("{rules}{by_cn}"), ..NodeOptions::default() });
    // Names that match no rule, then matching names from the wrong CAs.
    assert!(call_as(&node, issue_without_spiffe_id(&node.partner_ca, &["partner.example.evil.test"], "gw-8")).is_err());
    assert!(call_as(&node, issue_without_spiffe_id(&node.web_ca, &["gw.partner.example"], "gw-7")).is_err());
    assert!(call_as(&node, issue_without_spiffe_id(&node.ca, &["gw.partner.example"], "gw-7")).is_err());
    node.expect_record(&[("verdict", "deny"), ("reason", "no_grant"), ("peer", "dns:partner.example.evil.test")]);
    node.expect_records(2, &[("verdict", "deny"), ("reason", "peer_untrusted"), ("detail", "unknown_issuer")]);
    assert!(node.app_requests().is_empty());

    assert_eq!(
        call_as(&node, issue_without_spiffe_id(&node.partner_ca, &["gw.partner.example"], "a;\"b")).unwrap().status,
        200
    );
    assert_eq!(call_as(&node, issue_without_spiffe_id(&node.partner_ca, &[], "gw-7")).unwrap().status, 200);
    let requests = node.app_requests();
    let xfcc = |request: &String| header(request, "x-forwarded-client-cert").unwrap();
    let first = xfcc(&requests[0]);
    let second = xfcc(&requests[1]);
    assert!(first.starts_with("By=spiffe://dev.invalid/t/t/w/service-a;Hash="), "{first}");
    assert!(first.ends_with(r#";Subject="CN=a\\;\\\"b,O=Partner";DNS=gw.partner.example"#), "{first}");
    assert!(second.ends_with(r#";Subject="CN=gw-7,O=Partner""#), "{second}");
    let record = node.expect_record(&[("kind", "request"), ("rule", "by-cn")]);
    assert_fields(&record, &[("peer", "cn:gw-7"), ("peer_ca", "partner-ca")]);
    assert_eq!(decision_input(&record)["peer_cn"], "gw-7", "{record}");
}

#[test]
fn requires_spiffe_id_without_name_rules() {
    let node = Node::start();
    assert!(call_as(&node, issue_without_spiffe_id(&node.partner_ca, &["gw.partner.example"], "gw-7")).is_err());
    node.expect_record(&[("reason", "peer_untrusted"), ("detail", "bad_san")]);
}

#[test]
fn reloads_federated_bundle() {
    let fed = json!({
        "external_cas": {"partner-ca": {"name": "fed"}},
        "rules": {"partner-to-a": {"from": {"external_ca": "fed", "uri": "spiffe://fed.test/*"}}},
    });

    let node = Node::start_with(NodeOptions {
        rules: yaml_patch::edit(RULES, fed),
        identity: "federated = [{trust_domain = \"fed.test\", bundle = \"fed.pem\", name = \"fed\"}]\n".to_owned(),
        prepare: |dir, _| {
            let fed = DevCa::generate().unwrap();
            fs::write(dir.join("fed.pem"), fed.certificate_pem()).unwrap();
            fs::write(dir.join("fed-ca.pem"), fed.to_pem().unwrap().as_bytes()).unwrap();
        },
        ..NodeOptions::default()
    });

    let id = "spiffe://fed.test/billing";
    let old_ca = DevCa::from_pem(&fs::read(node.dir.path().join("fed-ca.pem")).unwrap()).unwrap();

    let request_as = |ca: &DevCa, port: u16| {
        node.connect_mtls(Some(&issue_cert(ca, id, "billing.fed.test")), port).and_then(|mut tls| {
            tls.write_all(ORDER.as_bytes())?;
            let response = tls.read_response()?;
            Ok((tls, response.status))
        })
    };
    // Only the node's federated bundle vouches for the domain, not the policy's external CA of the same name.
    assert!(request_as(&node.partner_ca, HTTPS_PORT).is_err());

    node.expect_record(&[("reason", "peer_untrusted"), ("detail", "own_domain_from_foreign_ca")]);
    let (mut open, status) = request_as(&old_ca, HTTPS_PORT).unwrap();
    assert_eq!(status, 200);

    let new_ca = DevCa::generate().unwrap();
    node.write_file("fed.pem", new_ca.certificate_pem().as_bytes());
    assert!(open.read_response().is_err(), "a peer trusted only by the old bundle should be disconnected");
    assert_eq!(request_as(&new_ca, HTTPS_PORT).unwrap().1, 200);
    assert!(request_as(&old_ca, HTTPS_PORT).is_err());

    let record = node.expect_records(2, &[("kind", "request"), ("verdict", "allow")]).remove(0);
    assert_fields(&record, &[("peer", id), ("peer_ca", "fed")]);
}

#[test]
fn invalid_crl_does_not_block_other_crls() {
    let prepare = |dir: &Path, ca: &DevCa| {
        write_empty_crl(dir, ca);
        let other = DevCa::generate().unwrap();
        fs::write(dir.join("crls/another.crl"), crl(&other, &[], SystemTime::now() + HOUR)).unwrap();
    };

    let node = node_with_crls(prepare, "");
    let revoked = node.svid("x");
    let mut open = node.connect_mtls(Some(&revoked), HTTPS_PORT).unwrap();
    assert_eq!(open.round_trip(ORDER).status, 200);

    node.write_file("crls/another.crl", b"half a li");
    node.wait_for_warning("another.crl");
    node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    assert!(open.read_response().is_err(), "the valid CRL should revoke the connection");
    node.expect_record(&[("kind", "connection"), ("verdict", "allow"), ("close", "peer_revoked")]);
}
