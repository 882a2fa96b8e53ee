//! ICMP echo from guests. Each test re-executes itself under `unshare` and captures the packets that the supervisor
//! sends.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use nova_proto::icmp::{Echo, MESSAGE_LEN, Message};
use nova_testkit::namespaces::enter_netns_with_loopback;
use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_B, POD_X, RULES, TIMEOUT, assert_fields, boot_token, has_fields, wait_for,
    wait_until,
};
use serde_json::Value;

use super::icmp_tap::{EchoPacket, IcmpTap, set_sysctl};

/// Ping rules with a high rate limit, except for `slow`, which the rate limit test uses.
const PING_RULES: &str = "
  - {id: x-pings, tenant: t, from: {workload: x}, to: {cidr: NET.80/31, protocol: icmp}, icmp: {types: [echo], rate_per_s: 1000}}
  - {id: b-pings, tenant: t, from: {workload: b}, to: {cidr: NET.80/32, protocol: icmp}, icmp: {types: [echo], rate_per_s: 1000}}
  - {id: slow, tenant: t, from: {workload: x}, to: {cidr: NET.90/32, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}}
  - {id: own, tenant: t, from: {workload: x}, to: {cidr: NET.21/32, protocol: icmp}, icmp: {types: [echo], rate_per_s: 1000}}
";
/// Sysctl that disables the kernel's echo replies, so that the test can send its own.
const ECHO_IGNORE_ALL: &str = "/proc/sys/net/ipv4/icmp_echo_ignore_all";
const PING_GROUP_RANGE: &str = "/proc/sys/net/ipv4/ping_group_range";

fn start_node() -> Node {
    set_sysctl(PING_GROUP_RANGE, "0 0");
    start_node_without_ping_access()
}

fn start_node_without_ping_access() -> Node {
    Node::start_with(NodeOptions { rules: format!("{RULES}{PING_RULES}"), ..NodeOptions::default() })
}

fn echo_to(node: &Node, octet: u8, id: u16, sequence: u16) -> Echo {
    Echo { destination: node.ip(octet).parse().unwrap(), id, sequence }
}

fn open_ping_link(node: &Node, pod: &str) -> GuestStream {
    node.guest(pod).dial(3, boot_token(pod), "")
}

fn send_echo(link: &mut GuestStream, echo: Echo) {
    link.send(Message::Request(echo).encode());
}

fn read_reply(link: &mut GuestStream) -> Echo {
    let mut bytes = [0; MESSAGE_LEN];
    link.read_exact(&mut bytes).unwrap();
    match Message::parse(bytes).unwrap() {
        Message::Reply(echo) => echo,
        Message::Request(echo) => panic!("a request from the supervisor: {echo:?}"),
    }
}

/// Returns whether `record` describes an echo request.
fn is_ping_record(record: &Value) -> bool {
    has_fields(record, &[("direction", "egress"), ("kind", "request")]) && record["input"]["icmp"] == "echo"
}

#[test]
#[ignore = "needs user namespaces"]
fn sends_own_payload_from_workload_address() {
    if !enter_netns_with_loopback(&sends_own_payload_from_workload_address) {
        return;
    }

    let node = start_node();
    let wire = IcmpTap::open();
    let mut link = open_ping_link(&node, POD_X);
    let first = echo_to(&node, 80, 0x1234, 1);
    let second = echo_to(&node, 81, 0x1234, 1);
    send_echo(&mut link, first);
    assert_eq!(read_reply(&mut link), first);

    send_echo(&mut link, second);
    assert_eq!(read_reply(&mut link), second);

    let packets: Vec<EchoPacket> = wire.wait_for_requests(2);
    for (packet, to) in packets.iter().zip([80, 81]) {
        assert_eq!((packet.from.to_string(), packet.to.to_string()), (node.ip(11), node.ip(to)));
        assert_eq!(packet.payload.len(), 56);
        assert!(String::from_utf8_lossy(&packet.payload).starts_with("nova-runtime pings"), "{packet:?}");
    }

    assert_ne!(packets[0].id, packets[1].id, "the kernel should assign the identifiers");
    let records = node.wait_for_records(2, is_ping_record);
    for record in &records {
        let expected =
            [("verdict", "allow"), ("reason", "rule"), ("rule", "x-pings"), ("phase", "opaque"), ("close", "done")];
        assert_fields(record, &expected);
        assert!(record.get("dest_port").is_none() && record.get("path").is_none(), "{record}");
    }

    let hosts: Vec<_> = records.iter().map(|record| record["dest_host"].clone()).collect();
    assert_eq!(hosts, [node.ip(80), node.ip(81)]);
}

#[test]
#[ignore = "needs user namespaces"]
fn drops_ungranted_ping() {
    if !enter_netns_with_loopback(&drops_ungranted_ping) {
        return;
    }

    let node = start_node();
    let wire = IcmpTap::open();
    let mut link = open_ping_link(&node, POD_X);

    // Neither a grant to connect nor another workload's grant allows a ping.
    for octet in [82, 31, 1] {
        send_echo(&mut link, echo_to(&node, octet, 7, 1));
    }

    for address in ["169.254.169.254", "0.0.0.0", "255.255.255.255", "224.0.0.1"] {
        send_echo(&mut link, Echo { destination: address.parse().unwrap(), id: 7, sequence: 1 });
    }

    let allowed = echo_to(&node, 80, 7, 2);
    send_echo(&mut link, allowed);
    assert_eq!(read_reply(&mut link), allowed);

    let records = node.wait_for_records(7, |record| is_ping_record(record) && record["verdict"] == "deny");
    let has_no_rule_or_detail = |record: &Value| record.get("rule").is_none() && record.get("detail").is_none();
    assert!(
        records.iter().all(|record| has_fields(record, &[("reason", "no_grant")]) && has_no_rule_or_detail(record)),
        "{records:?}"
    );
    assert_eq!(wire.wait_for_requests(1).len(), 1);
    wait_until("no other packets are sent", || wire.is_quiet());
}

#[test]
#[ignore = "needs user namespaces"]
fn never_pings_local_workload() {
    if !enter_netns_with_loopback(&never_pings_local_workload) {
        return;
    }

    let node = start_node();
    let wire = IcmpTap::open();
    let mut link = open_ping_link(&node, POD_X);
    send_echo(&mut link, echo_to(&node, 21, 7, 1));
    let allowed = echo_to(&node, 80, 7, 2);
    send_echo(&mut link, allowed);
    assert_eq!(read_reply(&mut link), allowed);

    let record = node.wait_for_record(|record| is_ping_record(record) && record["rule"] == "own");
    assert_fields(&record, &[("reason", "address_forbidden"), ("detail", "own_listener")]);

    let sent = wire.wait_for_requests(1);
    assert_eq!(sent[0].to.to_string(), node.ip(80));
    wait_until("no other packets are sent", || wire.is_quiet());
}

#[test]
#[ignore = "needs user namespaces"]
fn enforces_ping_rate_per_rule() {
    if !enter_netns_with_loopback(&enforces_ping_rate_per_rule) {
        return;
    }

    let node = start_node();
    let wire = IcmpTap::open();
    let start = Instant::now();

    // Use two connections, since the rate limit is per workload.
    let mut links = [open_ping_link(&node, POD_X), open_ping_link(&node, POD_X)];
    for sequence in 0..40 {
        send_echo(&mut links[usize::from(sequence % 2)], echo_to(&node, 90, 1, sequence));
    }

    let records = node.wait_for_records(40, is_ping_record);
    let seconds = start.elapsed().as_secs() as usize + 1;
    let allowed = records.iter().filter(|record| record["verdict"] == "allow").count();
    let rate_limited = records.iter().filter(|record| record["reason"] == "limit_rate").count();
    assert_eq!(allowed + rate_limited, 40);
    assert!((5..=5 * (seconds + 1)).contains(&allowed), "{allowed} in {seconds} s");
    assert_eq!(wire.wait_for_requests(allowed).len(), allowed);

    // Each rule has its own rate limit.
    send_echo(&mut links[0], echo_to(&node, 80, 1, 100));
    wait_until("the other rule's ping gets a reply", || read_reply(&mut links[0]).sequence == 100);
}

#[test]
#[ignore = "needs user namespaces"]
fn ignores_forged_replies() {
    if !enter_netns_with_loopback(&ignores_forged_replies) {
        return;
    }

    set_sysctl(ECHO_IGNORE_ALL, "1");
    let node = start_node();
    let wire = IcmpTap::open();
    let mut link = open_ping_link(&node, POD_X);
    let request = echo_to(&node, 80, 0x1234, 1);
    send_echo(&mut link, request);

    let packet = wire.wait_for_requests(1).remove(0);
    let forged = [
        EchoPacket { from: node.ip(81).parse().unwrap(), ..packet.to_reply() },
        EchoPacket { sequence: packet.sequence.wrapping_add(1), ..packet.to_reply() },
        EchoPacket { id: packet.id.wrapping_add(1), ..packet.to_reply() },
        EchoPacket { payload: vec![0; 56], ..packet.to_reply() },
        EchoPacket { payload: Vec::new(), ..packet.to_reply() },
    ];

    forged.iter().for_each(|packet| wire.send_reply(packet));
    link.stream.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert!(link.read(&mut [0; MESSAGE_LEN]).is_err(), "a forged reply was accepted");

    wire.send_reply(&packet.to_reply());
    link.stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(read_reply(&mut link), request);

    // Duplicate and unsolicited replies are dropped.
    wire.send_reply(&packet.to_reply());
    let next_request = echo_to(&node, 81, 0x1234, 2);
    send_echo(&mut link, next_request);
    let packet = wire.wait_for_requests(1).remove(0);
    wire.send_reply(&packet.to_reply());
    assert_eq!(read_reply(&mut link), next_request);
}

#[test]
#[ignore = "needs user namespaces"]
fn separates_guests_with_same_identifier() {
    if !enter_netns_with_loopback(&separates_guests_with_same_identifier) {
        return;
    }

    set_sysctl(ECHO_IGNORE_ALL, "1");
    let node = start_node();
    let wire = IcmpTap::open();
    let mut x = open_ping_link(&node, POD_X);

    let mut b = open_ping_link(&node, POD_B);
    let requests: Vec<Echo> = (1..=3).map(|sequence| echo_to(&node, 80, 0x1234, sequence)).collect();
    for echo in &requests {
        send_echo(&mut x, *echo);
        send_echo(&mut b, *echo);
    }

    let packets = wire.wait_for_requests(6);
    let mut ids: Vec<u16> = packets.iter().map(|packet| packet.id).collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 6, "{packets:?}");

    // Reply only to x's requests.
    packets
        .iter()
        .filter(|packet| packet.from.to_string() == node.ip(11))
        .for_each(|packet| wire.send_reply(&packet.to_reply()));

    let mut replies: Vec<Echo> = (0..3).map(|_| read_reply(&mut x)).collect();
    replies.sort_by_key(|echo| echo.sequence);
    assert_eq!(replies, requests);

    b.stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    assert!(b.read(&mut [0; MESSAGE_LEN]).is_err(), "b received a reply meant for x");
}

#[test]
#[ignore = "needs user namespaces"]
fn bounds_in_flight_pings_per_endpoint() {
    if !enter_netns_with_loopback(&bounds_in_flight_pings_per_endpoint) {
        return;
    }

    set_sysctl(ECHO_IGNORE_ALL, "1");
    let node = start_node();
    let wire = IcmpTap::open();

    let mut first = open_ping_link(&node, POD_X);
    for sequence in 0..200 {
        send_echo(&mut first, echo_to(&node, 80, 1, sequence));
    }

    assert_eq!(wire.wait_for_requests(64).len(), 64);
    let mut second = open_ping_link(&node, POD_X);
    send_echo(&mut second, echo_to(&node, 80, 2, 1));
    node.wait_for_records(1, |record| {
        is_ping_record(record) && has_fields(record, &[("verdict", "deny"), ("reason", "limit_rate")])
    });

    // Another endpoint is unaffected.
    let mut b = open_ping_link(&node, POD_B);
    let request = echo_to(&node, 80, 1, 1);
    send_echo(&mut b, request);
    let is_from_b = |packet: &EchoPacket| packet.from.to_string() == node.ip(31);
    let captured = wait_for("b's ping is on the wire", || wire.requests().into_iter().find(is_from_b));
    wire.send_reply(&captured.to_reply());
    assert_eq!(read_reply(&mut b), request);
}

#[test]
#[ignore = "needs user namespaces"]
fn revokes_in_flight_ping() {
    if !enter_netns_with_loopback(&revokes_in_flight_ping) {
        return;
    }

    set_sysctl(ECHO_IGNORE_ALL, "1");
    let node = start_node();
    let wire = IcmpTap::open();
    let mut link = open_ping_link(&node, POD_X);

    // The reply timeout exceeds the send interval, so a ping is always in flight when the bundle changes.
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut sequence = 0;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                sequence += 1;
                let _ = link.write_all(&Message::Request(echo_to(&node, 80, 1, sequence)).encode());
                std::thread::sleep(Duration::from_millis(300));
            }
        });

        wire.wait_for_requests(1);
        node.publish(RULES);

        for reason in ["policy_revoked", "no_grant"] {
            wait_until(reason, || {
                node.audit_records().iter().any(|record| is_ping_record(record) && record["close"] == reason)
            });
        }

        // The revoked ping had already been allowed and sent.
        let record = node.audit_records().into_iter().find(|record| record["close"] == "policy_revoked").unwrap();
        assert_fields(&record, &[("verdict", "allow"), ("rule", "x-pings")]);
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_unavailable_ping_socket() {
    if !enter_netns_with_loopback(&reports_unavailable_ping_socket) {
        return;
    }

    let node = start_node_without_ping_access();
    let mut link = open_ping_link(&node, POD_X);
    send_echo(&mut link, echo_to(&node, 80, 1, 1));
    node.wait_for_records(1, |record| {
        is_ping_record(record) && has_fields(record, &[("verdict", "error"), ("reason", "ping_unavailable")])
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn explains_ping_decisions() {
    if !enter_netns_with_loopback(&explains_ping_decisions) {
        return;
    }

    let node = start_node();
    let explain = |octet: u8| {
        let args = ["explain", "--json", "--direction", "egress", "--source", "x", "--icmp", "echo"];
        let output = node.cli(&[&args[..], &["--dest-host", &node.ip(octet)]].concat());
        String::from_utf8_lossy(&output.stdout).into_owned()
    };

    let granted: Value = serde_json::from_str(&explain(80)).unwrap();
    assert!(granted.to_string().contains("x-pings"), "{granted}");
    assert!(explain(82).contains("no_grant"), "{}", explain(82));
}

#[test]
#[ignore = "needs user namespaces"]
fn closes_link_on_invalid_message() {
    if !enter_netns_with_loopback(&closes_link_on_invalid_message) {
        return;
    }

    let node = start_node();
    let wire = IcmpTap::open();

    let request = echo_to(&node, 80, 1, 1);
    for bytes in [Message::Reply(request).encode(), [0; MESSAGE_LEN], [0xff; MESSAGE_LEN]] {
        let mut link = open_ping_link(&node, POD_X);
        link.send(bytes);
        assert!(link.is_closed(), "{bytes:?}");
    }

    let mut truncated = open_ping_link(&node, POD_X);
    truncated.send(&Message::Request(request).encode()[..MESSAGE_LEN - 1]);
    drop(truncated);
    node.expect_records(3, &[("kind", "connection"), ("close", "malformed")]);
    node.wait_idle(&["x"]);
    assert!(wire.is_quiet(), "no ping should have been sent");
}
