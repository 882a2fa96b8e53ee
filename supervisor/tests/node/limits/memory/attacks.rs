//! The table of attacks, each with an entry point and a payload.

use nova_testkit::RAW_PORT;

use super::payloads::{
    full_windows, h2_preamble, http1, late_cookies, many_streams, streams, tiny_frames, unterminated_headers,
};

pub(super) const HTTP_PORT: u16 = 8080;
pub(super) const GRPC_PORT: u16 = 50051;

pub(super) struct Attack {
    pub(super) name: &'static str,
    pub(super) entry: EntryPoint,
    /// Number of connections.
    ///
    /// Each stream may need its own connection to the app, and a guest's relay carries at most 820. Exhausting those
    /// would lock out other clients for a reason other than memory.
    pub(super) connections: usize,
    pub(super) payload: fn() -> Vec<u8>,
}

/// The socket through which an attack reaches the supervisor.
#[derive(Clone, Copy)]
pub(super) enum EntryPoint {
    /// A port of service-a.
    Port(u16),
    /// A guest link of x, with the hello kind and target.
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

pub(super) const ATTACKS: [Attack; 24] = [
    attack("unterminated head", INGRESS, || [&b"GET /silent HTTP/1.1\r\nHost: a\r\nX: "[..], &[b'y'; 60_000]].concat()),
    attack("pipelined requests with large heads", INGRESS, || http1("GET", "/silent", 60_000, "").repeat(4)),
    attack("pipelined requests with large response heads", INGRESS, || http1("GET", "/head", 0, "").repeat(32)),
    // With small heads, these connections would stay within their source's limit.
    Attack { connections: 700, ..attack("unread response", INGRESS, || http1("GET", "/endless", 50_000, "")) },
    attack("unread request body", INGRESS, || {
        [http1("POST", "/silent", 0, "Content-Length: 100000000\r\n"), vec![b'x'; 1 << 20]].concat()
    }),
    attack("unread WebSocket", INGRESS, || [http1("GET", "/socket", 0, UPGRADE), vec![b'x'; 1 << 20]].concat()),
    h2_attack("streams with large heads", INGRESS, || streams("GET", "/silent", 15, 0)),
    h2_attack("streams with unread request bodies", INGRESS, || streams("POST", "/silent", 0, 9000)),
    h2_attack("streams with unread responses", INGRESS, || streams("GET", "/endless", 0, 0)),
    h2_attack("streams with large response heads", INGRESS, || streams("GET", "/head", 0, 0)),
    h2_attack("all streams with large heads", INGRESS, || many_streams(4096, "GET", "/silent", 15, 0)),
    h2_attack("all streams with unread responses", INGRESS, || many_streams(4096, "GET", "/endless", 0, 0)),
    h2_attack("all streams with unread request bodies", INGRESS, || full_windows("/silent")),
    h2_attack("all gRPC calls with unread messages", EntryPoint::Port(GRPC_PORT), || {
        full_windows("/orders.v1.Orders/Get")
    }),
    h2_attack("waiting streams with large cookies", INGRESS, late_cookies),
    h2_attack("bodies in one-byte frames", INGRESS, tiny_frames),
    attack("unterminated CONTINUATION frames", INGRESS, unterminated_headers),
    attack("idle after SETTINGS", INGRESS, h2_preamble),
    h2_attack("gRPC calls with large heads", EntryPoint::Port(GRPC_PORT), || {
        streams("POST", "/orders.v1.Orders/Get", 15, 9000)
    }),
    attack("unread TCP stream", EntryPoint::Port(RAW_PORT), || vec![b'x'; 1 << 20]),
    h2_attack("egress requests with large heads", EntryPoint::Guest(4, "egress.sock"), || {
        streams("POST", "http://plain.test:8080/silent", 15, 0)
    }),
    attack("unread egress response", PROXY, || {
        b"GET http://plain.test:8080/endless HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n".to_vec()
    }),
    attack("unread CONNECT tunnel", PROXY, || {
        let connect = b"CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n";
        [&connect[..], &[b'x'; 1 << 20]].concat()
    }),
    attack("unread SOCKS5 tunnel", PROXY, || {
        [&b"\x05\x01\x00\x05\x01\x00\x03\x08tcp.test\x15\x38"[..], &[b'x'; 1 << 20]].concat()
    }),
];
