//! Connection-level attacks by a guest: floods, unread responses, a changed SNI, and a symlink to another guest's
//! socket.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::node::muxer;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, RULES, Shared, TlsClient, Upstream, assert_all_fields,
    boot_token, client_config, client_hello, encode_hello, guest_socket, latency, raise_fd_limit, wait_for_cleanup,
    wait_until,
};
use serde_json::json;

const ALLOWED_REQUEST: &str = "GET http://plain.test:8080/b HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";

/// Sends `calls` requests from workload b and returns the p99 latency.
fn p99(node: &Node, calls: usize) -> Duration {
    let mut latencies: Vec<_> = (0..calls)
        .map(|_| {
            let start = Instant::now();
            let mut link = node.connect_proxy(POD_B);
            assert_eq!(link.round_trip(ALLOWED_REQUEST).status, 200);
            start.elapsed()
        })
        .collect();

    latencies.sort_unstable();
    latencies[calls * 99 / 100]
}

/// Checks that B's requests succeed and descriptors stay bounded while X floods the supervisor with connections.
fn call_during_flood(node: &Node, before: usize) {
    let baseline = p99(node, 100);
    let stop = AtomicBool::new(false);
    let (under_load, peak_fds, connections) = std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            let mut connections = 0;
            let mut peak_fds = 0;
            while connections <= 1000 || !stop.load(Ordering::Relaxed) {
                // Send a hello and close immediately, without waiting for the supervisor.
                let _ = node.guest(POD_X).connect().write_all(&encode_hello(1, false, boot_token(POD_X), ""));
                connections += 1;
                if connections % 500 == 0 {
                    peak_fds = peak_fds.max(node.fd_count());
                }
            }

            (peak_fds, connections)
        });

        let under_load = p99(node, 200);
        stop.store(true, Ordering::Relaxed);
        let (peak_fds, connections) = flood.join().unwrap();
        (under_load, peak_fds, connections)
    });

    let budget = (baseline * 2).max(baseline + Duration::from_millis(50));
    latency::report(&format!("p99 during a flood of {connections} connections"), under_load, budget);

    // The allowance covers x's connection limit, one connection being accepted, and b's requests.
    assert!(peak_fds <= before + 60, "{peak_fds} descriptors, {before} before");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn serves_neighbour_during_connection_flood() {
    raise_fd_limit();
    let plan = NodeOptions::default().with_limits("x", json!({"max_connections": 50}));
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 1000000", ..plan });
    let _plain = node.plain_upstream();
    p99(&node, 20);
    let before = node.fd_count();
    call_during_flood(&node, before);
    wait_for_cleanup(&node, before);
}

#[test]
#[ignore = "needs root (to read the supervisor's /proc/PID/fd)"]
fn accounts_for_fds_of_unread_links() {
    // On a framed link, EOF is a record, which may not fit into a full socket buffer.
    let node = Node::start_with(NodeOptions { half_close: false, ..NodeOptions::default() });
    let _plain = node.plain_upstream();
    let before = node.fd_count();

    // These response counts bracket the point at which the kernel's socket buffer fills up.
    let unread: Vec<_> = (274..=280)
        .flat_map(|responses| [responses; 4])
        .map(|responses| {
            let mut link = node.connect_proxy(POD_X);
            link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: a\r\n\r\n".repeat(responses));
            link.send("CONNECT evil.test:443 HTTP/1.1\r\nHost: a\r\n\r\n");
            link
        })
        .collect();

    // Pooled upstream connections expire after a few seconds.
    wait_until("every descriptor is counted", || {
        let open = usize::try_from(node.open_connections("x")).unwrap();
        node.fd_count() <= before + open + 2
    });

    drop(unread);
    wait_for_cleanup(&node, before);
}

const CHANGE_CIPHER_SPEC: [u8; 6] = [0x14, 3, 3, 0, 1, 1];

/// Starts a TLS echo server that forces a HelloRetryRequest and appends its raw input to `received`.
fn start_retry_server(node: &Node, received: &Shared<Vec<u8>>) -> Upstream {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    // The client supports this group, but sends no key share for it.
    provider.kx_groups = vec![rustls::crypto::aws_lc_rs::kx_group::SECP256R1];

    let identity = node.web_cert("tcp.test");
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(identity.key_der().to_vec());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(identity.chain.clone(), key.into())
        .unwrap();

    let config = Arc::new(config);
    let received = Arc::clone(received);
    Upstream::start(&node.addr(80, 5432), move |mut stream| {
        let mut server = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
        let mut buf = [0; 4096];
        while let Ok(read @ 1..) = stream.read(&mut buf) {
            received.lock().unwrap().extend_from_slice(&buf[..read]);
            let mut rest = &buf[..read];
            while !rest.is_empty() && server.read_tls(&mut rest).is_ok() {
                let _ = server.process_new_packets();
            }

            let mut plaintext = [0; 16];
            if let Ok(read @ 1..) = server.reader().read(&mut plaintext) {
                server.writer().write_all(&plaintext[..read]).unwrap();
            }

            while server.wants_write() && server.write_tls(&mut stream).is_ok() {}
        }
    })
}

#[test]
fn checks_sni_of_second_client_hello() {
    let node = Node::start();
    let received = Shared::<Vec<u8>>::default();
    let _upstream = start_retry_server(&node, &received);
    let tunnel = || node.open_tunnel(POD_X, "tcp.test:5432");
    let evil = [&CHANGE_CIPHER_SPEC[..], &client_hello("evil.test")].concat();
    let mut after_retry = tunnel();
    after_retry.send(client_hello("tcp.test"));
    let mut retry = [0; 11 + 32];
    after_retry.read_exact(&mut retry).unwrap();
    assert_eq!(retry[11..15], [0xcf, 0x21, 0xad, 0x74], "expected a HelloRetryRequest");

    after_retry.send(&evil);
    after_retry.wait_closed();

    // The second ClientHello is also checked when it is sent without waiting for the HelloRetryRequest.
    let mut pipelined = tunnel();
    pipelined.send([client_hello("tcp.test"), evil].concat());
    pipelined.wait_closed();
    let closes = node.expect_records(2, &[("kind", "close"), ("reason", "sni_mismatch")]);
    assert_all_fields(&closes, &[("detail", "different_sni"), ("sni", "evil.test")]);

    let mut verdicts: Vec<_> = closes.iter().map(|record| record["verdict"].as_str().unwrap()).collect();
    verdicts.sort_unstable();
    assert_eq!(verdicts, ["deny", "error"], "only one tunnel should have forwarded its first ClientHello");

    let received = || String::from_utf8_lossy(&received.lock().unwrap()).into_owned();
    assert!(received().contains("tcp.test") && !received().contains("evil.test"));

    // An honest client completes the retried handshake.
    let client = rustls::ClientConnection::new(client_config(None), "tcp.test".try_into().unwrap());
    let mut tls = rustls::StreamOwned::new(client.unwrap(), tunnel());
    tls.write_all(b"x").and_then(|()| tls.flush()).unwrap();
    let mut echo = [0];
    tls.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"x");
    assert_eq!(tls.conn.handshake_kind(), Some(rustls::HandshakeKind::FullWithHelloRetryRequest));
}

#[test]
fn symlinked_socket_cannot_reach_other_guest() {
    let app = Upstream::http("127.0.0.1:0");
    let port = app.address.parse::<SocketAddr>().unwrap().port();
    let port_override = json!({"ports": {"*": {"target_port": port}}});
    let plan =
        NodeOptions::default().edit_endpoint("service-a", port_override.clone()).edit_endpoint("b", port_override);
    let rule = "  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}}\n";
    let rules = format!("{RULES}{rule}");
    let node =
        Node::start_with(NodeOptions { rules, half_close: false, prepare: |dir, _| muxer::replace_guest(dir), ..plan });
    let x = node.svid("x");

    let request_status = |host: u8| {
        let tls = TlsClient::connect(&node.ip(99), &node.addr(host, HTTPS_PORT), Some(&x));
        tls.unwrap().round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: app\r\n\r\n").status
    };
    assert_eq!(request_status(21), 200, "service-a's relay should reach its app");

    let link = node.dir.path().join("link");
    symlink(guest_socket(&node.dir, POD_A), &link).unwrap();
    std::fs::rename(link, guest_socket(&node.dir, POD_B)).unwrap();
    assert_eq!(request_status(31), 503);

    // service-a's relay rejected the connection because it carried b's token.
    node.expect_record(&[("kind", "request"), ("workload", "b"), ("reason", "guest_refused")]);
    assert_eq!(app.received().len(), 1);
}
