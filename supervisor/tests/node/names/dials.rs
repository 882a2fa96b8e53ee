//! Dead or slow upstreams, and their isolation from other traffic.

use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use nova_testkit::latency::is_pending;
use nova_testkit::{Node, NodeOptions, POD_B, POD_X, Upstream, wait_until, with_timeout};
use serde_json::json;
use socket2::{Domain, Socket, Type};

use super::support::{assert_accepted, connect, connect_as, get, options, read_status, socks_connect, start_echo};

/// A listener with a full accept queue, so that the kernel drops further SYNs.
struct BlackHole {
    _listener: Socket,
    _queued: Vec<TcpStream>,
}

impl BlackHole {
    fn bind(address: &str) -> Self {
        let address: std::net::SocketAddr = address.parse().unwrap();
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        listener.bind(&address.into()).unwrap();
        listener.listen(0).unwrap();

        let mut queued = Vec::new();
        while let Ok(stream) = TcpStream::connect_timeout(&address, Duration::from_secs(4)) {
            queued.push(stream);
            assert!(queued.len() < 10, "the queue never fills");
        }

        Self { _listener: listener, _queued: queued }
    }
}

/// Counts connections from `from` to `to` in the SYN_SENT state.
fn count_syn_sent(from: &str, to: &str) -> usize {
    let hex = |text: &str| {
        let (ip, port) = text.split_once(':').unwrap_or((text, ""));
        let ip = u32::from_ne_bytes(ip.parse::<Ipv4Addr>().unwrap().octets());
        let port = port.parse::<u16>().map_or(String::new(), |port| format!("{port:04X}"));
        format!("{ip:08X}:{port}")
    };

    let from = hex(from);
    let to = hex(to);
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let pending = rows.filter(|row| row.len() > 3 && row[1].starts_with(&from) && row[2] == to && row[3] == "02");

    // The file is not a snapshot, and can repeat a row if other sockets are created between reads.
    pending.map(|row| row[1]).collect::<std::collections::HashSet<_>>().len()
}

#[test]
fn coalesces_dials_to_dead_host() {
    let node = Node::start();
    let dead = node.addr(80, 5432);
    let mut hole = Some(BlackHole::bind(&dead));
    let _plain = Upstream::http(&node.addr(80, 8080));

    let mut storm: Vec<_> = (0..40)
        .map(|_| {
            let mut link = node.connect_proxy(POD_X);
            link.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: x\r\n\r\n");
            link
        })
        .collect();

    wait_until("the dial starts", || count_syn_sent(&node.ip(11), &dead) > 0);
    let mut max_attempts = 0;
    for _ in 0..10 {
        assert_eq!(get(&node, "http://plain.test:8080/").status, 200);
        max_attempts = max_attempts.max(count_syn_sent(&node.ip(11), &dead));
    }

    assert_eq!(max_attempts, 1, "expected one pending dial while other requests are served");
    for link in &mut storm {
        assert_eq!(read_status(link), 504);
    }

    node.expect_records(40, &[("reason", "upstream_timeout"), ("dest_host", "tcp.test")]);

    // With the port closed, a new attempt gets 502, so 504 is the cached failure. It expires after a second.
    wait_until("the failure is cached", || {
        let hole = hole.take().unwrap_or_else(|| BlackHole::bind(&dead));
        connect(&node, "tcp.test:5432");
        drop(hole);
        connect(&node, "tcp.test:5432") == 504
    });
}

#[test]
fn retries_recovered_host() {
    let node = Node::start();
    assert_eq!(connect(&node, "tcp.test:5432"), 502);
    let upstream = start_echo(&node.addr(80, 5432));
    wait_until("the host is dialed again", || connect(&node, "tcp.test:5432") == 200);
    assert_accepted(&upstream, 1);
}

#[test]
fn times_out_stalled_upstream_handshake() {
    let node = Node::start();
    let silent = Upstream::start(&node.addr(80, 9443), |stream| {
        std::thread::sleep(Duration::from_secs(60));
        drop(stream);
    });

    let _plain = Upstream::http(&node.addr(80, 8080));
    let mut slow = node.connect_proxy(POD_X);
    slow.send("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: x\r\n\r\n");
    wait_until("the upstream is dialed", || silent.accepted() == 1);
    assert_eq!(get(&node, "http://plain.test:8080/").status, 200);
    assert!(is_pending(&slow.stream), "the other request was served only after the handshake timed out");
    assert_eq!(with_timeout("handshake timeout", move || read_status(&mut slow)), 504);
}

#[test]
fn races_past_unresponsive_address() {
    let node = Node::start_with(options().with_host("two.dns.test", "NET.82, NET.80"));
    let _hole = BlackHole::bind(&node.addr(82, 8080));
    let upstream = start_echo(&node.addr(80, 8080));
    assert_eq!(connect(&node, "two.dns.test:8080"), 200);
    assert_accepted(&upstream, 1);
    wait_until("the losing attempt is cancelled", || count_syn_sent(&node.ip(11), &node.addr(82, 8080)) == 0);
}

#[test]
fn dials_from_workload_address() {
    let node = Node::start_with(options());
    let tunnel = start_echo(&node.addr(80, 5432));
    let plain = Upstream::http(&node.addr(80, 8080));
    assert_eq!(connect(&node, "tcp.test:5432"), 200);
    assert_eq!(socks_connect(&node, b"tcp.test", 5432), Some(0));
    assert_eq!(get(&node, "http://plain.test:8080/").status, 200);

    let mut link = connect_as(&node, POD_B, "plain.test:8080").1;
    link.send("GET / HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    assert_eq!(read_status(&mut link), 200);

    wait_until("all connections arrive", || tunnel.accepted() == 2 && plain.accepted() == 2);
    assert_eq!(*tunnel.peers.lock().unwrap(), [node.ip(11), node.ip(11)]);
    assert_eq!(*plain.peers.lock().unwrap(), [node.ip(11), node.ip(31)]);
}

#[test]
fn limits_connections_per_destination() {
    let node = Node::start_with(NodeOptions::default().with_limits("x", json!({"max_destination_connections": 3})));
    let tunnel = start_echo(&node.addr(80, 5432));
    let _plain = Upstream::http(&node.addr(80, 8080));
    let open: Vec<_> = (0..3).map(|_| connect_as(&node, POD_X, "tcp.test:5432")).collect();
    assert!(open.iter().all(|(status, _)| *status == 200));
    assert_eq!(connect(&node, "tcp.test:5432"), 503);

    node.expect_record(&[("reason", "limit_connections"), ("detail", "destination")]);
    assert_eq!(get(&node, "http://plain.test:8080/").status, 200, "other destinations should be unaffected");
    assert_accepted(&tunnel, 3);

    drop(open);
    wait_until("the slots are released", || connect(&node, "tcp.test:5432") == 200);
}
