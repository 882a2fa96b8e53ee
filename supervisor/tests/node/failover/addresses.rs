//! Which addresses get traffic.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use nova_testkit::http::h2;
use nova_testkit::upstream::tls::{LeafCert, TlsUpstream, UpstreamConn, serve_h2, server_tls_config, uri};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_B, POD_X, Upstream, metrics, pki, wait_until};
use serde_json::json;

use super::{GRPC_PORT, GrpcClient, SERVICE, expect_skipped, options, post, start_replica};
use crate::names::support::start_dns;

const ORDER: &str = "/v1/orders/1";
const DNS: &str = "servers = [\"NET.53:5353\"]\ntimeout = \"60s\"";

fn served(replica: &TlsUpstream) -> usize {
    replica.log.requests().len()
}

/// Starts a server that accepts connections and never responds.
fn start_silent(address: &str) -> Upstream {
    Upstream::start(address, |stream| drop(std::io::copy(&mut &stream, &mut std::io::sink())))
}

#[test]
fn spreads_sequential_calls() {
    let sections = "[metrics]\nlisten = \"NET.70:9464\"\n".to_owned();
    let node = Node::start_with(NodeOptions { sections, ..options("NET.81, NET.82, NET.83") });
    let [http, grpc, tcp] =
        [HTTPS_PORT, GRPC_PORT, 7443].map(|port| [81, 82, 83].map(|n| start_replica(&node, n, port)));

    let mut link = node.connect_proxy(POD_X);
    let mut client = GrpcClient::new(&node, POD_X);
    for _ in 0..30 {
        assert_eq!(post(&mut link, ORDER, "body"), 200);
        client.call_ok();
        let mut tunnel = node.open_tunnel(POD_X, "service-a.t.nova:7443");
        assert_eq!(tunnel.round_trip("GET / HTTP/1.1\r\n\r\n").status, 200);
    }

    // The shares are equal unless a stalled machine gets an address ejected.
    for replica in http.iter().chain(&grpc).chain(&tcp) {
        assert!(served(replica) >= 3, "{}: {}", replica.upstream.address, served(replica));
    }

    assert!(http.iter().chain(&grpc).map(|replica| replica.upstream.accepted()).sum::<usize>() < 30, "no reuse");
    let addr = node.addr(82, GRPC_PORT);
    let calls = served(&grpc[1]);
    node.expect_records(calls, &[("kind", "request"), ("dest_addr", &addr)]);
    let labels = format!(r#"pod="pod-x",rule="x-to-a-rpc",destination="{SERVICE}:{GRPC_PORT}",address="{addr}""#);
    let series = format!(r#"nova_replica_calls_total{{workload="x",tenant="t",{labels}}} {calls}"#);
    metrics::wait_for(&node.addr(70, 9464), &[&series]);
}

#[test]
fn skips_bad_addresses() {
    let node = Node::start_with(options("NET.31, NET.81, NET.82, NET.83, NET.84, NET.85"));
    let start_as = |n, config| TlsUpstream::start_ok(&node.addr(n, HTTPS_PORT), config);
    let other = start_as(82, server_tls_config(&node.svid("b"), &[]));

    let expired = LeafCert::issued_by(&node.ca, |params| {
        params.subject_alt_names = vec![uri("spiffe://dev.invalid/t/t/w/service-a")];
        pki::expired(params);
    });

    let expired = start_as(83, expired.server_config(&[]));
    let _hung = start_silent(&node.addr(84, HTTPS_PORT));
    let good = start_replica(&node, 85, HTTPS_PORT);

    let mut link = node.connect_proxy(POD_X);
    for _ in 0..20 {
        assert_eq!(post(&mut link, ORDER, "body"), 200);
    }

    assert_eq!([&good, &other, &expired].map(served), [20, 0, 0]);
    for (n, action, reason) in [
        (31, "skipped", "address_forbidden"),
        (81, "ejected", "upstream_refused"),
        (81, "skipped", "upstream_refused"),
        (82, "ejected", "upstream_identity"),
        (83, "ejected", "upstream_identity"),
        (84, "ejected", "upstream_timeout"),
    ] {
        let record = expect_skipped(&node, &node.addr(n, HTTPS_PORT), action, reason);
        assert_eq!(record["dest_addr"], good.upstream.address);
    }

    assert!(other.upstream.accepted() < 10, "an ejected address should get only probes");
    assert!(node.audit_matching(|record| record["pod_uid"] == POD_B).is_empty(), "the forbidden address was dialed");
}

#[test]
fn restores_recovered_address() {
    let node = Node::start_with(options("NET.81, NET.82"));
    let _steady = start_replica(&node, 82, GRPC_PORT);
    let mut client = GrpcClient::new(&node, POD_X);
    client.call_ok();
    expect_skipped(&node, &node.addr(81, GRPC_PORT), "ejected", "upstream_refused");
    let recovered = start_replica(&node, 81, GRPC_PORT);

    // The ejection applies only to x.
    GrpcClient::new(&node, POD_B).call_ok();
    assert_eq!(served(&recovered), 1);

    wait_until("the address has its share again", || {
        let before = served(&recovered);
        (0..4).for_each(|_| client.call_ok());
        served(&recovered) == before + 2
    });
}

#[test]
fn busy_pool_follows_dns() {
    let node = Node::start_with(NodeOptions { resolver: DNS, ..options("") });
    let answer = Arc::new(Mutex::new(Some(node.ip(81))));
    let current = Arc::clone(&answer);
    let dns = start_dns(&node, move |query| {
        current.lock().unwrap().as_ref().map(|ip| query.addresses(1, &[ip])).unwrap_or_default()
    });
    let closed = Arc::new(AtomicUsize::new(0));

    let config = server_tls_config(&node.svid("service-a"), &["h2"]);
    let count = Arc::clone(&closed);
    let old = TlsUpstream::start(&node.addr(81, GRPC_PORT), config, move |connection, tls| {
        serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
        count.fetch_add(1, Ordering::SeqCst);
    });

    let new = start_replica(&node, 82, GRPC_PORT);
    let mut client = GrpcClient::new(&node, POD_X);
    client.call_ok();
    *answer.lock().unwrap() = Some(node.ip(82));

    wait_until("the new replica takes over", || {
        client.call_ok();
        served(&new) > 0 && closed.load(Ordering::SeqCst) == old.upstream.accepted()
    });

    // Calls go on while a query is unanswered.
    *answer.lock().unwrap() = None;
    let queries = dns.count();
    let calls = served(&old);

    wait_until("the name is queried again", || {
        client.call_ok();
        dns.count() > queries
    });

    client.call_ok();
    assert_eq!(served(&old), calls);
}

#[test]
fn stuck_dial_follows_dns() {
    let node = Node::start_with(NodeOptions { resolver: DNS, ..options("") });
    let ips = [81, 82].map(|n| node.ip(n));
    let _dns = start_dns(&node, move |query| query.addresses(0, &[&ips[query.index.min(1)]]));
    let _hung = start_silent(&node.addr(81, GRPC_PORT));
    let _new = start_replica(&node, 82, GRPC_PORT);
    GrpcClient::new(&node, POD_X).call_ok();
}

#[test]
fn cancelled_dials_eject_hung_address() {
    let node = Node::start_with(options("NET.81, NET.82"));
    let hung = start_silent(&node.addr(81, GRPC_PORT));
    let _good = start_replica(&node, 82, GRPC_PORT);
    let mut client = GrpcClient::new(&node, POD_X);

    // No call waits long enough for the dial to move on by itself.
    wait_until("the address is ejected", || {
        let stream = client.start();
        std::thread::sleep(std::time::Duration::from_millis(300));
        client.h2.reset(stream, h2::CANCEL);
        !node.audit_matching(|record| record["dest_skipped"][0]["addr"] == hung.address).is_empty()
    });
}

#[test]
fn hung_handshakes_hold_up_no_dials() {
    let node = Node::start_with(NodeOptions { workers: 1, ..options("NET.81") });
    let hung = start_silent(&node.addr(81, 7443));
    let _other = start_replica(&node, 81, HTTPS_PORT);

    let mut burst: Vec<_> = (0..100).map(|_| node.connect_proxy(POD_X)).collect();
    for link in &mut burst {
        link.send(format!("CONNECT {SERVICE}:7443 HTTP/1.1\r\nHost: {SERVICE}:7443\r\n\r\n"));
    }

    assert_eq!(post(&mut node.connect_proxy(POD_X), ORDER, "body"), 200);
    wait_until("every handshake has started", || hung.accepted() == burst.len());
    assert!(node.audit_matching(|record| record["reason"] == "upstream_timeout").is_empty());
}

/// Records each request of an HTTP/2 connection, and sends nothing. It does not even acknowledge a ping.
fn record_silently(connection: &UpstreamConn, stream: &mut impl Read) -> io::Result<()> {
    stream.read_exact(&mut [0; h2::PREFACE.len()])?;

    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header)?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        stream.read_exact(&mut vec![0; length as usize])?;

        if header[3] == h2::HEADERS {
            connection.record(String::new());
        }
    }
}

#[test]
fn dead_connection_retires_its_siblings() {
    let node = Node::start_with(NodeOptions { workers: 1, ..options("NET.81") });
    let config = server_tls_config(&node.svid("service-a"), &["h2"]);
    let hangs = Arc::new(AtomicBool::new(true));
    let replica = TlsUpstream::start(&node.addr(81, GRPC_PORT), config, move |connection, mut tls| {
        if hangs.swap(false, Ordering::SeqCst) {
            return drop(record_silently(connection, &mut tls));
        }
        serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
    });

    // A full connection makes the pool open a second one.
    let mut stuck = GrpcClient::new(&node, POD_X);
    (0..100).for_each(|_| _ = stuck.start());
    let mut client = GrpcClient::new(&node, POD_X);
    wait_until("the first connection is full", || served(&replica) == 100);

    let mut first = None;
    wait_until("the healthy connection is replaced", || {
        let response = client.call();
        response.get("grpc-status").is_none() && *first.get_or_insert(response.text()) != response.text()
    });
}

#[test]
fn keeps_connection_to_rotating_external_host() {
    let options = NodeOptions { resolver: DNS, ..NodeOptions::default() }.with_host("api.test", "");
    let node = Node::start_with(options.edit_rule("x-to-api", json!({"to": {"addresses": ["NET.80/30"]}})));
    let ips = [80, 81].map(|n| node.ip(n));
    let hosts = [80, 81].map(|n| TlsUpstream::start_ok(&node.addr(n, 9443), node.web_tls_config("api.test", &["h2"])));
    let dns = start_dns(&node, move |query| query.addresses(0, &[&ips[query.index % 2]]));

    let mut link = node.connect_proxy(POD_X);
    let start = std::time::Instant::now();
    wait_until("a workload would have been resolved again", || {
        assert_eq!(link.round_trip("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: x\r\n\r\n").status, 200);
        start.elapsed().as_millis() > 1500
    });
    assert_eq!((dns.count(), hosts.map(|host| host.upstream.accepted())), (1, [1, 0]));
}
