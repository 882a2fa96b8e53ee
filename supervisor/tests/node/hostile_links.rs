//! A guest that does its worst with connections: too many, unread, with two names in one, and with a link to another guest.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::{
    A, B, HTTPS, Node, Plan, RULES, Shared, Tls, Upstream, X, hello, is, many_descriptors, muxer, read_answer, settles,
    socket_of, token, until,
};
use serde_json::json;

const FROM_B: &str = "GET http://plain.test:8080/b HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";

fn node_and_plain(plan: Plan) -> (Node, Upstream) {
    let node = Node::with(plan);
    let plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    (node, plain)
}

/// What one in a hundred of `calls` calls of B takes at least.
fn p99(node: &Node, calls: usize) -> Duration {
    let mut times: Vec<_> = (0..calls)
        .map(|_| {
            let began = Instant::now();
            let mut link = node.proxy(B);
            link.send(FROM_B);
            assert_eq!(read_answer(&mut link).expect("an answer").status, 200);
            began.elapsed()
        })
        .collect();
    times.sort_unstable();
    times[calls * 99 / 100]
}

/// Checks that B's requests succeed and descriptors stay bounded while X floods the supervisor with connections.
fn call_during_flood(node: &Node, before: usize) {
    let (quiet, stop) = (p99(node, 100), AtomicBool::new(false));
    let (busy, most, made) = std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            let (mut made, mut most) = (0, 0);
            while made <= 1000 || !stop.load(Ordering::Relaxed) {
                // A hello and the end at once: nobody waits for it.
                let _ = node.guest(X).connect().write_all(&hello(1, false, token(X), ""));
                made += 1;
                if made % 500 == 0 {
                    most = most.max(node.descriptors());
                }
            }
            (most, made)
        });
        let busy = p99(node, 200);
        stop.store(true, Ordering::Relaxed);
        let (most, made) = flood.join().expect("no panic");
        (busy, most, made)
    });
    nova_testkit::latency::report(
        &format!("p99 beside {made} connections"),
        busy,
        (quiet * 2).max(quiet + Duration::from_millis(50)),
    );
    // Its cap, the one that is being accepted, and what B's calls have open.
    assert!(most <= before + 60, "{most} descriptors, {before} before");
}

#[test]
#[ignore = "root: needs root to read the supervisor's /proc/PID/fd"]
fn serves_neighbour_during_connection_flood() {
    many_descriptors();
    let plan = Plan::default().edit_endpoint("x", json!({"limits": {"max_connections": 50}}));
    let (node, _plain) = node_and_plain(Plan { audit: "denials_per_second = 1000000", ..plan });
    p99(&node, 20);
    let before = node.descriptors();
    call_during_flood(&node, before);
    settles(&node, before);
}

#[test]
#[ignore = "root: needs root to read the supervisor's /proc/PID/fd"]
fn a_guest_that_reads_nothing_holds_no_descriptor_that_is_not_counted() {
    // On a framed link an end is a record, which has room or not.
    let (node, _plain) = node_and_plain(Plan { half_close: false, ..Plan::default() });
    let before = node.descriptors();
    // Where the kernel's buffer is full with the last answer, and where it is not yet or was before.
    let unread: Vec<_> = (274..=280)
        .flat_map(|answers| [answers; 4])
        .map(|answers| {
            let mut link = node.proxy(X);
            link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: a\r\n\r\n".repeat(answers));
            link.send("CONNECT evil.test:443 HTTP/1.1\r\nHost: a\r\n\r\n");
            link
        })
        .collect();
    // Pooled connections to the destination go after some seconds.
    until("every descriptor is counted", || {
        let open = usize::try_from(node.open("x")).expect("few");
        node.descriptors() <= before + open + 2
    });
    drop(unread);
    settles(&node, before);
}

const CHANGE_CIPHER_SPEC: [u8; 6] = [0x14, 3, 3, 0, 1, 1];

/// The begin of TLS to a host of this name.
fn client_hello(name: &str) -> Vec<u8> {
    let name = name.to_owned().try_into().expect("a name");
    let mut client = rustls::ClientConnection::new(nova_testkit::config(None), name).expect("a client");
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).expect("writes to memory");
    bytes
}

/// A server of TLS that asks for a second ClientHello, and keeps what came.
fn retrying(node: &Node, came: &Shared<Vec<u8>>) -> Upstream {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.kx_groups = vec![rustls::crypto::aws_lc_rs::kx_group::SECP384R1];
    let who = nova_testkit::issue(&node.web, "spiffe://web/tcp", "tcp.test");
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(who.key_der().to_vec());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(who.chain.clone(), key.into())
        .expect("a usable key");
    let (config, came) = (Arc::new(config), Arc::clone(came));
    Upstream::start(&format!("{}:5432", node.ip(80)), move |mut stream| {
        let mut server = rustls::ServerConnection::new(Arc::clone(&config)).expect("a server");
        let mut piece = [0; 4096];
        while let Ok(read @ 1..) = stream.read(&mut piece) {
            came.lock().expect("no panic").extend_from_slice(&piece[..read]);
            let mut rest = &piece[..read];
            while !rest.is_empty() && server.read_tls(&mut rest).is_ok() {
                let _ = server.process_new_packets();
            }
            let mut said = [0; 16];
            if let Ok(read @ 1..) = server.reader().read(&mut said) {
                server.writer().write_all(&said[..read]).expect("kept");
            }
            while server.wants_write() && server.write_tls(&mut stream).is_ok() {}
        }
    })
}

#[test]
fn a_second_hello_must_name_the_tunnels_host_as_the_first_one() {
    let node = Node::start();
    let came = Shared::<Vec<u8>>::default();
    let _upstream = retrying(&node, &came);
    let tunnel = || {
        let mut link = node.proxy(X);
        link.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n");
        assert!(nova_testkit::read_head(&mut link).expect("an answer").starts_with("HTTP/1.1 200"));
        link
    };
    let evil = [&CHANGE_CIPHER_SPEC[..], &client_hello("evil.test")].concat();
    let mut asked = tunnel();
    asked.send(client_hello("tcp.test"));
    let mut retry = [0; 11 + 32];
    asked.read_exact(&mut retry).expect("an answer");
    assert_eq!(retry[11..15], [0xcf, 0x21, 0xad, 0x74], "a HelloRetryRequest");
    asked.send(&evil);
    asked.wait_closed();
    // It need not wait to be asked.
    let mut unasked = tunnel();
    unasked.send([client_hello("tcp.test"), evil].concat());
    unasked.wait_closed();
    let closes = node.audited(2, |line| is(line, &[("kind", "close"), ("reason", "sni_mismatch")]));
    assert!(closes.iter().all(|line| is(line, &[("detail", "another_name"), ("sni", "evil.test")])), "{closes:#?}");
    let mut verdicts: Vec<_> = closes.iter().map(|line| line["verdict"].as_str().expect("a verdict")).collect();
    verdicts.sort_unstable();
    assert_eq!(verdicts, ["deny", "error"], "the host had the first hello of one of them");
    let came = || String::from_utf8_lossy(&came.lock().expect("no panic")).into_owned();
    assert!(came().contains("tcp.test") && !came().contains("evil.test"));
    // A client that means it is served.
    let client = rustls::ClientConnection::new(nova_testkit::config(None), "tcp.test".try_into().expect("a name"));
    let mut tls = rustls::StreamOwned::new(client.expect("a client"), tunnel());
    tls.write_all(b"x").and_then(|()| tls.flush()).expect("sent");
    let mut back = [0];
    tls.read_exact(&mut back).expect("an answer");
    assert_eq!(&back, b"x");
    assert_eq!(tls.conn.handshake_kind(), Some(rustls::HandshakeKind::FullWithHelloRetryRequest));
}

#[test]
fn a_link_in_the_place_of_a_guests_socket_brings_none_of_its_calls_to_another_guest() {
    let app = Upstream::http("127.0.0.1:0");
    let port = app.address.parse::<SocketAddr>().expect("an address").port();
    let to_app = json!({"ports": {"*": {"target_port": port}}});
    let plan = Plan::default().edit_endpoint("service-a", to_app.clone()).edit_endpoint("b", to_app);
    let to_b = "  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}}\n";
    let rules = format!("{RULES}{to_b}");
    let node = Node::with(Plan { rules, half_close: false, prepare: |dir, _| muxer::stand_in(dir), ..plan });
    let x = node.svid("x");
    let call = |to: u8| {
        let tls = Tls::connect(&node.ip(99), &format!("{}:{HTTPS}", node.ip(to)), Some(&x));
        tls.expect("connected").ask("GET /v1/orders/1 HTTP/1.1\r\nHost: app\r\n\r\n").status
    };
    assert_eq!(call(21), 200, "the relay of service-a leads to its app");
    let link = node.dir.path().join("link");
    symlink(socket_of(&node.dir, A), &link).expect("made");
    std::fs::rename(link, socket_of(&node.dir, B)).expect("planted");
    assert_eq!(call(31), 503);
    // It was that relay that refused: the call had the token of b.
    node.audited_once(|line| is(line, &[("kind", "request"), ("workload", "b"), ("reason", "guest_refused")]));
    assert_eq!(app.seen().len(), 1);
}
