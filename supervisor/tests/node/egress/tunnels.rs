//! CONNECT tunnels carrying TLS, server-first protocols and opaque bytes.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_X, Shared, Upstream, assert_fields, client_hello, read_head, read_response,
    wait_until,
};

use super::fixture::{Fixture, Target};
use super::modes::connect;

fn open_tunnel(node: &Node, head: &str) -> GuestStream {
    let mut link = node.connect_proxy(POD_X);
    link.send(head);
    let response = read_head(&mut link).unwrap();
    assert!(response.get(8..13) == Some(" 200 "), "{head:?}: {response}");
    link
}

/// Starts a server that sends a banner and then echoes its input.
fn start_banner_server(node: &Node) -> Upstream {
    Upstream::start(&node.addr(80, 5432), |mut stream| {
        let _ = stream.write_all(b"220 hi\r\n");
        let _ = io::copy(&mut &stream, &mut &stream);
    })
}

#[test]
fn ignores_connect_headers() {
    let node = Node::start();
    let _upstream = start_banner_server(&node);

    for head in [
        "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n",
        "CONNECT tcp.test:5432 HTTP/1.0\r\n\r\n",
        "CONNECT tcp.test:5432 HTTP/1.0\r\nUser-Agent: old\r\nProxy-Connection: Keep-Alive\r\n\r\n",
        "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: 127.0.0.1:3128\r\nConnection: keep-alive\r\n\r\n",
        "CONNECT TCP.test.:5432 HTTP/1.1\r\nHost: tcp.test\r\nProxy-Authorization: Basic dTpw\r\n\r\n",
    ] {
        let mut link = open_tunnel(&node, head);
        let mut banner = [0; 8];
        link.read_exact(&mut banner).unwrap();
        assert_eq!(&banner, b"220 hi\r\n");

        link.send("ping");
        let mut echo = [0; 4];
        link.read_exact(&mut echo).unwrap();
        assert_eq!(&echo, b"ping");
    }

    let records = node.expect_records(5, &[("kind", "open"), ("dest_host", "tcp.test")]);
    assert_eq!(records.iter().filter(|record| record["detail"] == "host_mismatch").count(), 1, "{records:#?}");
    assert!(!node.audit_records().iter().any(|record| record.to_string().contains("dTpw")));
}

#[test]
fn rejects_ambiguous_connect_target() {
    let node = Node::start();
    for target in [
        "www.example.com",
        "www.example.com:",
        "2001:db8::7:443",
        "::1:443",
        "[denied.test]:443",
        "[[denied.test]]:443",
        "[10.0.0.1]:443",
        "u@tcp.test:5432",
        "tcp.test:0",
        "tcp.test:65536",
        "tcp.test:+443",
        "2130706433:80",
        "017700000001:80",
        "0x7f.1:80",
        "127.1:80",
    ] {
        let mut link = node.connect_proxy(POD_X);
        let response = link.round_trip(format!("CONNECT {target} HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n"));
        assert_eq!(response.status, 400, "{target}: {response:?}");
        assert_eq!(link.read_remaining().unwrap(), b"", "{target}");
    }

    for target in ["[::1]:443", "[2001:db8::7]:443"] {
        let response = node.connect_proxy(POD_X).round_trip(format!("CONNECT {target} HTTP/1.1\r\nHost: x\r\n\r\n"));
        assert_eq!(response.status, 403, "{target}");
    }

    // CONNECT cannot have a body, since any bytes after the head belong to the tunnel.
    let with_body = "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello";
    assert_eq!(node.connect_proxy(POD_X).round_trip(with_body).status, 400);
}

#[test]
fn rejects_non_proxy_requests_with_hint() {
    let fixture = Fixture::start();
    let mut link = fixture.node.connect_proxy(POD_X);
    let get = |target: &str| format!("GET {target} HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");

    // Pipeline the requests in one write. Each gets its own response, in order.
    let targets = [
        "/",
        "http://plain.test:8080/v1/orders/1",
        "ws://plain.test:8080/",
        "http://evil.test/",
        "http://plain.test:8080/v1/orders/2",
    ];

    link.send(targets.map(get).concat());
    let responses = targets.map(|_| read_response(&mut link).unwrap());
    assert_eq!(responses.each_ref().map(|response| response.status), [400, 200, 400, 403, 200]);
    assert!(responses[0].text().contains("http://host/path") && responses[2].text().contains("CONNECT host:port"));
    assert_eq!(fixture.requests().len(), 2);
    assert_eq!(fixture.accepted(), 1, "the upstream connection should be reused");

    // HTTP/1.0 also works, and closes the connection by default.
    let mut link = fixture.node.connect_proxy(POD_X);
    link.send("GET http://plain.test:8080/v1/orders/3 HTTP/1.0\r\n\r\n");
    let text = String::from_utf8(link.read_remaining().unwrap()).unwrap();
    assert!(text.starts_with("HTTP/1.0 200"), "{text}");

    // The proxy port itself does not accept HTTP/2.
    assert_eq!(fixture.node.connect_proxy(POD_X).round_trip(nova_testkit::http::h2::PREFACE).status, 400);
}

#[test]
fn closes_tunnel_on_sni_mismatch() {
    let node = Node::start();
    let received = Shared::<Vec<u8>>::default();
    let sink = received.clone();
    let _upstream = Upstream::start(&node.addr(80, 5432), move |mut stream| {
        let mut buffer = [0; 4096];
        while let Ok(read @ 1..) = stream.read(&mut buffer) {
            sink.lock().unwrap().extend_from_slice(&buffer[..read]);
        }
    });

    let head = "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n";

    // The cases are a different SNI, no SNI (omitted for IP addresses) and an oversized ClientHello.
    let oversized = [vec![0x16, 3, 1, 0x3f, 0xff, 1, 0, 0xff, 0xff], vec![0; 20_000]].concat();

    // Some servers ignore a warning alert that precedes the ClientHello.
    let alert_then_hello = [&[0x15, 3, 1, 0, 2, 1, 90][..], &client_hello("evil.test")].concat();
    for payload in [client_hello("evil.test"), client_hello("192.0.2.1"), oversized, alert_then_hello] {
        let mut link = open_tunnel(&node, head);
        let _ = link.write_all(&payload);
        link.wait_closed();
    }

    let closes = node.expect_records(4, &[("kind", "close"), ("reason", "sni_mismatch")]);
    assert!(closes.iter().all(|record| record["bytes_in"] == 0), "{closes:#?}");
    assert!(received.lock().unwrap().is_empty());

    // A matching ClientHello is forwarded intact, whether it is sent along with the CONNECT or byte by byte.
    let hello = client_hello("tcp.test");
    let mut link = node.connect_proxy(POD_X);
    link.send([head.as_bytes(), &hello].concat());
    wait_until("the hello arrives", || *received.lock().unwrap() == hello);
    received.lock().unwrap().clear();
    let mut link = open_tunnel(&node, head);
    hello.iter().for_each(|byte| link.send([*byte]));
    wait_until("the hello arrives again", || *received.lock().unwrap() == hello);
}

#[test]
fn opaque_bytes_need_opaque_grant() {
    let options = NodeOptions::default().with_limits("x", serde_json::json!({"idle_timeout_ms": 6000}));
    let fixture = Fixture::with_options(options, "", &[]);
    let _upstream = start_banner_server(&fixture.node);
    let mut link = open_tunnel(&fixture.node, "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: x\r\n\r\n");
    link.send(b"\x00\x01random");
    let mut echo = [0; 16];
    link.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"220 hi\r\n\x00\x01random");

    for payload in [&b"\x00\x01\x02random\r\n\r\n"[..], b"SSH-2.0-x\r\n\r\n", b"*1\r\n$4\r\nPING\r\n\r\n"] {
        let mut link = connect(&fixture.node, Target::Plain);
        let id = link.round_trip(payload).decision_id();
        link.wait_closed();
        let record = fixture.node.wait_for_record(|record| record["decision_id"] == id);
        assert_fields(&record, &[("reason", "malformed"), ("verdict", "deny")]);
    }

    assert_eq!(fixture.accepted(), 0);

    // On an L7 tunnel, an app that waits for the server to speak first hits the idle timeout.
    let start = Instant::now();
    let mut link = connect(&fixture.node, Target::Plain);
    link.wait_closed();
    assert!(start.elapsed() > Duration::from_secs(5), "{:?}", start.elapsed());
    fixture.node.expect_record(&[("kind", "request"), ("reason", "idle_timeout")]);
}
