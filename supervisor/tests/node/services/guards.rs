//! Services cannot redirect other traffic, and do not weaken the address checks.

use std::io::Read;
use std::net::UdpSocket;

use nova_proto::control::NodeAddresses;
use nova_proto::control::endpoint_update::Op;
use nova_testkit::{HTTPS_PORT, NodeOptions, POD_X, Upstream, client_hello, wait_until};

use super::{Fixture, ORDER, external_name, service};
use crate::names::support::{self, start_echo};

#[test]
fn service_never_captures_host_or_address_of_a_rule() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let servers = [fixture.node.addr(80, 5432), fixture.node.addr(70, 7000)].map(|address| start_echo(&address));

    // These would lead `tcp.test` and NET.70 to a Service that the caller has a rule for.
    let hostile = service("test/tcp", Some("10.96.0.5"), Vec::new());
    let own = service("t/test", None, vec![fixture.backend("service-a", &[70])]);
    fixture.upsert(vec![hostile, own]);

    for (host, port) in [("tcp.test", 5432), ("tcp.test.t.svc.k8s.test", 5432), (&fixture.node.ip(70), 7000)] {
        assert!(fixture.dial(host, port).is_some(), "{host}");
    }

    wait_until("the calls reach their hosts", || servers.each_ref().map(|server| server.accepted()) == [2, 1]);
    assert!(fixture.dial("tcp.test", HTTPS_PORT).is_none());
    fixture.node.expect_record(&[("reason", "no_grant"), ("dest_host", "tcp.test")]);
}

#[test]
fn added_rule_never_downgrades_mtls() {
    let rules = "
  - {id: pods, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, port: 8443}}
  - {id: cluster-ip, tenant: t, from: {workload: x}, to: {cidr: NET.92/32, port: 80}}
  - {id: short, tenant: t, from: {workload: x}, to: {external: web.t, port: 80}}
  - {id: pod, tenant: t, from: {workload: x}, to: {external: pod-81.web, port: 22}}
  - {id: outside, tenant: t, from: {workload: x}, to: {external: web.t.svc, port: 80, addresses: [NET.0/24]}}
  - {id: zone, tenant: t, from: {workload: x}, to: {external: '*.k8s.test', port: 80}, http: {methods: [GET]}}
";
    let mut fixture = Fixture::start(NodeOptions::default().with_rules(rules));
    let pod = fixture.start_pod("service-a", 81);
    let cluster_ip = fixture.node.ip(92);
    let mut web =
        service("t/web", Some(&cluster_ip), vec![fixture.backend("service-a", &[81]), fixture.backend("", &[82])]);
    web.backends[1].addresses[0].ready = false;
    fixture.upsert(vec![web, external_name("t/old", "web.t.svc.k8s.test")]);

    for host in [&cluster_ip, "web.t", "web.t.svc", "web.t.svc.k8s.test", "old.t.svc.k8s.test"] {
        assert_eq!(fixture.get(host, 80, "web", ORDER), 200, "{host}");
    }
    for host in [&fixture.node.ip(81), "pod-81.web", "pod-81.web.t.svc.k8s.test"] {
        assert_eq!(fixture.get(host, HTTPS_PORT, "web", ORDER), 200, "{host}");
        assert_eq!(fixture.get(host, HTTPS_PORT, "web", "/denied"), 403, "{host}");
    }
    assert_eq!(pod.log.requests().len(), 8);

    // The range still applies to a pod outside nova.
    let _outside = Upstream::http(&fixture.node.addr(82, HTTPS_PORT));
    assert_eq!(fixture.get(&fixture.node.ip(82), HTTPS_PORT, "web", "/denied"), 200);
}

#[test]
fn service_never_replaces_verified_host() {
    let rule = "
  - {id: public, tenant: t, from: {workload: x}, to: {external: web.t, port: 443}, http: {paths: [/public]}}
";
    let mut fixture = Fixture::start(NodeOptions::default().with_rules(rule));
    fixture.upsert(vec![service("t/web", Some("10.96.0.5"), vec![fixture.backend("service-a", &[21])])]);

    assert_eq!(fixture.get("web.t", 80, "web.t", ORDER), 403);
    fixture.node.expect_record(&[("reason", "l7_mismatch"), ("dest_host", "web.t")]);
    assert_eq!(fixture.get("web.t.svc", 80, "web", ORDER), 200);
}

#[test]
fn other_tenant_cannot_redirect_calls() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let _server = start_echo(&fixture.node.addr(80, 5432));
    let pod = fixture.start_pod("service-a", 81);
    let own = service("t/web", Some("10.96.0.5"), vec![fixture.backend("service-a", &[81])]);
    let claims = (0..40).map(|n| service(&format!("a/s{n}"), None, vec![fixture.backend("service-a", &[81])]));
    fixture.upsert(claims.chain([own, external_name("a/partner", "tcp.test")]).collect());
    assert!(fixture.dial("partner.a", 5432).is_none());
    assert_eq!(fixture.get(&fixture.node.ip(81), HTTPS_PORT, "web", ORDER), 200);
    assert_eq!(pod.log.requests().len(), 1);
}

#[test]
fn backend_must_present_its_identity() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let impostor = fixture.start_pod("b", 81);
    fixture.upsert(vec![service("t/web", Some("10.96.0.5"), vec![fixture.backend("service-a", &[81])])]);
    assert_eq!(fixture.get("web", 80, "web", ORDER), 502);
    fixture.node.expect_record(&[("reason", "upstream_identity"), ("dest_service", "t/web:80")]);
    assert!(impostor.log.requests().is_empty());
}

#[test]
fn range_does_not_cover_cluster_ips() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let _servers = [7000, 7001].map(|port| start_echo(&fixture.node.addr(91, port)));
    let ip = fixture.node.ip(91);
    assert!(fixture.dial(&ip, 7000).is_some());
    fixture.upsert(vec![service("other/admin", Some(&ip), Vec::new())]);
    assert!(fixture.dial(&ip, 7000).is_none());
    assert!(fixture.dial(&ip, 7001).is_some(), "a rule for exactly this address applies");
}

#[test]
fn external_name_allows_only_its_own_server_names() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let _server = start_echo(&fixture.node.addr(80, 5432));
    fixture.upsert(vec![external_name("t/db", "tcp.test")]);

    for (name, is_allowed) in [("tcp.test", true), ("db", true), ("db.t.svc.k8s.test", true), ("db.t", false)] {
        let mut link = fixture.dial("db", 5432).unwrap();
        let hello = client_hello(name);
        link.send(&hello);
        let mut echo = vec![0; hello.len()];
        assert_eq!(link.read_exact(&mut echo).is_ok() && echo == hello, is_allowed, "{name}");
    }
}

#[test]
fn node_addresses_are_own_addresses() {
    let rule = "\n  - {id: x-to-nodes, tenant: t, from: {workload: x}, to: {cidr: 10.255.0.0/16, port: 10250}}\n";
    let mut fixture = Fixture::start(NodeOptions::default().with_rules(rule));
    fixture.send(Op::NodeAddresses(NodeAddresses { addresses: vec!["10.255.0.1".into()] }));
    assert!(fixture.dial("10.255.0.1", 10250).is_none());
    fixture.node.expect_record(&[("reason", "address_forbidden"), ("detail", "own_address")]);
}

#[test]
fn sends_dns_queries_from_workload_address() {
    let resolver = "servers = [\"NET.53:5353\"]\nbind = \"workload\"\ntimeout = \"60s\"";
    let fixture = Fixture::start(NodeOptions { resolver, ..support::options() });
    let server = UdpSocket::bind(fixture.node.addr(53, 5353)).unwrap();
    server.set_read_timeout(Some(nova_testkit::node::fake_agent::SESSION_TIMEOUT)).unwrap();
    let mut link = fixture.node.connect_proxy(POD_X);
    link.send("CONNECT a.dns.test:8080 HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(server.recv_from(&mut [0; 512]).unwrap().1.ip().to_string(), fixture.node.ip(11));
}
