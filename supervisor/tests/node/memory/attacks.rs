//! The attacks: where each goes in, and what it writes.

use nova_testkit::RAW;

use super::wire::{begun, http1, pieces, streams, tiny_frames};

pub(super) const PLAIN: u16 = 8080;
pub(super) const RPC: u16 = 50051;

pub(super) struct Attack {
    pub(super) name: &'static str,
    pub(super) door: Door,
    /// Connections. Each stream may need one more to the app, and a guest's relay carries 820 of them: who takes these all keeps others
    /// out for another reason than memory.
    pub(super) many: usize,
    pub(super) bytes: fn() -> Vec<u8>,
}

/// Where it goes in.
#[derive(Clone, Copy)]
pub(super) enum Door {
    /// A port of service-a.
    Port(u16),
    /// What the guest of x opens: the kind of its hello, and the target.
    Guest(u8, &'static str),
}

const OUTSIDE: Door = Door::Port(PLAIN);
const PROXY: Door = Door::Guest(1, "");
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

const fn attack(name: &'static str, door: Door, bytes: fn() -> Vec<u8>) -> Attack {
    Attack { name, door, many: 100, bytes }
}

const fn of_streams(name: &'static str, door: Door, bytes: fn() -> Vec<u8>) -> Attack {
    Attack { name, door, many: 7, bytes }
}

pub(super) const ATTACKS: [Attack; 19] = [
    attack("a head without end", OUTSIDE, || {
        [&b"GET /silent HTTP/1.1\r\nHost: a\r\nX: "[..], &[b'y'; 60_000]].concat()
    }),
    attack("pipelined requests with large heads", OUTSIDE, || http1("GET", "/silent", 60_000, "").repeat(4)),
    attack("pipelined requests with large heads in their answers", OUTSIDE, || http1("GET", "/head", 0, "").repeat(32)),
    Attack { many: 700, ..attack("an answer that nobody reads", OUTSIDE, || http1("GET", "/endless", 0, "")) },
    attack("a body that nobody reads", OUTSIDE, || {
        [http1("POST", "/silent", 0, "Content-Length: 100000000\r\n"), vec![b'x'; 1 << 20]].concat()
    }),
    attack("a WebSocket that nobody reads", OUTSIDE, || {
        [http1("GET", "/socket", 0, UPGRADE), vec![b'x'; 1 << 20]].concat()
    }),
    of_streams("streams with large heads", OUTSIDE, || streams("GET", "/silent", 15, 0)),
    of_streams("streams with bodies that nobody reads", OUTSIDE, || streams("POST", "/silent", 0, 9000)),
    of_streams("streams whose answers nobody reads", OUTSIDE, || streams("GET", "/endless", 0, 0)),
    of_streams("streams with large heads in their answers", OUTSIDE, || streams("GET", "/head", 0, 0)),
    of_streams("bodies in one-byte frames", OUTSIDE, tiny_frames),
    attack("a head in pieces without end", OUTSIDE, pieces),
    attack("settings and nothing else", OUTSIDE, begun),
    of_streams("calls with large heads", Door::Port(RPC), || streams("POST", "/orders.v1.Orders/Get", 15, 9000)),
    attack("bytes that nobody reads", Door::Port(RAW), || vec![b'x'; 1 << 20]),
    of_streams("requests of a guest with large heads", Door::Guest(4, "egress.sock"), || {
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
