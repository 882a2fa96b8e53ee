//! UDP flows from guests to real sockets.

use std::io::Read;
use std::net::{SocketAddr, UdpSocket};

use nova_proto::hello::{HelloKind, HelloStatus};
use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_B, POD_X, RULES, TIMEOUT, assert_fields, boot_token, decision_input,
};
use serde_json::json;

use super::support::{connect, options, resolve_all, start_dns};

const UDP_RULES: &str = "
  - {id: stats, tenant: t, from: {workload: x}, to: {external: '*.udp.test', port: 8125, protocol: udp, addresses: [NET.80/32]}}
  - {id: range, tenant: t, from: {workload: x}, to: {cidr: NET.0/24, port: 8126, protocol: udp}}
";

fn udp_options() -> NodeOptions {
    NodeOptions { rules: format!("{RULES}{UDP_RULES}"), ..options() }
}

fn bind(address: &str) -> UdpSocket {
    let socket = UdpSocket::bind(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn try_open(node: &Node, pod: &str, target: &str) -> Result<GuestStream, HelloStatus> {
    let mut flow = node.guest(pod).dial(HelloKind::Udp as u8, boot_token(pod), target);
    let mut status = [0];
    flow.read_exact(&mut status).unwrap();
    match HelloStatus::from_byte(status[0]).unwrap() {
        HelloStatus::Ok => Ok(flow),
        status => Err(status),
    }
}

/// Opens a flow under the rule `range`.
fn open(node: &Node) -> GuestStream {
    try_open(node, POD_X, &node.addr(80, 8126)).unwrap()
}

fn send(flow: &mut GuestStream, datagram: &[u8]) {
    flow.send([&u16::try_from(datagram.len()).unwrap().to_be_bytes()[..], datagram].concat());
}

fn receive(flow: &mut GuestStream) -> Vec<u8> {
    let mut len = [0; 2];
    flow.read_exact(&mut len).unwrap();
    let mut datagram = vec![0; u16::from_be_bytes(len).into()];
    flow.read_exact(&mut datagram).unwrap();
    datagram
}

fn receive_at(server: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    let (len, client) = server.recv_from(&mut buffer).unwrap();
    (buffer[..len].to_vec(), client)
}

#[test]
fn exchanges_datagrams_with_one_peer() {
    let node = Node::start_with(udp_options());
    let ip = node.ip(80);
    let _dns = start_dns(&node, move |query| resolve_all(query, &ip));
    let server = bind(&node.addr(80, 8125));
    let other_peer = bind(&node.addr(80, 8127));
    let mut flow = try_open(&node, POD_X, "stats.udp.test:8125").unwrap();

    // Too large for IPv4.
    send(&mut flow, &vec![0; 65_535]);
    for len in [0, 1, 1400, 65_507] {
        let datagram = vec![7; len];
        send(&mut flow, &datagram);
        let (received, client) = receive_at(&server);
        assert!(received == datagram, "{len}");
        assert_eq!(client.ip().to_string(), node.ip(11));

        other_peer.send_to(b"forged", client).unwrap();
        server.send_to(&datagram[..len / 2], client).unwrap();
        assert!(receive(&mut flow) == datagram[..len / 2], "{len}");
    }

    flow.finish();
    let record = node.expect_record(&[("kind", "close"), ("rule", "stats")]);
    let address = node.addr(80, 8125);
    assert_fields(
        &record,
        &[("verdict", "allow"), ("close", "done"), ("dest_addr", &address), ("detail", "udp_undelivered")],
    );
    assert_eq!((&record["bytes_in"], &record["bytes_out"]), (&json!(66_908), &json!(33_453)));
    assert_eq!(decision_input(&record)["protocol"], "udp");
}

#[test]
fn denies_flows_without_udp_rule() {
    let node = Node::start_with(udp_options());
    let dns = start_dns(&node, |query| resolve_all(query, "169.254.169.254"));

    for (pod, target) in [(POD_X, "tcp.test:5432"), (POD_X, "a.udp.test:53"), (POD_B, "a.udp.test:8125")] {
        assert_eq!(try_open(&node, pod, target).err(), Some(HelloStatus::Denied), "{target}");
    }

    assert_eq!(connect(&node, "a.udp.test:8125"), 403);
    node.expect_records(4, &[("kind", "request"), ("reason", "no_grant")]);
    assert_eq!(try_open(&node, POD_X, "a.udp.test").err(), Some(HelloStatus::Refused));
    assert_eq!(dns.count(), 0);

    for (target, detail) in [("a.udp.test:8125", "link_local"), (&node.addr(21, 8126), "own_listener")] {
        assert_eq!(try_open(&node, POD_X, target).err(), Some(HelloStatus::Denied), "{target}");
        node.expect_record(&[("reason", "address_forbidden"), ("detail", detail)]);
    }
}

#[test]
fn flow_survives_port_unreachable() {
    let node = Node::start_with(udp_options());
    let server = bind(&node.addr(80, 8126));

    // The kernel answers datagrams from other peers with ICMP errors.
    server.connect(node.addr(80, 9)).unwrap();
    let mut flow = open(&node);
    for _ in 0..3 {
        send(&mut flow, b"lost");
    }

    flow.finish();
    let record = node.expect_record(&[("kind", "close"), ("close", "done"), ("detail", "udp_undelivered")]);
    assert_eq!(record["bytes_in"], 12);
}

#[test]
fn closes_revoked_and_drained_flows() {
    let node = Node::start_with(udp_options());
    let mut flow = open(&node);
    node.publish(&format!("{RULES}{}", UDP_RULES.replace("8126, protocol: udp", "8126")));
    flow.wait_closed();
    node.expect_record(&[("kind", "close"), ("close", "policy_revoked")]);

    node.publish(&udp_options().rules);
    let mut flow = open(&node);
    node.drain("x");
    flow.wait_closed();
    node.expect_record(&[("kind", "close"), ("close", "draining")]);
}

#[test]
fn closes_idle_flow() {
    let node = Node::start_with(udp_options().edit_endpoint("x", json!({"limits": {"stream_idle_timeout_ms": 1000}})));
    open(&node).wait_closed();
    node.expect_record(&[("kind", "close"), ("close", "idle_timeout")]);
}

#[test]
fn caps_flows_per_endpoint() {
    let node = Node::start_with(udp_options());
    let mut flows: Vec<_> = (0..256).map(|_| open(&node)).collect();
    assert_eq!(try_open(&node, POD_X, &node.addr(81, 8126)).err(), Some(HelloStatus::Refused));
    node.expect_record(&[("reason", "limit_connections"), ("detail", "udp_flows")]);
    flows.pop();
    nova_testkit::wait_until("a flow is released", || try_open(&node, POD_X, &node.addr(81, 8126)).is_ok());
}

#[test]
fn flow_never_bypasses_parent_proxy() {
    let config = "[[proxies]]\nname = \"corp\"\nurl = \"http://NET.70:3128\"\n[egress]\nproxy = \"corp\"\ndirect = [\"NET.80/32\"]\n";
    let node = Node::start_with(NodeOptions { sections: config.to_owned(), ..udp_options() });
    assert_eq!(try_open(&node, POD_X, &node.addr(81, 8126)).err(), Some(HelloStatus::Refused));
    node.expect_record(&[("reason", "upstream_proxy"), ("detail", "proxy_no_udp")]);
    open(&node);
}
