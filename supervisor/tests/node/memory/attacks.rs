//! The attacks: where each goes in, and what it writes.

use nova_testkit::RAW_PORT;

use super::wire::{h2_preamble, http1, unterminated_headers, streams, tiny_frames};

pub(super) const HTTP_PORT: u16 = 8080;
pub(super) const GRPC_PORT: u16 = 50051;

pub(super) struct Attack {
    pub(super) name: &'static str,
    pub(super) entry: EntryPoint,
    /// Connections. Each stream may need one more to the app, and a guest's relay carries 820 of them: who takes these all keeps others
    /// out for another reason than memory.
    pub(super) connections: usize,
    pub(super) payload: fn() -> Vec<u8>,
}

/// Where it goes in.
#[derive(Clone, Copy)]
pub(super) enum EntryPoint {
    /// A port of service-a.
    Port(u16),
    /// What the guest of x opens: the kind of its hello, and the target.
    Guest(u8, &'static str),
}

const INGRESS: EntryPoint = EntryPoint::Port(HTTP_PORT);
const PROXY: EntryPoint = EntryPoint::Guest(1, "");
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

const fn attack(name: &'static str, entry: EntryPoint, payload: fn() -> Vec<u8>) -> Attack {
    Attack { name, entry, connections: 100, payload }
}

const fn h2_attack(name: &'static str, entry: EntryPoint, payload: fn() -> Vec<u8>) -> Attack {
    Attack { name, entry, connections: 7, payload }
}

pub(super) const ATTACKS: [Attack; 19] = [
    attack("a head without end", INGRESS, || {
        [&b"GET /silent HTTP/1.1\r\nHost: a\r\nX: "[..], &[b'y'; 60_000]].concat()
    }),
    attack("pipelined requests with large heads", INGRESS, || http1("GET", "/silent", 60_000, "").repeat(4)),
    attack("pipelined requests with large heads in their answers", INGRESS, || http1("GET", "/head", 0, "").repeat(32)),
    Attack { connections: 700, ..attack("an answer that nobody reads", INGRESS, || http1("GET", "/endless", 0, "")) },
    attack("a body that nobody reads", INGRESS, || {
        [http1("POST", "/silent", 0, "Content-Length: 100000000\r\n"), vec![b'x'; 1 << 20]].concat()
    }),
    attack("a WebSocket that nobody reads", INGRESS, || {
        [http1("GET", "/socket", 0, UPGRADE), vec![b'x'; 1 << 20]].concat()
    }),
    h2_attack("streams with large heads", INGRESS, || streams("GET", "/silent", 15, 0)),
    h2_attack("streams with bodies that nobody reads", INGRESS, || streams("POST", "/silent", 0, 9000)),
    h2_attack("streams whose answers nobody reads", INGRESS, || streams("GET", "/endless", 0, 0)),
    h2_attack("streams with large heads in their answers", INGRESS, || streams("GET", "/head", 0, 0)),
    h2_attack("bodies in one-byte frames", INGRESS, tiny_frames),
    attack("a head in pieces without end", INGRESS, unterminated_headers),
    attack("settings and nothing else", INGRESS, h2_preamble),
    h2_attack("calls with large heads", EntryPoint::Port(GRPC_PORT), || streams("POST", "/orders.v1.Orders/Get", 15, 9000)),
    attack("bytes that nobody reads", EntryPoint::Port(RAW_PORT), || vec![b'x'; 1 << 20]),
    h2_attack("requests of a guest with large heads", EntryPoint::Guest(4, "egress.sock"), || {
        streams("POST", "http://plain.test:8080/silent", 15, 0)
    }),
    attack("a request of a guest whose answer it does not read", PROXY, || {
        b"GET http://plain.test:8080/endless HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n".to_vec()
    }),
    attack("a tunnel that nobody reads", PROXY, || {
        let connect = b"CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n";
        [&connect[..], &[b'x'; 1 << 20]].concat()
    }),
    attack("a tunnel by SOCKS that nobody reads", PROXY, || {
        [&b"\x05\x01\x00\x05\x01\x00\x03\x08tcp.test\x15\x38"[..], &[b'x'; 1 << 20]].concat()
    }),
];
