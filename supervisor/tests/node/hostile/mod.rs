//! A hostile guest can harm only itself.

mod links;

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, TlsClient, Upstream, boot_token, dial, encode_hello,
    has_fields, latency, raise_fd_limit, read_request, read_response, wait_for_cleanup, wait_until,
};
use serde_json::json;

use crate::limits::pressure::resident_kib;

const ALLOWED_REQUEST: &str = "GET http://plain.test:8080/b HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";

/// A well-behaved endpoint that keeps sending requests during the attack.
struct Bystander {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Vec<Duration>>,
}

impl Bystander {
    fn start(node: &Arc<Node>) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let node = Arc::clone(node);
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut latencies = Vec::new();
            while !stopped.load(Ordering::SeqCst) || latencies.len() < 20 {
                let start = Instant::now();
                let mut link = node.connect_proxy(POD_B);
                let response = link.round_trip(ALLOWED_REQUEST);
                assert_eq!(response.status, 200, "{response:?}");
                latencies.push(start.elapsed());
            }

            latencies
        });
        Self { stop, thread }
    }

    /// Stops the client, checks that every request succeeded, and reports the latency.
    fn finish(self, scenario: &str) {
        self.stop.store(true, Ordering::SeqCst);
        let mut latencies = self.thread.join().unwrap();
        latencies.sort_unstable();
        let p99 = latencies[latencies.len() * 99 / 100];
        // Waiting for one of the hostile guest's slots would take ten seconds.
        latency::report(&format!("p99 during {scenario}"), p99, Duration::from_secs(9));
    }
}

fn start_node_and_upstream(plan: NodeOptions) -> (Arc<Node>, Upstream) {
    let node = Arc::new(Node::start_with(plan));
    let plain = node.plain_upstream();
    (node, plain)
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn isolates_connection_flood() {
    raise_fd_limit();
    let plan = NodeOptions::default().with_limits("x", json!({"max_connections": 900}));
    let (node, _plain) = start_node_and_upstream(NodeOptions { audit: "denials_per_second = 1000000", ..plan });
    let before = node.fd_count();
    let bystander = Bystander::start(&node);

    for batch in 0..10 {
        let mut streams = Vec::new();
        for number in 0..1000 {
            let mut stream = node.guest(POD_X).connect();
            // Most connections send a hello and then stall, enough to reach the limit. The others send nothing.
            if number % 20 != 0 {
                let _ = stream.write_all(&encode_hello(1, false, boot_token(POD_X), ""));
            }
            streams.push(stream);
        }

        if batch == 0 {
            // Keep the connections open until the limit is reached, however slow the machine is.
            wait_until("the cap is reached", || node.open_connections("x") >= 900);
        }

        let open = node.open_connections("x");
        assert!(open <= 900, "batch {batch}: {open} connections");
    }

    bystander.finish("10,000 connections");

    // Connections over the limit were queued, so all of them are audited.
    node.expect_records(10_000, &[("kind", "connection"), ("workload", "x")]);
    wait_for_cleanup(&node, before);

    // The hostile guest is served again afterwards.
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(ALLOWED_REQUEST).status, 200);
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn audits_and_isolates_denial_flood() {
    let (node, plain) =
        start_node_and_upstream(NodeOptions { audit: "denials_per_second = 2000", ..NodeOptions::default() });
    let before = node.fd_count();
    let bystander = Bystander::start(&node);

    let floods: Vec<_> = (0..4)
        .map(|_| {
            let mut link = node.connect_proxy(POD_X);
            let mut reader = link.duplicate();
            let reader_thread = std::thread::spawn(move || {
                (0..2500).filter(|_| read_response(&mut reader).is_ok_and(|response| response.status == 403)).count()
            });

            let request = "GET http://other.test:8080/ HTTP/1.1\r\nHost: other.test\r\n\r\n";
            let writer_thread = std::thread::spawn(move || {
                for _ in 0..25 {
                    link.send(request.repeat(100));
                }
                link
            });
            (reader_thread, writer_thread)
        })
        .collect();

    for (reader_thread, writer_thread) in floods {
        assert_eq!(reader_thread.join().unwrap(), 2500);
        drop(writer_thread.join().unwrap());
    }

    bystander.finish("10,000 denied requests");

    // Four concurrent connections can exceed the audit rate limit, so count summary records as well as individual ones.
    let audited_denials = || {
        let fields = [("workload", "x"), ("verdict", "deny"), ("reason", "no_grant")];
        let denied = node.audit_matching(|record| has_fields(record, &fields));
        denied.iter().map(|record| record["count"].as_u64().unwrap_or(1)).sum::<u64>()
    };

    wait_until("every denial is recorded", || audited_denials() >= 10_000);
    assert_eq!(audited_denials(), 10_000);
    assert!(plain.received().iter().all(|request| request.starts_with("GET /b ")));
    wait_for_cleanup(&node, before);
}

#[test]
fn closes_on_invalid_or_slow_hello() {
    let (node, _plain) = start_node_and_upstream(NodeOptions::default());
    let valid_hello = encode_hello(1, false, boot_token(POD_X), "");
    let mut invalid_hellos = vec![vec![0; 64], b"GET / HTTP/1.1\r\n\r\n".to_vec(), vec![0xff; 4096]];
    for (offset, value) in [(0, b'X'), (4, 2), (5, 0), (5, 99), (6, 2), (6, 0xff), (7, 1), (7, 255)] {
        let mut bytes = valid_hello.clone();
        bytes[offset] = value;
        bytes.extend(b"\x00not printable\xff");
        bytes.resize(512, 0);
        invalid_hellos.push(bytes);
    }

    for bytes in &invalid_hellos {
        let mut stream = node.guest(POD_X).connect();
        let _ = stream.write_all(bytes);
        assert!(matches!(stream.read(&mut [0; 8]), Ok(0) | Err(_)), "{bytes:?}");
    }

    // Send the hello one byte at a time, too slowly to meet the deadline.
    let mut slow = node.guest(POD_X).connect();
    slow.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    let is_closed =
        valid_hello.iter().any(|byte| slow.write_all(&[*byte]).is_err() || matches!(slow.read(&mut [0; 8]), Ok(0)));
    assert!(is_closed, "a slow hello should time out");

    node.expect_records(invalid_hellos.len() + 1, &[("workload", "x"), ("reason", "bad_hello")]);

    // This connection kind is served on a different port.
    assert!(node.guest(POD_X).dial(7, boot_token(POD_X), "").is_closed());
    node.expect_record(&[("workload", "x"), ("reason", "unsupported")]);
    node.wait_idle(&["x"]);
}

#[test]
fn rejects_endless_or_stalled_header() {
    let (node, _plain) = start_node_and_upstream(NodeOptions::default());
    let bystander = Bystander::start(&node);
    let before = resident_kib(&node);

    for chunk in [
        &b"X-A: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\r\n"[..],
        &[b'a'; 1000],
        b"A:\r\n",
    ] {
        let mut link = node.connect_proxy(POD_X);
        link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\nX: ");
        link.stream.set_write_timeout(Some(Duration::from_secs(5))).unwrap();

        let mut sent = 0;
        while sent < 64 * 1024 * 1024 && link.write_all(chunk).is_ok() {
            sent += chunk.len();
        }

        // After rejecting the request, the supervisor discards up to 8 MiB so that a reset does not destroy the
        // response.
        assert!(sent < 16 * 1024 * 1024, "the supervisor accepted {sent} bytes of one header");
        let response = read_response(&mut link).map(|response| response.status);
        assert!(matches!(response, Ok(431 | 400) | Err(_)), "{response:?}");
    }

    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: ").status, 408);

    bystander.finish("endless headers");
    let after = resident_kib(&node);
    assert!(after < before + 32 * 1024, "{before} KiB before, {after} KiB after");
    node.wait_idle(&["x"]);
}

#[test]
#[ignore = "needs root (to read the supervisor's /proc/PID/fd)"]
fn bounds_buffering_for_stalled_reader() {
    for half_close in [true, false] {
        let node = Arc::new(Node::start_with(NodeOptions { half_close, ..NodeOptions::default() }));
        let _plain = Upstream::start(&node.addr(80, 8080), |mut stream| {
            while let Ok(request) = read_request(&mut stream) {
                let length = if request.starts_with("GET /big") { 50 * 1024 * 1024 } else { 2 };
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n");
                let chunk = vec![b'.'; 64 * 1024];

                let mut remaining = length;
                let mut sent = stream.write_all(head.as_bytes());
                while remaining > 0 && sent.is_ok() {
                    sent = stream.write_all(&chunk[..remaining.min(chunk.len())]);
                    remaining -= remaining.min(chunk.len());
                }

                if sent.is_err() {
                    return;
                }
            }
        });

        let descriptors = node.fd_count();
        let before = resident_kib(&node);
        let bystander = Bystander::start(&node);

        let stalled: Vec<_> = (0..20)
            .map(|_| {
                let mut link = node.connect_proxy(POD_X);
                link.send("GET http://plain.test:8080/big HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
                link
            })
            .collect();

        wait_until("all requests are in flight", || node.open_connections("x") == 20);
        bystander.finish("stalled readers");
        let after = resident_kib(&node);
        assert!(after < before + 64 * 1024, "{before} KiB before, {after} KiB after");

        drop(stalled);
        node.expect_records(20, &[("kind", "request"), ("workload", "x"), ("verdict", "allow")]);
        wait_for_cleanup(&node, descriptors);
    }
}

#[test]
#[ignore = "needs root (to read the supervisor's /proc/PID/fd)"]
fn stalled_app_does_not_block_neighbor() {
    let node = Node::start();
    let before = node.fd_count();
    let rules = "rules:\n  - {id: b-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}}\n\
        \x20 - {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}\n";
    node.publish(rules);
    node.guest(POD_A).stalled.store(true, Ordering::SeqCst);

    let x = node.svid("x");
    let stuck: Vec<_> = (0..10)
        .map(|_| {
            let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
            tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
            tls
        })
        .collect();

    let mut tls = TlsClient::connect(&node.ip(99), &node.addr(31, HTTPS_PORT), Some(&x)).unwrap();
    assert_eq!(tls.round_trip("GET /anything HTTP/1.1\r\nHost: b\r\n\r\n").status, 200);

    drop(tls);
    assert!(
        stuck.iter().all(|tls| latency::is_pending(tls.tcp())),
        "the neighbour was served only after the stuck requests timed out"
    );

    for mut tls in stuck {
        let response = tls.read_response().unwrap();
        assert_eq!(response.status, 503, "{response:?}");
    }

    node.expect_records(10, &[("kind", "request"), ("workload", "service-a"), ("reason", "guest_unreachable")]);
    node.guest(POD_A).stalled.store(false, Ordering::SeqCst);

    wait_until("the app is reachable again", || {
        let Ok(mut tls) = node.connect_mtls(Some(&x), HTTPS_PORT) else { return false };
        tls.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status == 200
    });

    wait_until("file descriptors are released", || node.fd_count() <= before + 8);
}

#[test]
fn invalid_record_closes_only_its_link() {
    let (node, plain) = start_node_and_upstream(NodeOptions { half_close: false, ..NodeOptions::default() });
    let bystander = Bystander::start(&node);

    for bytes in [&[9, 9, 9][..], &[0, 0, 0], &[1, 0, 5], &[2, 0, 0], &[0, 0xff, 0xff, b'G'], &[0, 0, 1, 5, 3, 3, 3]] {
        for at_start in [true, false] {
            let mut stream = node.guest(POD_X).connect();
            stream.write_all(&encode_hello(1, true, boot_token(POD_X), "")).unwrap();

            if !at_start {
                let _ = stream.write_all(&[0, 0, 4]).and_then(|()| stream.write_all(b"GET "));
            }

            let _ = stream.write_all(bytes);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let _ = stream.read_to_end(&mut Vec::new());
        }
    }

    bystander.finish("invalid records");
    node.wait_idle(&["x"]);
    assert!(plain.received().iter().all(|request| request.starts_with("GET /b ")));
    node.expect_records(12, &[("kind", "connection"), ("workload", "x")]);
}

#[test]
fn rejects_endless_interim_responses() {
    let node = Node::start();
    let _plain = Upstream::start(&node.addr(80, 8080), |mut stream| {
        let _ = read_request(&mut stream);
        while stream.write_all(b"HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\n").is_ok() {}
    });

    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n").status, 502);
    node.expect_record(&[("reason", "upstream_malformed")]);
}

#[test]
fn rejects_and_audits_clients_over_limit() {
    let node = Node::start_with(NodeOptions::default().with_limits("service-a", json!({"max_connections": 8})));
    let x = node.svid("x");

    // Use opaque TCP streams, which can never be considered idle and evicted.
    let held: Vec<_> = (0..8).map(|_| node.connect_raw()).collect();
    wait_until("the cap is reached", || node.open_connections("service-a") == 8);
    let waiting: Vec<_> = (0..3).map(|_| node.connect_raw()).collect();
    assert!(
        waiting.into_iter().all(|mut tcp| !matches!(tcp.read(&mut [0]), Ok(1..))),
        "queued clients should time out"
    );

    let records = node.expect_records(3, &[("reason", "limit_connections"), ("direction", "ingress")]);
    assert!(
        records.iter().all(|record| record["src"].as_str().is_some_and(|src| src.starts_with(&node.ip(99)))),
        "{records:#?}"
    );

    drop(held);
    node.wait_idle(&["service-a"]);
    assert_eq!(node.try_ingress(&x, "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").unwrap().status, 200);
}

#[test]
fn times_out_stalled_handshakes() {
    let node = Node::start();
    let mut silent = Vec::new();
    let start = Instant::now();

    for n in 0..40 {
        let mut tcp = dial(&node.ip(96 + n % 4), &node.addr(21, HTTPS_PORT)).unwrap();
        tcp.write_all(&[0x16]).unwrap();
        silent.push(tcp);
    }

    // A well-behaved client is served in the meantime.
    let response = node.connect_https().round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(response.status, 200);

    for tcp in &mut silent {
        assert!(!matches!(tcp.read(&mut [0; 8]), Ok(1..)));
    }

    node.expect_records(40, &[("kind", "connection"), ("reason", "handshake_timeout")]);
    assert!(start.elapsed() >= Duration::from_secs(60), "a slow client has a minute");
    node.wait_idle(&["service-a"]);
}
