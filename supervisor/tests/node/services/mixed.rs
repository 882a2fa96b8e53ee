//! Ports and Services with clients and replicas both inside and outside nova.

use std::io::{Read, Write};
use std::net::TcpStream;

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{AddressUpdate, Pod};
use nova_testkit::metrics::get_from;
use nova_testkit::namespaces::enter_netns_with_loopback;
use nova_testkit::node::fake_agent::{address_table, listed_pod};
use nova_testkit::{
    HTTPS_PORT, NodeOptions, POD_A, RAW_PORT, Upstream, client_hello, decision_input, dial, read_response_with,
    serve_echo,
};

use super::{Fixture, ORDER, service};

const WRAPPED_PORT: u16 = 7443;
const RULES: &str = "
  - {id: range-https, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: https}}
  - {id: range-wrapped, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: wrapped}}
  - {id: x-raw, tenant: t, from: {workload: x}, to: {workload: service-a, port: raw}}
  - id: scraper
    tenant: t
    from: {ordinary_pods: {namespace: ops, labels: {app: pod-120}}}
    to: {workload: service-a, port: https}
  - {id: web, tenant: t, from: {workload: x}, to: {external: web.t.svc, port: 80, addresses: [NET.92/32]}}
";

fn start() -> Fixture {
    Fixture::start(NodeOptions::default().with_rules(RULES))
}

/// Sends a plaintext request from `NET.from`.
fn status(fixture: &Fixture, from: u8) -> Option<u16> {
    let response = get_from(&fixture.node.ip(from), &fixture.node.addr(21, HTTPS_PORT), "/metrics");
    response.ok().map(|response| response.status)
}

fn connect_outside(fixture: &Fixture, port: u16) -> TcpStream {
    dial(&fixture.node.ip(100), &fixture.node.addr(21, port)).unwrap()
}

#[track_caller]
fn expect(stream: &mut impl Read, expected: &[u8]) {
    let mut received = vec![0; expected.len()];
    stream.read_exact(&mut received).unwrap();
    assert_eq!(received, expected);
}

#[test]
fn http_port_serves_both_kinds() {
    let fixture = start();

    assert_eq!(status(&fixture, 100), Some(200));
    assert_eq!(status(&fixture, 130), None);
    assert_eq!(fixture.get("service-a", HTTPS_PORT, "service-a:8443", ORDER), 200);
}

#[test]
fn server_can_speak_first() {
    let fixture = start();
    fixture.node.guest(POD_A).serve(|mut link, _| _ = link.write_all(b"220 ready"));

    for port in [WRAPPED_PORT, RAW_PORT] {
        expect(&mut connect_outside(&fixture, port), b"220 ready");
        expect(&mut fixture.dial("service-a", port).unwrap(), b"220 ready");
    }
}

#[test]
fn passes_fragmented_app_tls() {
    let fixture = start();
    fixture.node.guest(POD_A).serve(serve_echo);
    let hello = client_hello("app.test");

    for port in [WRAPPED_PORT, RAW_PORT] {
        let mut client = connect_outside(&fixture, port);
        for chunk in hello.chunks(7) {
            client.write_all(chunk).unwrap();
        }
        expect(&mut client, &hello);
    }
}

#[test]
fn selects_ordinary_pods() {
    let mut fixture = start();
    fixture.add_pods("ops", "", &[120, 121]);

    assert_eq!(status(&fixture, 120), Some(200));
    assert_eq!(status(&fixture, 121), None);

    let denial = fixture.node.expect_record(&[("direction", "ingress"), ("reason", "no_grant")]);
    assert_eq!(decision_input(&denial)["peer_pod"]["labels"]["app"], "pod-121");
}

/// Replaces the labels of the pod at `NET.120`, or removes the pod if there are none.
fn relabel(fixture: &mut Fixture, labels: &[(&str, &str)]) {
    let pod = Pod {
        uid: "scraper".into(),
        tenant: "ops".into(),
        ips: vec![fixture.node.ip(120)],
        labels: labels.iter().map(|&(name, value)| (name.into(), value.into())).collect(),
        ..Pod::default()
    };

    let remove_pods = vec![pod.uid.clone()];
    let upsert_pods = if labels.is_empty() { Vec::new() } else { vec![pod] };
    fixture.update(AddressUpdate { remove_pods, upsert_pods, ..AddressUpdate::default() });
}

#[test]
fn closes_connection_of_deselected_pod() {
    let scrape = |client: &mut TcpStream| {
        client.write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").ok()?;
        read_response_with(client, false).ok().map(|response| response.status)
    };

    for labels in [&[("app", "other")][..], &[]] {
        let mut fixture = start();
        relabel(&mut fixture, &[("app", "pod-120")]);
        let mut client = dial(&fixture.node.ip(120), &fixture.node.addr(21, HTTPS_PORT)).unwrap();
        assert_eq!(scrape(&mut client), Some(200));

        relabel(&mut fixture, &[("app", "pod-120"), ("role", "leader")]);
        assert_eq!(scrape(&mut client), Some(200), "the rule still selects the pod");

        relabel(&mut fixture, labels);
        fixture.node.expect_record(&[("direction", "ingress"), ("close", "policy_revoked")]);
        assert_eq!(scrape(&mut client), None);
    }
}

#[test]
fn workload_gains_no_outside_rule() {
    let mut fixture = start();
    fixture.add_pods("u", "client", &[100]);
    fixture.add_pods("ops", "", &[100]);

    assert_eq!(status(&fixture, 100), None);
    assert_eq!(status(&fixture, 101), Some(200));
}

#[test]
fn replica_gains_no_outside_rule() {
    let mut fixture = start();
    let pending = Pod { ready: Some(false), ..listed_pod("u/pending", &fixture.node.ip(101)) };
    fixture.send(Op::Addresses(address_table(vec![listed_pod("u/ready", &fixture.node.ip(100)), pending])));

    assert_eq!([100, 101, 102].map(|from| status(&fixture, from)), [None, None, Some(200)]);
}

#[test]
fn range_never_reaches_workload() {
    let mut fixture = start();
    let server = Upstream::http(&fixture.node.addr(70, 7000));
    fixture.add_pods("u", "db", &[70]);

    assert!(fixture.dial(&fixture.node.ip(70), 7000).is_none());
    fixture.node.expect_record(&[("reason", "address_forbidden"), ("detail", "nova_pod")]);
    assert_eq!(server.accepted(), 0);
}

#[test]
#[ignore = "needs user namespaces"]
fn balances_across_both_kinds() {
    if !enter_netns_with_loopback(&balances_across_both_kinds) {
        return;
    }

    let mut fixture = start();
    let moved = fixture.start_pod("service-a", 81);
    let ordinary = Upstream::http(&fixture.node.addr(82, HTTPS_PORT));
    let cluster_ip = Upstream::http(&fixture.node.addr(92, 80));
    let backends = vec![fixture.backend("service-a", &[81]), fixture.backend("", &[82])];
    fixture.upsert(vec![service("t/web", Some(&fixture.node.ip(92)), backends)]);

    for _ in 0..80 {
        assert_eq!(fixture.get("web", 80, "web", ORDER), 200);
    }
    assert!(!moved.log.requests().is_empty() && ordinary.accepted() > 0);
    assert_eq!(cluster_ip.accepted(), 0);
}

#[test]
#[ignore = "needs user namespaces"]
fn failed_handshake_sends_no_plaintext() {
    if !enter_netns_with_loopback(&failed_handshake_sends_no_plaintext) {
        return;
    }

    let mut fixture = start();
    let _impostor = fixture.start_pod("b", 81);
    let cluster_ip = Upstream::http(&fixture.node.addr(92, 80));
    fixture.upsert(vec![service("t/web", Some(&fixture.node.ip(92)), vec![fixture.backend("service-a", &[81])])]);

    assert_eq!(fixture.get("web", 80, "web", ORDER), 502);
    assert_eq!(cluster_ip.accepted(), 0);
}

#[test]
fn reaches_pod_without_service() {
    let mut fixture = start();
    let _pod = fixture.start_pod("service-a", 81);
    fixture.add_pods("t", "service-a", &[81]);

    let address = fixture.node.ip(81);
    for host in [format!("{}.t.pod.k8s.test", address.replace('.', "-")), address] {
        assert_eq!(fixture.get(&host, HTTPS_PORT, "pod", ORDER), 200, "{host}");
    }
}

#[test]
fn affinity_keeps_one_replica() {
    let mut fixture = start();
    let pods = [81, 82].map(|n| fixture.start_pod("service-a", n));
    let mut web = service("t/web", Some("10.96.0.5"), vec![fixture.backend("service-a", &[81, 82])]);
    web.client_affinity = true;
    fixture.upsert(vec![web]);

    for _ in 0..20 {
        assert_eq!(fixture.get("web", 80, "web", ORDER), 200);
    }
    assert!(pods.iter().any(|pod| pod.log.requests().len() == 20));
}
