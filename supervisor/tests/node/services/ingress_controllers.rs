//! Pods whose forwarding headers all ports trust.

use std::io::Write;
use std::net::TcpStream;

use nova_proto::control::{AddressUpdate, Pod};
use nova_testkit::{HTTPS_PORT, NodeOptions, POD_A, dial, header, read_response};

use super::{Fixture, ORDER};

const RULE: &str = "  - {id: pods, tenant: t, from: {cidr: NET.112/28}, to: {workload: service-a, port: https}}\n";
const FIELDS: &str = "X-Forwarded-For: 203.0.113.9\r\nX-Forwarded-Proto: https\r\nX-Real-IP: 203.0.113.9\r\n\
    X-Forwarded-Host: evil.test\r\nX-Forwarded-Client-Cert: URI=spiffe://evil\r\n\r\n";

/// Returns an ordinary pod with the address `NET.n`, which is an ingress controller if it has `headers`.
fn pod(fixture: &Fixture, uid: &str, n: u8, headers: &[&str]) -> Pod {
    let trusted_headers = headers.iter().map(|name| (*name).to_owned()).collect();
    Pod { uid: uid.into(), tenant: "edge".into(), ips: vec![fixture.node.ip(n)], trusted_headers, ..Pod::default() }
}

fn upsert(fixture: &mut Fixture, pod: Pod) {
    fixture.update(AddressUpdate { upsert_pods: vec![pod], ..AddressUpdate::default() });
}

fn connect(fixture: &Fixture, n: u8) -> TcpStream {
    dial(&fixture.node.ip(n), &fixture.node.addr(21, HTTPS_PORT)).unwrap()
}

/// Sends [`FIELDS`], and returns whether the app got the trusted ones. It must never get the others.
#[track_caller]
fn is_trusted(fixture: &Fixture, client: &mut (impl std::io::Read + Write), host: &str) -> bool {
    client.write_all(format!("GET {ORDER} HTTP/1.1\r\nHost: {host}\r\n{FIELDS}").as_bytes()).unwrap();
    assert_eq!(read_response(client).unwrap().status, 200);

    let request = fixture.node.guest(POD_A).app.take_requests().concat();
    assert!(!request.contains("evil"), "{request}");
    if !request.contains("203.0.113.9") {
        assert_eq!(header(&request, "x-forwarded-proto").as_deref(), Some("http"), "{request}");
        return false;
    }

    assert!(header(&request, "x-forwarded-for").unwrap().starts_with("203.0.113.9, 127."), "{request}");
    assert_eq!(header(&request, "x-forwarded-proto").as_deref(), Some("https"), "{request}");
    assert_eq!(header(&request, "x-real-ip").as_deref(), Some("203.0.113.9"), "{request}");
    true
}

#[test]
fn trust_ends_with_pod() {
    let mut fixture = Fixture::start(NodeOptions::default().with_rules(RULE));
    let proxy = pod(&fixture, "proxy", 120, &["x-real-ip"]);
    upsert(&mut fixture, proxy);

    let mut client = connect(&fixture, 120);
    assert!(is_trusted(&fixture, &mut client, "a"));
    assert!(!is_trusted(&fixture, &mut connect(&fixture, 121), "a"));

    fixture.update(AddressUpdate { remove_pods: vec!["proxy".into()], ..AddressUpdate::default() });
    assert!(!is_trusted(&fixture, &mut client, "a"));
}

#[test]
fn reused_address_is_not_trusted() {
    let mut fixture = Fixture::start(NodeOptions::default().with_rules(RULE));
    for pod in [pod(&fixture, "proxy", 120, &["x-real-ip"]), pod(&fixture, "successor", 120, &[])] {
        upsert(&mut fixture, pod);
    }

    assert!(!is_trusted(&fixture, &mut connect(&fixture, 120), "a"));
}

#[test]
fn client_cert_header_is_never_trusted() {
    let mut fixture = Fixture::start(NodeOptions::default().with_rules(RULE));
    let proxy = pod(&fixture, "proxy", 120, &["x-forwarded-client-cert"]);
    upsert(&mut fixture, proxy);

    assert!(!is_trusted(&fixture, &mut connect(&fixture, 120), "a"));
}

#[test]
fn trusts_workload_only_with_its_certificate() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let call =
        |fixture: &Fixture| is_trusted(fixture, &mut fixture.dial("service-a", HTTPS_PORT).unwrap(), "service-a");
    assert!(!call(&fixture));

    for (workload, expected) in [("x", true), ("b", false)] {
        let proxy = pod(&fixture, "pod-x", 11, &["x-real-ip"]);
        upsert(&mut fixture, Pod { tenant: "t".into(), workload_id: workload.into(), ..proxy });
        assert_eq!(call(&fixture), expected, "{workload}");
    }
}
