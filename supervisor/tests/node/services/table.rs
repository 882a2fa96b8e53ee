//! A platform's address table: pods and subnets without Services, and the time before it is complete.

use std::io::Write;
use std::thread;

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{AddressUpdate, Pod, Snapshot, Subnets};
use nova_testkit::metrics::get_from;
use nova_testkit::node::fake_agent::{Session, address_table, listed_pod, snapshot, snapshot_with_addresses};
use nova_testkit::node::pair::SecondSupervisor;
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, Upstream, read_response, serve_echo, wait_until};
use serde_json::json;

use super::{Fixture, ORDER, cluster_snapshot};
use crate::instances::failover::rejects_guest;

const RULES: &str = "
  - {id: from-range, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: https}}
";

/// Starts a node whose agent has announced an address table, but has not sent it.
fn start() -> Fixture {
    Fixture::start_with(NodeOptions::default().with_rules(RULES), snapshot_with_addresses)
}

fn send_table(fixture: &mut Fixture, subnets: &[&str], pods: Vec<Pod>) {
    let cidrs = subnets.iter().map(|subnet| fixture.node.template(subnet)).collect();
    fixture.send(Op::Addresses(AddressUpdate { subnets: Some(Subnets { cidrs }), ..address_table(pods) }));
}

/// Returns whether a plaintext request from `NET.from` reaches `service-a`.
fn is_admitted(node: &Node, from: u8) -> bool {
    get_from(&node.ip(from), &node.addr(21, HTTPS_PORT), "/").is_ok_and(|response| response.status == 200)
}

fn request(authority: &str, path: &str) -> String {
    format!("GET http://{authority}{path} HTTP/1.1\r\nHost: {authority}\r\n\r\n")
}

fn get(node: &Node, authority: &str, path: &str) -> u16 {
    node.send_egress(request(authority, path)).status
}

#[test]
fn calls_local_and_listed_pods_by_address() {
    let mut fixture = Fixture::start_with(NodeOptions::default(), snapshot);
    let local = fixture.node.addr(31, HTTPS_PORT);
    assert_eq!(get(&fixture.node, &local, "/b"), 200, "an endpoint needs no entry");

    let pod = fixture.start_pod("b", 81);
    let remote = fixture.node.addr(81, HTTPS_PORT);
    assert_eq!(get(&fixture.node, &remote, "/b"), 403);

    // An endpoint is certain, so the second entry is ignored.
    let pods = vec![listed_pod("t/b", &fixture.node.ip(81)), listed_pod("t/service-a", &fixture.node.ip(31))];
    send_table(&mut fixture, &[], pods);
    assert_eq!([&remote, &local].map(|authority| get(&fixture.node, authority, "/b")), [200, 200]);
    assert_eq!(pod.log.requests().len(), 1);
}

#[test]
fn range_never_applies_in_subnet() {
    let mut fixture = start();
    let ordinary = |n| Pod { workload_id: String::new(), ..listed_pod("ops/none", &fixture.node.ip(n)) };
    let claims = vec![ordinary(65), ordinary(97)];
    send_table(&mut fixture, &["NET.64/30", "NET.96/30"], claims);

    let node = &fixture.node;
    assert_eq!([96, 97, 99, 100].map(|from| is_admitted(node, from)), [false, false, false, true]);

    let servers = [64, 65, 67, 68].map(|n| Upstream::http(&node.addr(n, 7000)));
    assert_eq!(servers.each_ref().map(|server| get(node, &server.address, "/")), [403, 403, 403, 200]);
    assert_eq!(servers.each_ref().map(Upstream::accepted), [0, 0, 0, 1]);
    node.expect_records(3, &[("reason", "address_forbidden"), ("detail", "nova_pod")]);

    let explain = |args: &[&str]| String::from_utf8(node.cli(&[&["explain"], args].concat()).stdout).unwrap();
    let to = |n| explain(&[&format!("x -> {}", node.addr(n, 7000))]);
    assert!(to(64).contains("deny (address_forbidden") && to(68).contains("allow"), "{}", to(64));

    let ingress = ["--direction", "ingress", "--target", "t/service-a", "--port", "https", "--src-ip"];
    let from = |n| explain(&[&ingress[..], &[&node.ip(n)]].concat());
    assert!(from(96).contains("deny (no_client_cert") && from(100).contains("allow"), "{}", from(96));
}

#[test]
fn later_claim_hides_no_pod() {
    let mut fixture = start();
    let _pod = fixture.start_pod("b", 81);
    let claims = ["t/b", "u/stale"].map(|workload| listed_pod(workload, &fixture.node.ip(81)));
    send_table(&mut fixture, &[], claims.to_vec());

    assert_eq!(get(&fixture.node, &fixture.node.addr(81, HTTPS_PORT), "/b"), 200);
}

#[test]
fn only_decisions_by_address_need_table() {
    let fixture = start();
    let node = &fixture.node;
    let server = Upstream::http(&node.addr(70, 7000));
    let private = Upstream::http(&node.addr(80, 8080));
    node.wait_for_warning("has not completed its address table");

    assert_eq!(fixture.get("service-a", HTTPS_PORT, "service-a:8443", ORDER), 200);
    assert_eq!(get(node, &node.addr(21, HTTPS_PORT), ORDER), 200);

    thread::scope(|scope| {
        scope.spawn(|| assert!(!is_admitted(node, 100)));
        scope.spawn(|| assert_eq!(get(node, "plain.test:8080", "/"), 502));
        scope.spawn(|| {
            let connect = format!("CONNECT {} HTTP/1.1\r\nHost: b\r\n\r\n", node.addr(81, HTTPS_PORT));
            assert_eq!(node.send_egress(connect).status, 502);
        });
        assert_eq!(get(node, &server.address, "/"), 502);
    });
    assert_eq!([&server, &private].map(Upstream::accepted), [0, 0]);

    node.expect_record(&[("direction", "ingress"), ("detail", "no_address_table")]);
    node.expect_records(3, &[("direction", "egress"), ("detail", "no_address_table")]);
}

#[test]
fn wildcard_gets_no_service_before_table() {
    let rule = "\n  - {id: all, tenant: t, from: {workload: x}, to: {external: '*', port: 8080}, tls: none}\n";
    let options = NodeOptions::default().with_rules(rule).with_host("web.shop", "NET.80");
    let fixture = Fixture::start_with(options, |endpoints| {
        Op::Snapshot(Snapshot { sends_addresses: true, ..cluster_snapshot(endpoints) })
    });

    assert_eq!(get(&fixture.node, "web.shop:8080", "/"), 502);
    let record = fixture.node.expect_record(&[("dest_host", "web.shop"), ("detail", "no_address_table")]);
    assert_ne!(record["rule"], "all", "the wildcard must not be consulted");

    // A rule has this name, once its search domain is removed.
    assert_eq!(fixture.get("service-a.t.nova.t.svc.k8s.test", HTTPS_PORT, "service-a:8443", ORDER), 200);
}

#[test]
fn call_waits_for_first_table() {
    let mut fixture = start();
    let _pod = fixture.start_pod("b", 81);
    let remote = fixture.node.addr(81, HTTPS_PORT);

    let mut proxied = fixture.node.connect_proxy(POD_X);
    proxied.send(request(&remote, "/b"));
    let mut tunnel = fixture.node.connect_proxy(POD_X);
    tunnel.send(format!("CONNECT {remote} HTTP/1.1\r\nHost: {remote}\r\n\r\n"));
    let mut inbound = nova_testkit::dial(&fixture.node.ip(100), &fixture.node.addr(21, HTTPS_PORT)).unwrap();
    inbound.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();

    // A later call has completed, so these have been read.
    assert_eq!(fixture.get("service-a", HTTPS_PORT, "service-a:8443", ORDER), 200);
    let pods = vec![listed_pod("t/b", &fixture.node.ip(81))];
    send_table(&mut fixture, &[], pods);

    assert_eq!(read_response(&mut proxied).unwrap().status, 200);
    assert!(nova_testkit::read_head(&mut tunnel).unwrap().starts_with("HTTP/1.1 200"));
    assert_eq!(read_response(&mut inbound).unwrap().status, 200);
}

#[test]
fn warns_of_agent_without_addresses() {
    let mut fixture = Fixture::start_with(NodeOptions::default(), snapshot);
    fixture.node.wait_for_warning("neither addresses nor subnets");

    send_table(&mut fixture, &["NET.0/26", "NET.64"], Vec::new());
    fixture.node.wait_for_warning("invalid subnet");

    send_table(&mut fixture, &[], Vec::new());
    fixture.node.wait_for_warning("neither addresses nor subnets");

    send_table(&mut fixture, &["NET.0/26"], Vec::new());
    assert!(!fixture.node.warnings().contains("node agent"), "{}", fixture.node.warnings());
}

/// Starts a second instance that has the endpoints, but no table.
fn start_waiting_peer(fixture: &mut Fixture) -> (SecondSupervisor, Session) {
    let second = SecondSupervisor::start(&fixture.node);
    let (mut session, _) = fixture.runtime.block_on(fixture.agent.accept());
    fixture.runtime.block_on(session.send(snapshot_with_addresses(fixture.node.endpoint_messages())));

    wait_until("the second instance waits", || {
        second.endpoint("service-a").is_some_and(|row| row["reason"] == "waiting_for_addresses")
    });
    (second, session)
}

fn is_serving(second: &SecondSupervisor) -> bool {
    second.endpoint("service-a").is_some_and(|row| row["stage"] == "serving")
}

#[test]
fn takes_no_traffic_from_peer_without_table() {
    let mut fixture = start();
    send_table(&mut fixture, &[], Vec::new());

    let (second, mut session) = start_waiting_peer(&mut fixture);
    let Fixture { node, runtime, .. } = &fixture;

    let svid = node.svid("x");
    let _clients: Vec<_> = (0..40).map(|_| node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap()).collect();
    wait_until("the first instance has all clients", || node.open_connections("service-a") == 40);
    assert!(rejects_guest(node, 15002) && !rejects_guest(node, 15001));

    runtime.block_on(session.send(Op::Addresses(address_table(Vec::new()))));
    wait_until("the second instance serves", || is_serving(&second) && !rejects_guest(node, 15002));
}

#[test]
fn takes_over_from_stopping_peer_without_table() {
    let options = NodeOptions::default().edit_endpoint("service-a", json!({"drain_timeout_ms": 300_000}));
    let mut fixture = Fixture::start_with(options, snapshot_with_addresses);
    send_table(&mut fixture, &[], Vec::new());
    let (second, _session) = start_waiting_peer(&mut fixture);

    // This tunnel keeps the first instance draining.
    fixture.node.guest(POD_A).serve(serve_echo);
    let _tunnel = fixture.dial("service-a", 7443).unwrap();
    fixture.node.terminate();

    wait_until("the second instance serves", || is_serving(&second));
    assert!(fixture.node.is_running());
}
