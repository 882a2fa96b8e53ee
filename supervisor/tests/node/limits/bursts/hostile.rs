//! Connection floods must not affect legitimate clients.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, TIMEOUT, TlsClient, has_fields, read_head, read_request, wait_for, wait_until,
};
use serde_json::{Value, json};

use super::fixture::{BurstFixture, PLAIN_PORT};

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

fn connect(node: &Node, from: u8, port: u16) -> Option<TcpStream> {
    nova_testkit::dial(&node.ip(from), &node.addr(21, port)).ok()
}

/// Asserts that a request from the address `from` succeeds.
fn assert_served(node: &Node, from: u8) {
    let start = Instant::now();
    let x = node.svid("x");
    let mut tls = loop {
        match TlsClient::connect(&node.ip(from), &node.addr(21, HTTPS_PORT), Some(&x)) {
            Ok(tls) => break tls,
            // A client that shares the flood's address may be evicted as silent before it sends anything, so retry.
            Err(_) if from == 99 && start.elapsed() < TIMEOUT => {}
            Err(error) => panic!("{from}: {error:?}"),
        }
    };
    assert_eq!(tls.round_trip(GET).status, 200);

    // Silent plaintext connections time out after ten seconds.
    nova_testkit::latency::report("request beside hostile clients", start.elapsed(), Duration::from_secs(8));
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn serves_clients_during_silent_flood() {
    let fixture = BurstFixture::start();
    let node = &fixture.node;
    let baseline_fds = node.fd_count();

    let mut held = Vec::new();
    for batch in 0..10 {
        // Alternate between the TLS port and the plaintext port.
        let port = if batch % 2 == 0 { HTTPS_PORT } else { PLAIN_PORT };
        for index in 0..1000 {
            let mut silent = connect(node, 99, port);
            if let Some(tcp) = silent.as_mut().filter(|_| port == HTTPS_PORT && index % 2 == 0) {
                // Send a partial TLS record. The write may fail if the connection was already evicted.
                let _ = tcp.write_all(&[0x16, 3, 1]);
            }
            held.push(silent);
        }

        for from in [98, 99] {
            assert_served(node, from);
        }

        let open = node.open_connections("service-a");
        assert!(open <= 4096, "batch {batch}: {open} connections");
    }

    drop(held);

    // The guest's presence and trust connections stay open.
    wait_until("the flood's connections are closed", || node.open_connections("service-a") <= 2);
    wait_until("file descriptors are released", || node.fd_count() <= baseline_fds + 16);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn serves_clients_during_connect_flood() {
    let node = Node::start();
    for _ in 0..5 {
        (0..1000).for_each(|_| drop(connect(&node, 99, HTTPS_PORT)));
        for from in [98, 99] {
            assert_served(&node, from);
        }
    }

    node.wait_idle(&["service-a"]);
}

/// Starts a node that limits service-a to eight connections.
fn start_small_node() -> Node {
    Node::start_with(NodeOptions::default().with_limits("service-a", json!({"max_connections": 8})))
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn evicts_silent_connection() {
    let node = start_small_node();
    let _held: Vec<_> = [99, 99, 99, 99, 99, 99, 97, 96].map(|from| connect(&node, from, HTTPS_PORT)).into();
    wait_until("the connection limit is reached", || node.open_connections("service-a") == 8);
    assert_served(&node, 98);

    let is_silent = |record: &Value| has_fields(record, &[("reason", "limit_connections"), ("detail", "silent")]);
    let record = wait_for("the eviction is recorded", || node.audit_records().into_iter().find(is_silent));
    let source = record["src"].as_str().unwrap();
    assert!(source.starts_with(&node.ip(99)), "the source with the most connections should be evicted: {source}");
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn evicts_idle_connection() {
    let node = start_small_node();
    let x = node.svid("x");
    let _held: Vec<_> = (0..8).map(|_| node.connect_mtls(Some(&x), HTTPS_PORT).unwrap()).collect();

    for from in [98, 99] {
        assert_served(&node, from);
    }

    let is_eviction = |record: &Value| has_fields(record, &[("kind", "connection"), ("close", "limit_connections")]);
    wait_until("the eviction is recorded", || node.audit_records().iter().any(is_eviction));
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn evicts_unresponsive_http2_connection() {
    let node = start_small_node();
    let x = node.svid("x");
    let _held: Vec<_> = (0..8).map(|_| node.connect_h2(&x, HTTPS_PORT)).collect();
    wait_until("the connection limit is reached", || node.open_connections("service-a") == 8);

    // Eviction can take several seconds and the admission queue times out after ten, so retry.
    let mut client = wait_for("an idle connection is evicted", || {
        TlsClient::connect(&node.ip(98), &node.addr(21, HTTPS_PORT), Some(&x)).ok()
    });
    assert_eq!(client.round_trip(GET).status, 200);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn never_evicts_in_flight_request() {
    let node = start_small_node();
    let (release, wait) = mpsc::channel::<()>();
    let wait = Mutex::new(wait);
    node.guest(POD_A).serve(move |mut link, _| {
        while let Ok(request) = read_request(&mut link) {
            let _ = link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf");
            if request.contains("/slow") {
                // Blocks until the sender is dropped.
                let _ = wait.lock().unwrap().recv();
            }
            let _ = link.write_all(b"half");
        }
    });

    let x = node.svid("x");
    let connect_from = |from| TlsClient::connect(&node.ip(from), &node.addr(21, HTTPS_PORT), Some(&x)).unwrap();

    // The busy connections are the oldest and their source holds the most, so only their requests protect them from
    // eviction.
    let mut busy = [99; 4].map(connect_from);
    for tls in &mut busy {
        tls.send(GET.replace("orders/1", "orders/slow"));
        assert!(read_head(tls).unwrap().starts_with("HTTP/1.1 200"));
    }

    let _idle = [97, 96, 95, 94].map(connect_from);
    wait_until("the connection limit is reached", || node.open_connections("service-a") == 8);
    assert_served(&node, 98);

    drop(release);
    for tls in &mut busy {
        let mut body = [0; 8];
        tls.read_exact(&mut body).unwrap();
        assert_eq!(tls.round_trip(GET).status, 200, "the connection should stay usable");
    }
}
