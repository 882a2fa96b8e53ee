//! Ephemeral port use and exhaustion on a workload's source address.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::thread;
use std::time::Instant;

use nova_testkit::namespaces::{enter_netns_with, enter_netns_with_loopback, ip};
use nova_testkit::{GuestStream, Node, NodeOptions, POD_B, POD_X, Upstream, assert_fields};
use serde_json::json;
use socket2::{Domain, Socket, Type};

use super::support::{connect, connect_as, get, is_egress_request, options, read_status, start_echo};

/// A reduced ephemeral port range. Exhausting the default 28,232 ports would be slow and need too many descriptors.
const PORT_RANGE: &str = "40000 40999";
/// 30,000 connections, scaled down to the reduced range.
const CONNECTIONS: usize = 1_063;
const DESTINATIONS: usize = 10;
/// Descriptor limit. One of three endpoints may open a quarter as many connections, and the test holds one descriptor
/// per connection.
const NOFILE_LIMIT: usize = 5_000;

#[test]
#[ignore = "needs user namespaces"]
fn reports_ephemeral_port_exhaustion() {
    if !enter_netns_with_loopback(&reports_ephemeral_port_exhaustion) {
        return;
    }

    let node = Node::start();
    std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40003").expect("root of the namespace");
    let _tunnel = start_echo(&node.addr(80, 5432));
    let _plain = Upstream::http(&node.addr(80, 8080));
    let open: Vec<_> = (0..4).map(|_| connect_as(&node, POD_X, "tcp.test:5432")).collect();
    assert!(open.iter().all(|(status, _)| *status == 200));
    assert_eq!(connect(&node, "tcp.test:5432"), 503);

    let record = node.wait_for_record(is_egress_request);
    assert_fields(&record, &[("verdict", "error"), ("reason", "limit_ports"), ("rule", "x-to-tcp")]);
    assert_eq!(record["dest_addr"], node.addr(80, 5432));

    // Ports are exhausted per workload and destination.
    assert_eq!(get(&node, "http://plain.test:8080/").status, 200);
    let mut other = node.connect_proxy(POD_B);
    other.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(read_status(&mut other), 200);

    // Exhaustion does not trip the circuit breaker: a dial succeeds as soon as a port is free.
    std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40010").expect("root of the namespace");
    assert_eq!(connect(&node, "tcp.test:5432"), 200);
}

/// Listens on `address` with a backlog large enough that no `accept` call is needed.
fn listen_with_large_backlog(address: &str) -> Socket {
    let listener = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    listener.bind(&address.parse::<SocketAddr>().unwrap().into()).unwrap();
    listener.listen(4096).unwrap();
    listener
}

/// Returns the local ports of established connections from `from`, as listed in `/proc/net/tcp`.
fn ports_in_use(from: &str) -> Vec<String> {
    let from: std::net::Ipv4Addr = from.parse().unwrap();
    let local = format!("{:08X}:", u32::from_ne_bytes(from.octets()));
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[3] == "01").filter_map(|row| row[1].strip_prefix(&local).map(str::to_owned)).collect()
}

#[test]
#[ignore = "needs user namespaces"]
fn reuses_ports_across_destinations() {
    if !enter_netns_with(&reuses_ports_across_destinations, &format!("ulimit -n {NOFILE_LIMIT}")) {
        return;
    }

    ip("link set lo up");
    let options = options().with_limits("x", json!({"max_connections": CONNECTIONS + 100}));
    let name = |n: usize| format!("d{n}.dns.test");
    let hosts = (0..DESTINATIONS).map(|n| (name(n), format!("NET.{}", 100 + n))).collect();
    let node = Node::start_with(NodeOptions { hosts, log: "warn", ..options });
    let listeners: Vec<_> = (100..100 + DESTINATIONS)
        .map(|n| listen_with_large_backlog(&format!("{}:8080", node.ip(u8::try_from(n).unwrap()))))
        .collect();
    std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", PORT_RANGE).expect("root of the namespace");
    let start = Instant::now();

    let open = |first: usize| -> Vec<GuestStream> {
        let dial = |n: usize| connect_as(&node, POD_X, &format!("{}:8080", name(n % DESTINATIONS)));
        let tunnels = (first..CONNECTIONS).step_by(4).map(dial);
        tunnels.map(|(status, link)| (status == 200).then_some(link).unwrap()).collect()
    };

    let tunnels: Vec<GuestStream> = thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|first| scope.spawn(move || open(first))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });

    println!("{} tunnels in {:?}", tunnels.len(), start.elapsed());
    let ports = ports_in_use(&node.ip(11));
    assert_eq!(ports.len(), CONNECTIONS);

    let distinct: HashSet<_> = ports.iter().collect();
    assert!(distinct.len() < CONNECTIONS, "some ports should be shared between destinations");

    // Other workloads are unaffected.
    assert_eq!(connect_as(&node, POD_B, "d0.dns.test:8080").0, 200);
    drop((tunnels, listeners));
}
