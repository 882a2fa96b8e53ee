//! Callers whose certificate ends, is taken back, or names them otherwise than by a SPIFFE ID, against the real program.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_proto::ids::SpiffeId;
use nova_supervisor::identity::{DevCa, IssuedCertificate};
use nova_testkit::h2::{Event, NO_ERROR};
use nova_testkit::{POD_A, HTTPS_PORT, Node, NodeOptions, RULES, TlsClient, dial, has_fields, issue_cert, read_request, rows, wait_until};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber, date_time_ymd};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::json;
use x509_parser::prelude::{FromDer, X509Certificate};

const MTLS_TCP_PORT: u16 = 7443;
const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
const HOUR: Duration = Duration::from_secs(3600);

/// How many seconds a certificate is good for that is to end soon: enough to connect and to ask on a busy machine.
const SHORT_TTL_SECS: u64 = 8;

/// An SVID of `x` that ends in `seconds`.
fn svid_expiring_in(node: &Node, seconds: u64) -> IssuedCertificate {
    let x = SpiffeId::new("spiffe://dev.invalid/t/t/w/x").expect("an ID");
    node.ca.issue(&x, "x.t.nova", Duration::from_secs(seconds)).expect("issued")
}

fn node_with_grace(grace: &str) -> Node {
    Node::start_with(NodeOptions { identity: format!("peer_grace = \"{grace}\"\n"), ..NodeOptions::default() })
}

#[test]
fn closes_tcp_stream_after_expiry_grace() {
    let node = node_with_grace("1s");
    let mut short_lived = node.connect_mtls(Some(&svid_expiring_in(&node, SHORT_TTL_SECS)), MTLS_TCP_PORT).expect("valid yet");
    let mut long_lived = node.connect_mtls(Some(&node.svid("x")), MTLS_TCP_PORT).expect("valid");
    assert_eq!(short_lived.round_trip(ORDER).status, 200);
    assert_eq!(long_lived.round_trip(ORDER).status, 200);
    assert!(short_lived.read_response().is_err(), "it is closed without a byte");
    let record = node.wait_for_record(|record| has_fields(record, &[("kind", "close"), ("close", "peer_expired")]));
    assert!(has_fields(&record, &[("verdict", "allow"), ("workload", "service-a")]), "{record}");
    assert_eq!(long_lived.round_trip(ORDER).status, 200, "another caller's stream goes on");
    // And with that certificate nobody comes back.
    let expired = svid_expiring_in(&node, 1);
    wait_until("it has ended", || {
        node.connect_mtls(Some(&expired), HTTPS_PORT)
            .and_then(|mut tls| {
                tls.send(ORDER);
                tls.read_response()
            })
            .is_err()
    });
}

#[test]
fn finishes_response_within_expiry_grace() {
    let node = node_with_grace("15s");
    let resume_app = node.guest(POD_A).serve_split_response();
    let client_cert = svid_expiring_in(&node, SHORT_TTL_SECS);
    let expiry = SystemTime::now() + Duration::from_secs(SHORT_TTL_SECS + 1);
    let mut tls = node.connect_mtls(Some(&client_cert), HTTPS_PORT).expect("valid yet");
    let mut idle = node.connect_mtls(Some(&client_cert), HTTPS_PORT).expect("valid yet");
    tls.send(ORDER);
    // An idle connection of the same caller is closed at the end: nothing of it is open.
    assert!(idle.read_response().is_err());
    assert!(SystemTime::now() < expiry + Duration::from_secs(8), "at the end, not at the end of the grace");
    resume_app.send(()).expect("the app waits");
    assert_eq!(tls.read_response().expect("whole").text(), "first-last");
    assert!(tls.read_response().is_err(), "no further request on it");
    node.wait_for_records(2, |record| has_fields(record, &[("kind", "connection"), ("close", "peer_expired")]));
    node.wait_for_record(|record| has_fields(record, &[("kind", "request"), ("verdict", "allow"), ("close", "done")]));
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
    let mut tls = node.connect_mtls(Some(&svid_expiring_in(&node, SHORT_TTL_SECS)), HTTPS_PORT).expect("valid yet");
    tls.send(ORDER);
    assert!(tls.read_response().is_err(), "cut");
    node.wait_for_record(|record| has_fields(record, &[("kind", "request"), ("close", "peer_expired")]));
}

#[test]
fn sends_goaway_on_peer_expiry() {
    let node = node_with_grace("15s");
    let resume_app = node.guest(POD_A).serve_split_response();
    let mut h2 = node.connect_h2(&svid_expiring_in(&node, SHORT_TTL_SECS), HTTPS_PORT);
    h2.request(1, "GET", "/v1/orders/42");
    let (mut body, mut got_goaway) = (Vec::new(), false);
    loop {
        match h2.next_event().expect("a frame") {
            Event::GoAway { code, .. } => {
                assert_eq!(code, NO_ERROR);
                // Only now: whoever is told to go away may still get what was on its way.
                if !std::mem::replace(&mut got_goaway, true) {
                    resume_app.send(()).expect("the app waits");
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
    node.wait_for_record(|record| has_fields(record, &[("kind", "connection"), ("close", "peer_expired")]));
}

/// A revocation list of `ca`, as PEM.
fn crl(ca: &DevCa, revoked: &[&IssuedCertificate], next_update: SystemTime) -> String {
    let date = |time: SystemTime| date_time_ymd(1970, 1, 1) + time.duration_since(UNIX_EPOCH).expect("after 1970");
    let entry = |issued: &&IssuedCertificate| {
        let (_, parsed) = X509Certificate::from_der(&issued.chain[0]).expect("a certificate");
        rcgen::RevokedCertParams {
            serial_number: SerialNumber::from_slice(parsed.raw_serial()),
            revocation_time: date(SystemTime::now()),
            reason_code: None,
            invalidity_date: None,
        }
    };
    let params = rcgen::CertificateRevocationListParams {
        this_update: date(next_update - 2 * HOUR),
        next_update: date(next_update),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: revoked.iter().map(entry).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    params.signed_by(&issuer(ca)).expect("signed").pem().expect("PEM")
}

/// The dev CA as another program would use it.
fn issuer(ca: &DevCa) -> Issuer<'static, KeyPair> {
    let pem = ca.to_pem().expect("PEM");
    let key = &pem[pem.find("-----BEGIN PRIVATE").expect("a key")..];
    Issuer::new(ca_params(ca), KeyPair::from_pem(key).expect("PKCS#8"))
}

/// What its certificate says.
fn ca_params(ca: &DevCa) -> CertificateParams {
    use rustls::pki_types::pem::PemObject;
    let der = CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).expect("a certificate");
    let (_, parsed) = X509Certificate::from_der(&der).expect("a certificate");
    let name = parsed.subject().iter_common_name().next().expect("a name").as_str().expect("text").to_owned();
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn node_with_crls(prepare: fn(&Path, &DevCa), extra_config: &str) -> Node {
    Node::start_with(NodeOptions { identity: format!("crls = [\"crls\"]\n{extra_config}"), prepare, ..NodeOptions::default() })
}

fn write_empty_crl(dir: &Path, ca: &DevCa) {
    fs::create_dir(dir.join("crls")).expect("made");
    fs::write(dir.join("crls/own.crl"), crl(ca, &[], SystemTime::now() + HOUR)).expect("written");
}

#[test]
fn disconnects_and_rejects_revoked_peer() {
    let node = node_with_crls(write_empty_crl, "");
    let (revoked, valid) = (node.svid("x"), node.svid("x"));
    let mut stream = node.connect_mtls(Some(&revoked), MTLS_TCP_PORT).expect("connected");
    let mut http = node.connect_mtls(Some(&revoked), HTTPS_PORT).expect("connected");
    let mut other = node.connect_mtls(Some(&valid), MTLS_TCP_PORT).expect("connected");
    for tls in [&mut stream, &mut http, &mut other] {
        assert_eq!(tls.round_trip(ORDER).status, 200);
    }
    node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    assert!(stream.read_response().is_err() && http.read_response().is_err(), "cut without a byte");
    node.wait_for_record(|record| has_fields(record, &[("kind", "close"), ("close", "peer_revoked")]));
    node.wait_for_record(|record| has_fields(record, &[("kind", "connection"), ("verdict", "allow"), ("close", "peer_revoked")]));
    assert_eq!(other.round_trip(ORDER).status, 200, "the same workload with another certificate goes on");
    let reconnect = node.connect_mtls(Some(&revoked), HTTPS_PORT).and_then(|mut tls| {
        let _ = tls.write_all(ORDER.as_bytes());
        tls.read_response()
    });
    assert!(reconnect.is_err());
    let record = node.wait_for_record(|record| has_fields(record, &[("verdict", "deny"), ("reason", "peer_revoked")]));
    assert!(has_fields(&record, &[("kind", "connection"), ("detail", "peer_revoked")]), "{record}");
}

#[test]
fn lookalike_ca_does_not_bypass_revocation() {
    let node = node_with_crls(write_empty_crl, "");
    // A CA that anybody can make: it is called like ours, and has ended.
    let mut lookalike = ca_params(&node.ca);
    lookalike.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    (lookalike.not_before, lookalike.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2021, 1, 1));
    let lookalike = lookalike.self_signed(&KeyPair::generate().expect("a key")).expect("signed");
    let mut revoked = node.svid("x");
    revoked.chain.push(lookalike.into());
    let mut open = node.connect_mtls(Some(&revoked), HTTPS_PORT).expect("connected");
    assert_eq!(open.round_trip(ORDER).status, 200);
    // The old list stays in the folder, and is still valid.
    node.write_file("crls/new.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    assert!(open.read_response().is_err(), "cut");
    node.wait_for_record(|record| has_fields(record, &[("kind", "connection"), ("verdict", "allow"), ("close", "peer_revoked")]));
    let reconnect = node.connect_mtls(Some(&revoked), HTTPS_PORT).and_then(|mut tls| {
        let _ = tls.write_all(ORDER.as_bytes());
        tls.read_response()
    });
    assert!(reconnect.is_err());
    node.wait_for_record(|record| has_fields(record, &[("verdict", "deny"), ("reason", "peer_revoked")]));
}

#[test]
fn keeps_previous_crl_on_parse_error() {
    let node = node_with_crls(write_empty_crl, "");
    let revoked = node.svid("x");
    node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    let is_rejected = |client_cert: &IssuedCertificate| {
        let result = node.connect_mtls(Some(client_cert), HTTPS_PORT).and_then(|mut tls| {
            let _ = tls.write_all(ORDER.as_bytes());
            tls.read_response()
        });
        result.is_err()
    };
    wait_until("it is revoked", || is_rejected(&revoked));
    node.write_file("crls/own.crl", b"-----BEGIN X509 CRL-----\nAAAA\n");
    wait_until("the broken list is noticed", || node.warnings().contains("own.crl"));
    assert!(is_rejected(&revoked), "the old list is in force");
    assert_eq!(node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected").round_trip(ORDER).status, 200);
}

#[test]
fn keeps_crl_until_superseded() {
    for is_removed in [true, false] {
        let node = node_with_crls(write_empty_crl, "");
        let revoked = node.svid("x");
        let is_rejected = || {
            let result = node.connect_mtls(Some(&revoked), HTTPS_PORT).and_then(|mut tls| {
                let _ = tls.write_all(ORDER.as_bytes());
                tls.read_response()
            });
            result.is_err()
        };
        node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
        wait_until("it is revoked", is_rejected);
        if is_removed {
            fs::remove_file(node.dir.path().join("crls/own.crl")).expect("removed");
        } else {
            node.write_file("crls/own.crl", crl(&node.ca, &[], SystemTime::now() + HOUR / 2).as_bytes());
        }
        wait_until("that is told", || node.warnings().contains("was removed"));
        assert!(is_rejected());
        node.write_file("crls/new.crl", crl(&node.ca, &[], SystemTime::now() + HOUR).as_bytes());
        wait_until("it is good again", || !is_rejected());
        wait_until("nothing is wrong", || !node.warnings().contains("was removed"));
    }
}

#[test]
fn stale_crl_rejects_all_peers_of_ca() {
    let node = node_with_crls(write_empty_crl, "crl_grace = \"1ms\"\n");
    let mut open = node.connect_mtls(Some(&node.svid("x")), MTLS_TCP_PORT).expect("connected");
    assert_eq!(open.round_trip(ORDER).status, 200);
    node.write_file("crls/own.crl", crl(&node.ca, &[], SystemTime::now() - Duration::from_secs(5)).as_bytes());
    assert!(open.read_response().is_err(), "and cuts who is connected");
    wait_until("it is told", || node.warnings().contains("peers of its CA are refused"));
    let result = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).and_then(|mut tls| {
        let _ = tls.write_all(ORDER.as_bytes());
        tls.read_response()
    });
    assert!(result.is_err());
    node.wait_for_record(|record| has_fields(record, &[("reason", "peer_untrusted"), ("detail", "revocation_unknown")]));
}

/// A certificate of `ca` without a SPIFFE ID.
fn issue_without_spiffe_id(ca: &DevCa, dns: &[&str], cn: &str) -> (Vec<CertificateDer<'static>>, KeyPair) {
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Partner");
    params.distinguished_name.push(DnType::CommonName, cn);
    params.subject_alt_names = dns.iter().map(|name| SanType::DnsName((*name).try_into().expect("ASCII"))).collect();
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2090, 1, 1);
    (vec![params.signed_by(&key, &issuer(ca)).expect("signed").into()], key)
}

fn call_as(
    node: &Node,
    (chain, key): (Vec<CertificateDer<'static>>, KeyPair),
) -> std::io::Result<nova_testkit::HttpResponse> {
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let tcp = dial(&node.ip(99), &format!("{}:{HTTPS_PORT}", node.ip(21))).expect("connected");
    let mut tls = TlsClient::handshake(tcp, nova_testkit::client_config_with_cert(chain, key), "service-a.t.nova")?;
    tls.write_all(ORDER.as_bytes())?;
    tls.read_response()
}

#[test]
fn matches_partner_by_dns_name_or_cn() {
    let by_dns = json!({"from": {"uri": null, "dns": "*.partner.example"}});
    let rules = rows::edit_rule(RULES, "partner-to-a", by_dns);
    let by_cn = "  - {id: by-cn, tenant: t, from: {external_ca: partner-ca, cn: gw-7}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}\n";
    let node = Node::start_with(NodeOptions { rules: format!("{rules}{by_cn}"), ..NodeOptions::default() });
    // Names that no rule asks for, and the right names from a CA that nobody knows.
    assert!(call_as(&node, issue_without_spiffe_id(&node.partner_ca, &["partner.example.evil.test"], "gw-8")).is_err());
    assert!(call_as(&node, issue_without_spiffe_id(&node.web_ca, &["gw.partner.example"], "gw-7")).is_err());
    assert!(call_as(&node, issue_without_spiffe_id(&node.ca, &["gw.partner.example"], "gw-7")).is_err());
    node.wait_for_record(|record| {
        has_fields(record, &[("verdict", "deny"), ("reason", "no_grant"), ("peer", "dns:partner.example.evil.test")])
    });
    node.wait_for_records(2, |record| {
        has_fields(record, &[("verdict", "deny"), ("reason", "peer_untrusted"), ("detail", "unknown_issuer")])
    });
    assert!(node.guest(POD_A).app.requests().is_empty());

    assert_eq!(call_as(&node, issue_without_spiffe_id(&node.partner_ca, &["gw.partner.example"], "a;\"b")).expect("answered").status, 200);
    assert_eq!(call_as(&node, issue_without_spiffe_id(&node.partner_ca, &[], "gw-7")).expect("answered").status, 200);
    let requests = node.guest(POD_A).app.requests();
    let xfcc = |request: &String| nova_testkit::header(request, "x-forwarded-client-cert").expect("set by us");
    let (first, second) = (xfcc(&requests[0]), xfcc(&requests[1]));
    assert!(first.starts_with("By=spiffe://dev.invalid/t/t/w/service-a;Hash="), "{first}");
    assert!(first.ends_with(r#";Subject="CN=a\\;\\\"b,O=Partner";DNS=gw.partner.example"#), "{first}");
    assert!(second.ends_with(r#";Subject="CN=gw-7,O=Partner""#), "{second}");
    let record = node.wait_for_record(|record| has_fields(record, &[("kind", "request"), ("rule", "by-cn")]));
    assert!(has_fields(&record, &[("peer", "cn:gw-7"), ("peer_ca", "partner-ca")]), "{record}");
    assert_eq!(nova_testkit::decision_input(&record)["peer_cn"], "gw-7", "{record}");
}

#[test]
fn requires_spiffe_id_without_name_rules() {
    let node = Node::start();
    assert!(call_as(&node, issue_without_spiffe_id(&node.partner_ca, &["gw.partner.example"], "gw-7")).is_err());
    node.wait_for_record(|record| has_fields(record, &[("reason", "peer_untrusted"), ("detail", "bad_san")]));
}

#[test]
fn reloads_federated_bundle() {
    let fed = json!({
        "external_cas": {"partner-ca": {"name": "fed"}},
        "rules": {"partner-to-a": {"from": {"external_ca": "fed", "uri": "spiffe://fed.test/*"}}},
    });
    let node = Node::start_with(NodeOptions {
        rules: rows::edit(RULES, fed),
        identity: "federated = [{trust_domain = \"fed.test\", bundle = \"fed.pem\", name = \"fed\"}]\n".to_owned(),
        prepare: |dir, _| {
            let fed = DevCa::generate().expect("a CA");
            fs::write(dir.join("fed.pem"), fed.certificate_pem()).expect("written");
            fs::write(dir.join("fed-ca.pem"), fed.to_pem().expect("PEM").as_bytes()).expect("written");
        },
        ..NodeOptions::default()
    });
    let id = "spiffe://fed.test/billing";
    let old_ca = DevCa::from_pem(&fs::read(node.dir.path().join("fed-ca.pem")).expect("there")).expect("a CA");
    let request_as = |ca: &DevCa, port: u16| {
        node.connect_mtls(Some(&issue_cert(ca, id, "billing.fed.test")), port).and_then(|mut tls| {
            tls.write_all(ORDER.as_bytes())?;
            let response = tls.read_response()?;
            Ok((tls, response.status))
        })
    };
    // The rules' own CA of that name does not vouch for the domain: its bundle on this node does.
    assert!(request_as(&node.partner_ca, HTTPS_PORT).is_err());
    node.wait_for_record(|record| has_fields(record, &[("reason", "peer_untrusted"), ("detail", "own_domain_from_foreign_ca")]));
    let (mut open, status) = request_as(&old_ca, HTTPS_PORT).expect("answered");
    assert_eq!(status, 200);
    let new_ca = DevCa::generate().expect("a CA");
    node.write_file("fed.pem", new_ca.certificate_pem().as_bytes());
    assert!(open.read_response().is_err(), "whoever only the old bundle knew is cut");
    assert_eq!(request_as(&new_ca, HTTPS_PORT).expect("answered").1, 200);
    assert!(request_as(&old_ca, HTTPS_PORT).is_err());
    let record = node.wait_for_records(2, |record| has_fields(record, &[("kind", "request"), ("verdict", "allow")])).remove(0);
    assert!(has_fields(&record, &[("peer", id), ("peer_ca", "fed")]), "{record}");
}

#[test]
fn invalid_crl_does_not_block_other_crls() {
    let node = node_with_crls(
        |dir, ca| {
            write_empty_crl(dir, ca);
            let other = DevCa::generate().expect("a CA");
            fs::write(dir.join("crls/another.crl"), crl(&other, &[], SystemTime::now() + HOUR)).expect("written");
        },
        "",
    );
    let revoked = node.svid("x");
    let mut open = node.connect_mtls(Some(&revoked), HTTPS_PORT).expect("connected");
    assert_eq!(open.round_trip(ORDER).status, 200);
    node.write_file("crls/another.crl", b"half a li");
    wait_until("the broken list is noticed", || node.warnings().contains("another.crl"));
    node.write_file("crls/own.crl", crl(&node.ca, &[&revoked], SystemTime::now() + HOUR).as_bytes());
    assert!(open.read_response().is_err(), "revoked by the good list");
    node.wait_for_record(|record| has_fields(record, &[("kind", "connection"), ("verdict", "allow"), ("close", "peer_revoked")]));
}
