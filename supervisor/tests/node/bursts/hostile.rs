//! Those who come in numbers to be in the way. Nobody else notices.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use nova_testkit::{self, POD_A, HTTPS_PORT, Node, NodeOptions, TlsClient, has_fields, read_head, read_request, wait_until};
use serde_json::json;

use super::stage::{PLAIN_PORT, BurstFixture};

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

fn connect(node: &Node, from: u8, port: u16) -> Option<TcpStream> {
    nova_testkit::dial(&node.ip(from), &format!("{}:{port}", node.ip(21))).ok()
}

/// Asserts that a request from the address `from` succeeds.
fn assert_served(node: &Node, from: u8) {
    let start = Instant::now();
    let x = node.svid("x");
    let mut tls = loop {
        match TlsClient::connect(&node.ip(from), &format!("{}:{HTTPS_PORT}", node.ip(21)), Some(&x)) {
            Ok(tls) => break tls,
            // Behind the address of the silent ones it may be taken for one of them until it has said a word.
            Err(_) if from == 99 && start.elapsed() < nova_testkit::TIMEOUT => {}
            Err(error) => panic!("{from}: {error:?}"),
        }
    };
    assert_eq!(tls.round_trip(GET).status, 200);
    // Silent connections time out after ten seconds.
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
        // Before TLS, and where there is none.
        let port = if batch % 2 == 0 { HTTPS_PORT } else { PLAIN_PORT };
        for index in 0..1000 {
            let mut silent = connect(node, 99, port);
            if let Some(tcp) = silent.as_mut().filter(|_| port == HTTPS_PORT && index % 2 == 0) {
                // Who was asked to go knows by then, or not yet.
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
    // Presence and trust of its guest.
    wait_until("nothing else is left open", || node.open_connections("service-a") <= 2);
    wait_until("descriptors come back", || node.fd_count() <= baseline_fds + 16);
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
    wait_until("nothing is left open", || node.open_connections("service-a") == 0);
}

/// A node on which service-a may have eight connections.
fn start_small_node() -> Node {
    Node::start_with(NodeOptions::default().edit_endpoint("service-a", json!({"limits": {"max_connections": 8}})))
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn evicts_silent_connection() {
    let node = start_small_node();
    let _held: Vec<_> = [99, 99, 99, 99, 99, 99, 97, 96].map(|from| connect(&node, from, HTTPS_PORT)).into();
    wait_until("all places are taken", || node.open_connections("service-a") == 8);
    assert_served(&node, 98);
    let mut record = None;
    wait_until("who made room is told", || {
        let is_silent = |record: &serde_json::Value| has_fields(record, &[("reason", "limit_connections"), ("detail", "silent")]);
        record = node.audit_records().into_iter().find(is_silent);
        record.is_some()
    });
    let source = record.and_then(|record| record["src"].as_str().map(str::to_owned)).expect("an address");
    assert!(source.starts_with(&node.ip(99)), "of whoever holds most: {source}");
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn evicts_idle_connection() {
    let node = start_small_node();
    let x = node.svid("x");
    let _held: Vec<_> = (0..8).map(|_| node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected")).collect();
    for from in [98, 99] {
        assert_served(&node, from);
    }
    let is_eviction = |record: &serde_json::Value| has_fields(record, &[("kind", "connection"), ("close", "limit_connections")]);
    wait_until("who made room is told", || node.audit_records().iter().any(is_eviction));
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn evicts_unresponsive_http2_connection() {
    let node = start_small_node();
    let x = node.svid("x");
    let _held: Vec<_> = (0..8).map(|_| node.connect_h2(&x, HTTPS_PORT)).collect();
    wait_until("all places are taken", || node.open_connections("service-a") == 8);
    // They may take some seconds to go, and nobody waits for longer than ten: who does not get a place by then tries again.
    let mut client = None;
    wait_until("they make room", || {
        client = TlsClient::connect(&node.ip(98), &format!("{}:{HTTPS_PORT}", node.ip(21)), Some(&x)).ok();
        client.is_some()
    });
    assert_eq!(client.expect("connected").round_trip(GET).status, 200);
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
                // Until nobody is left who could say so.
                let _ = wait.lock().expect("no panic").recv();
            }
            let _ = link.write_all(b"half");
        }
    });
    let x = node.svid("x");
    let connect_from = |from| TlsClient::connect(&node.ip(from), &format!("{}:{HTTPS_PORT}", node.ip(21)), Some(&x)).expect("connected");
    // They come first, and their source holds most.
    let mut busy = [99; 4].map(connect_from);
    for tls in &mut busy {
        tls.send(GET.replace("orders/1", "orders/slow"));
        assert!(read_head(tls).expect("a head").starts_with("HTTP/1.1 200"));
    }
    let _idle = [97, 96, 95, 94].map(connect_from);
    wait_until("all places are taken", || node.open_connections("service-a") == 8);
    assert_served(&node, 98);
    drop(release);
    for tls in &mut busy {
        let mut body = [0; 8];
        tls.read_exact(&mut body).expect("all of it");
        assert_eq!(tls.round_trip(GET).status, 200, "the connection goes on");
    }
}
