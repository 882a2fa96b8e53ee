//! WebSocket and h2c upgrades on egress.

use std::io::{self, Read, Write};

use nova_testkit::{GuestStream, POD_X, Upstream, assert_all_fields, read_head, read_response};

use super::fixture::{Fixture, Target};
use super::modes::connect;

const WEBSOCKET_RULE: &str = "  - {id: sockets, tenant: t, from: {workload: x}, to: {external: ws.test, port: 8081, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/chat']}, tls: none, upgrade: [websocket]}\n";
const HANDSHAKE: &str = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

fn start_websocket_server() -> (Fixture, Upstream) {
    let fixture = Fixture::with(WEBSOCKET_RULE, &[("ws.test", "NET.80")]);
    let upstream = Upstream::start(&fixture.node.addr(80, 8081), |mut stream| {
        let Ok(head) = read_head(&mut stream) else { return };
        assert!(head.to_ascii_lowercase().contains("upgrade: websocket\r\n"), "{head}");
        // Send the first frame in the same write as the 101 response.
        let _ = stream.write_all(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: x\r\n\r\nfirst",
        );
        let _ = io::copy(&mut &stream, &mut &stream);
    });
    (fixture, upstream)
}

fn assert_upgraded(link: &mut GuestStream) {
    let head = read_head(link).unwrap();
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    let mut frames = [0; 10];
    link.read_exact(&mut frames).unwrap();
    assert_eq!(&frames, b"firstearly");
}

#[test]
fn relays_early_websocket_frames() {
    let (fixture, upstream) = start_websocket_server();
    let [link, ws_link] = ["http", "WS"].map(|scheme| {
        let mut link = fixture.node.connect_proxy(POD_X);
        link.send(format!("GET {scheme}://ws.test:8081/chat HTTP/1.1\r\nHost: ws.test:8081\r\n{HANDSHAKE}early"));
        assert_upgraded(&mut link);
        link
    });

    let mut tunnel = fixture.node.open_tunnel(POD_X, "ws.test:8081");
    tunnel.send(format!("GET /chat HTTP/1.1\r\nHost: ws.test:8081\r\n{HANDSHAKE}early"));
    assert_upgraded(&mut tunnel);
    assert_eq!(upstream.accepted(), 3);

    for mut link in [link, ws_link, tunnel] {
        link.finish();
        assert_eq!(link.read_remaining().unwrap(), b"");
    }

    let records = fixture.node.expect_records(3, &[("kind", "close"), ("rule", "sockets")]);
    assert_all_fields(&records, &[("close", "done"), ("method", "GET"), ("path", "/chat")]);
    assert!(records.iter().all(|record| record["bytes_in"] == 5 && record["bytes_out"] == 10), "{records:#?}");

    // Revoking the grant closes an open WebSocket.
    let mut link = fixture.node.connect_proxy(POD_X);
    link.send(format!("GET http://ws.test:8081/chat HTTP/1.1\r\nHost: ws.test:8081\r\n{HANDSHAKE}early"));
    assert_upgraded(&mut link);

    fixture.node.publish(nova_testkit::RULES);
    link.wait_closed();
    fixture.node.expect_record(&[("kind", "close"), ("close", "policy_revoked")]);
    fixture.node.wait_idle(&["x"]);
}

#[test]
fn ignores_h2c_upgrade_offer() {
    let fixture = Fixture::start();
    let offer = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n";

    let mut link = fixture.node.connect_proxy(POD_X);
    let mut tunnel = connect(&fixture.node, Target::Plain);
    for number in 0..3 {
        link.send(format!(
            "GET http://plain.test:8080/v1/orders/{number} HTTP/1.1\r\nHost: plain.test:8080\r\n{offer}"
        ));
        assert_eq!(read_response(&mut link).unwrap().status, 200);
        tunnel.send(format!("GET /v1/orders/{number} HTTP/1.1\r\nHost: plain.test:8080\r\n{offer}"));
        assert_eq!(read_response(&mut tunnel).unwrap().status, 200);
    }

    let requests = fixture.requests().concat().to_ascii_lowercase();
    assert!(!requests.contains("upgrade") && !requests.contains("http2-settings"), "{requests}");
}
