//! A production node on a developer's machine: loopback routes, published ports and apps that are never probed.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;

use nix::sched::{CloneFlags, unshare};
use nova_proto::hello::HelloKind;
use nova_proto::icmp::{Echo, MESSAGE_LEN, Message};
use nova_testkit::namespaces::{enter_netns_with_loopback, ip};
use nova_testkit::node::svids;
use nova_testkit::{
    HttpResponse, Node, NodeOptions, POD_A, POD_B, POD_X, TIMEOUT, Upstream, assert_fields, boot_token, free_port,
    serve_echo, serve_ok, wait_until,
};
use serde_json::{Value, json};

use crate::egress::icmp_tap::set_sysctl;

const RULES: &str = "
rules:
  - {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/**']}}
  - {id: x-to-v4, tenant: t, from: {workload: x}, to: {cidr: 10.0.0.0/8, port: 8443}}
  - {id: x-to-name, tenant: t, from: {workload: x}, to: {external: '*.example.test', port: 8443, addresses: [10.0.0.0/8, 'fd00::/64']}, tls: none}
  - {id: x-pings, tenant: t, from: {workload: x}, to: {cidr: 10.1.0.0/24, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}}
  - {id: raw-v4, tenant: t, from: {cidr: 0.0.0.0/0}, to: {workload: service-a, port: raw}}
  - {id: raw-v6, tenant: t, from: {cidr: '::/0'}, to: {workload: service-a, port: raw}}
";

/// Returns a production node without lab exceptions, whose workloads are in 10.77.0.0/24.
fn options(port: u16) -> NodeOptions {
    let base = svids::node_config();
    NodeOptions {
        mode: "production",
        lab: false,
        rules: RULES.to_owned(),
        endpoints: base.endpoints.replace("NET", "10.77.0"),
        routes: format!("mode = \"loopback\"\nsubnet = \"10.77.0.0/24\"\nport = {port}"),
        sections: "[sandbox]\nallow_root = true\nallow_no_landlock = true\n".to_owned(),
        ..base
    }
    .with_host("service-a.t.nova", "")
}

fn publish_at(listen: &str) -> Value {
    json!({"ports": {"raw": {"listen": listen}}})
}

fn get(node: &Node, url: &str) -> HttpResponse {
    node.connect_proxy(POD_X).round_trip(format!("GET {url} HTTP/1.1\r\nHost: x\r\n\r\n"))
}

fn wait_for_rejection(node: &Node, text: &str) {
    wait_until(text, || node.admin(&json!({"op": "endpoints"})).unwrap().to_string().contains(text));
}

fn assert_echoes(address: &str) -> SocketAddr {
    let mut client = TcpStream::connect(address).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.write_all(b"ping").unwrap();
    let mut echo = [0; 4];
    client.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"ping");
    client.local_addr().unwrap()
}

#[test]
fn calls_privileged_port_over_mtls() {
    let port = free_port();
    let node = Node::start_with(options(port).edit_endpoint("service-a", json!({"ports": {"https": {"port": 80}}})));
    assert_eq!(get(&node, "http://service-a/orders").status, 200);
    assert!(node.guest(POD_A).app.requests()[0].contains("spiffe://prod.test/t/t/w/x"));

    let egress = node.expect_record(&[("direction", "egress"), ("kind", "request")]);
    assert_fields(&egress, &[("verdict", "allow"), ("dest_addr", "10.77.0.21:80")]);

    let ingress = node.expect_record(&[("direction", "ingress"), ("kind", "request")]);
    assert!(ingress.to_string().contains("\"10.77.0.11") && !ingress.to_string().contains("\"127."), "{ingress}");

    TcpStream::connect(("127.21.0.80", port)).unwrap();
    let ready = node.ready();
    assert!(ready["ready"] == true && !ready.to_string().contains("route"), "{ready}");
}

#[test]
fn calls_workload_of_another_instance() {
    let port = free_port();
    let dedicated = || options(port).edit_endpoint("service-a", json!({"isolation": "dedicated"}));
    let callee = Node::start_with(NodeOptions { dedicated: Some("service-a"), ..dedicated() });
    let caller = Node::start_with(dedicated().with_host("service-a.t.nova", "10.77.0.21"));
    assert_eq!(get(&caller, "http://service-a:8443/orders").status, 502, "the nodes have different CAs");

    let both = callee.ca.certificate_pem() + &caller.ca.certificate_pem();
    [&callee, &caller].iter().for_each(|node| svids::write_file(node.dir.path(), "bundle.pem", both.as_bytes()));
    wait_until("the call succeeds", || get(&caller, "http://service-a:8443/orders").status == 200);
}

#[test]
fn denies_nominal_and_loopback_addresses() {
    let hosts =
        [("a", "10.77.0.21"), ("free", "10.77.0.99"), ("nat64", "64:ff9b::10.77.0.99"), ("lo", "127.21.32.251")];
    let with_host =
        |options: NodeOptions, (name, ip): &(&str, &str)| options.with_host(&format!("{name}.example.test"), ip);
    let node = Node::start_with(hosts.iter().fold(options(free_port()), with_host));
    for host in
        ["10.77.0.31", "10.77.0.99", "a.example.test", "free.example.test", "nat64.example.test", "lo.example.test"]
    {
        let response = node.connect_proxy(POD_X).round_trip(format!("CONNECT {host}:8443 HTTP/1.1\r\nHost: x\r\n\r\n"));
        let detail = if host.starts_with("lo") { "loopback" } else { "own_listener" };
        assert_fields(&node.egress_record(&response), &[("reason", "address_forbidden"), ("detail", detail)]);
    }
}

#[test]
fn calls_workload_by_nominal_address() {
    let node = Node::start_with(options(free_port()));

    let response = node.send_egress("GET http://10.77.0.21:8443/ HTTP/1.1\r\nHost: 10.77.0.21:8443\r\n\r\n");
    assert_eq!(response.status, 200);
    node.expect_record(&[("direction", "egress"), ("rule", "x-to-a"), ("dest_host", "service-a.t.nova")]);
}

#[test]
fn rejects_address_outside_subnet() {
    let node = Node::start_with(options(free_port()));
    node.edit_endpoint("b", json!({"workload_ip": "10.77.1.31", "generation": 2}));
    wait_for_rejection(&node, "10.77.1.31 is not a host address");
}

#[test]
fn rejects_listen_without_loopback_routes() {
    let node = Node::start();
    let address = format!("127.0.0.1:{}", free_port());
    node.edit_endpoint("service-a", publish_at(&address));
    wait_for_rejection(&node, "listen requires");
    TcpStream::connect(address).unwrap_err();
}

#[test]
fn never_shares_published_port() {
    let address = format!("127.0.0.1:{}", free_port());
    let node = Node::start_with(options(free_port()).edit_endpoint("service-a", publish_at(&address)));
    node.guest(POD_A).serve(serve_echo);
    let client = assert_echoes(&address);
    let record = node.expect_record(&[("kind", "open"), ("rule", "raw-v4")]);
    assert!(record.to_string().contains(&client.to_string()), "{record}");

    node.edit_endpoint("b", json!({"generation": 2, "ports": {"https": {"listen": address}}}));
    let failed = node.wait_for_endpoint("b", |endpoint| endpoint["reason"] == "bind_failed");
    assert!(failed["message"].as_str().unwrap().contains(&address), "{failed}");
    node.remove_endpoint("service-a");
    node.wait_serving(&["b"]);
}

#[test]
#[ignore = "needs user namespaces"]
fn published_port_admits_overlapping_network() {
    if !enter_netns_with_loopback(&published_port_admits_overlapping_network) {
        return;
    }

    // This is also the nominal address of `x`.
    ip("addr add 10.77.0.11/32 dev lo");
    let node = Node::start_with(options(free_port()).edit_endpoint("service-a", publish_at("0.0.0.0:8000")));
    node.guest(POD_A).serve(serve_echo);

    assert_eq!(assert_echoes("10.77.0.11:8000").ip().to_string(), "10.77.0.11");
}

#[test]
#[ignore = "needs user namespaces"]
fn uses_addresses_of_host() {
    if !enter_netns_with_loopback(&uses_addresses_of_host) {
        return;
    }
    let start_remote_host = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        ip(&format!("link add remote type veth peer name host netns {}", std::process::id()));
        ["addr add 10.1.0.2/24 dev remote", "addr add fd00::2/64 dev remote nodad", "link set remote up"]
            .into_iter()
            .for_each(ip);
        Upstream::http("[::]:8443")
    };
    let remote = std::thread::spawn(start_remote_host).join().unwrap();
    ["addr add 10.1.0.1/24 dev host", "link set host up"].into_iter().for_each(ip);
    // A host service on the number of a workload's port.
    let _service = TcpListener::bind("0.0.0.0:8443").unwrap();
    let options = options(20_000).with_host("dual.example.test", "fd00::2, 10.1.0.2");
    let node = Node::start_with(options.edit_endpoint("service-a", publish_at("[::1]:80")));

    let source_of_call = || {
        assert_eq!(node.open_tunnel(POD_X, "dual.example.test:8443").round_trip("GET / HTTP/1.1\r\n\r\n").status, 200);
        remote.peers.lock().unwrap().pop().unwrap().parse::<IpAddr>().unwrap().to_canonical().to_string()
    };
    assert_eq!(source_of_call(), "10.1.0.1");
    ip("addr add fd00::1/64 dev host nodad");
    wait_until("IPv6 is used", || source_of_call() == "fd00::1");
    set_sysctl("/proc/sys/net/ipv4/ping_group_range", "0 0");
    let mut pings = node.guest(POD_X).dial(HelloKind::Icmp as u8, boot_token(POD_X), "");
    pings.send(Message::Request(Echo { destination: [10, 1, 0, 2].into(), id: 1, sequence: 1 }).encode());
    pings.read_exact(&mut [0; MESSAGE_LEN]).unwrap();
    let own = node.connect_proxy(POD_X).round_trip("CONNECT 10.1.0.1:8443 HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_fields(&node.egress_record(&own), &[("detail", "own_address")]);
    node.guest(POD_A).serve(serve_echo);
    assert_echoes("[::1]:80");
}

#[test]
fn never_probes_disabled_port() {
    let node = Node::start();
    node.guest(POD_B).serve(|link, app| {
        app.record(&link.target);
        serve_ok(link, app);
    });

    let ports = json!({
        "idle": {"name": "idle", "port": 1001, "mode": "tcp", "health": {"disabled": true}},
        "probed": {"name": "probed", "port": 1002, "mode": "tcp", "health": {"interval_ms": 50}},
    });

    node.edit_endpoint("b", json!({"ports": ports}));
    let probes = |target: &str| node.guest(POD_B).app.requests().iter().filter(|seen| seen.contains(target)).count();
    wait_until("the other port is probed repeatedly", || probes("1002") >= 3);
    assert_eq!(probes("1001"), 0);
}

#[test]
fn portless_endpoint_waits_for_guest() {
    let node = Node::start();
    node.guest(POD_X).stalled.store(true, Ordering::SeqCst);
    node.edit_endpoint("x", json!({"generation": 2}));
    let waiting = node.wait_for_endpoint("x", |endpoint| endpoint["message"] == "the guest has not connected yet");
    assert_eq!(waiting["phase"], "SVID_READY");
    let _presence = node.guest(POD_X).dial(HelloKind::Presence as u8, boot_token(POD_X), "");
    node.wait_serving(&["x"]);
}

#[test]
fn guest_connection_ends_pending_check() {
    let node = Node::start();
    node.guest(POD_B).stalled.store(true, Ordering::SeqCst);
    let health = json!({"disabled": true, "interval_ms": 60_000, "timeout_ms": 60_000});
    node.edit_endpoint("b", json!({"generation": 2, "ports": {"https": {"health": health}}}));
    node.wait_for_endpoint("b", |endpoint| endpoint["generation"] == 2 && endpoint["phase"] == "SVID_READY");
    node.guest(POD_B).stalled.store(false, Ordering::SeqCst);
    let _presence = node.guest(POD_B).dial(HelloKind::Presence as u8, boot_token(POD_B), "");
    node.wait_serving(&["b"]);
}
