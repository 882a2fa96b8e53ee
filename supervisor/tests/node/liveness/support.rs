//! A node whose workload `x` can reach a gRPC port of `service-a` and several kinds of external servers.

use std::io::{Read, Write};
use std::net::TcpStream;

use nova_testkit::http::h2::{Event, H2Conn, find_field};
use nova_testkit::{GuestStream, Node, NodeOptions, POD_X, Upstream, read_head};

pub(super) const RPC: &str = "service-a.t.nova:50051";
pub(super) const OK_HEAD: &[(&str, &str)] = &[(":status", "200"), ("content-type", "application/grpc")];
pub(super) const FAST: &str = "/test.Service/Fast";
pub(super) const SLOW: &str = "/test.Service/Slow";

const RULES: &str = "  - {id: rpc, tenant: t, from: {workload: x}, to: {workload: service-a, port: rpc}, grpc: {services: [test.Service]}}
  - {id: ws, tenant: t, from: {workload: x}, to: {external: ws.test, port: 8081, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/**']}, tls: none, upgrade: [websocket]}
  - {id: h2c, tenant: t, from: {workload: x}, to: {external: h2c.test, port: 8082, addresses: [NET.80/32]}, http: {methods: [POST], paths: ['/**']}, tls: none}
  - {id: udp, tenant: t, from: {workload: x}, to: {cidr: NET.0/24, port: 8126, protocol: udp}}
";

pub(super) fn options() -> NodeOptions {
    let port = "{name: rpc, port: 50051, target_port: 18051, mode: mtls, protocol: grpc}";
    NodeOptions::default()
        .with_port(port)
        .with_rules(RULES)
        .with_host("ws.test", "NET.80")
        .with_host("h2c.test", "NET.80")
}

/// A gRPC client in the guest of `x`, with one connection.
pub(super) struct Channel {
    pub(super) h2: H2Conn<GuestStream>,
    authority: &'static str,
    next_stream: u32,
}

impl Channel {
    pub(super) fn open(node: &Node, authority: &'static str) -> Self {
        Self { h2: H2Conn::client(node.open_tunnel(POD_X, authority)), authority, next_stream: 1 }
    }

    /// Sends the head of a call and returns its stream.
    pub(super) fn start(&mut self, path: &str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let target = [(":method", "POST"), (":scheme", "http"), (":authority", self.authority), (":path", path)];
        let fields = [("content-type", "application/grpc"), ("te", "trailers")];
        self.h2.headers(stream, &[&target[..], &fields].concat(), false);
        stream
    }

    /// Ends the request of a call and returns the call's gRPC status.
    pub(super) fn finish(&mut self, stream: u32) -> String {
        self.h2.data(stream, &[], true);
        self.status(stream)
    }

    pub(super) fn status(&mut self, stream: u32) -> String {
        let response = self.h2.read_response(stream);
        let status = find_field(&response.trailers, "grpc-status").or(response.get("grpc-status"));
        status.map_or_else(|| format!("{response:?}"), str::to_owned)
    }

    pub(super) fn call(&mut self) -> String {
        let stream = self.start(FAST);
        self.finish(stream)
    }
}

/// Answers each call once its request has ended, and passes the number of resets so far to `on_reset`.
pub(super) fn serve_grpc(io: impl Read + Write, on_reset: impl Fn(usize)) {
    let Ok(mut h2) = H2Conn::server(io) else { return };
    let mut resets = 0;
    while let Ok(event) = h2.next_event() {
        match event {
            Event::Data { stream, end: true, .. } | Event::Headers { stream, end: true, .. } => {
                h2.headers(stream, OK_HEAD, false);
                h2.headers(stream, &[("grpc-status", "0")], true);
            }
            Event::Reset { .. } => {
                resets += 1;
                on_reset(resets);
            }
            _ => {}
        }
    }
}

pub(super) fn echo(stream: TcpStream) {
    let _ = std::io::copy(&mut &stream, &mut &stream);
}

pub(super) fn assert_echoes(stream: &mut (impl Read + Write)) {
    stream.write_all(b"hello").unwrap();
    let mut received = [0; 5];
    stream.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"hello");
}

pub(super) fn start_websocket_server(node: &Node) -> Upstream {
    Upstream::start(&node.addr(80, 8081), |mut stream| {
        read_head(&mut stream).unwrap();
        stream
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            .unwrap();
        echo(stream);
    })
}

pub(super) fn open_websocket(node: &Node) -> GuestStream {
    let mut link = node.connect_proxy(POD_X);
    link.send(
        "GET http://ws.test:8081/ HTTP/1.1\r\nHost: ws.test:8081\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
    );

    let head = read_head(&mut link).unwrap();
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    assert_echoes(&mut link);
    link
}

/// Starts a server for `plain.test` that never answers `/silent`, and never ends the response to any other request.
pub(super) fn start_stalling_server(node: &Node) -> Upstream {
    Upstream::start(&node.addr(80, 8080), |mut stream| {
        if !read_head(&mut stream).unwrap().contains("/silent") {
            stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n").unwrap();
        }
        let _ = stream.read(&mut [0]);
    })
}

pub(super) fn send_post(node: &Node, path: &str) -> GuestStream {
    let mut link = node.connect_proxy(POD_X);
    link.send(format!(
        "POST http://plain.test:8080{path} HTTP/1.1\r\nHost: plain.test:8080\r\nContent-Length: 0\r\n\r\n"
    ));
    link
}
