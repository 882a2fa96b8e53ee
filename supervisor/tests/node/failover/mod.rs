//! Balancing over the replicas of a workload, ejection of bad addresses, and retries.

mod addresses;
mod retries;

use nova_testkit::http::h2::{H2Conn, H2Response};
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{GuestStream, HTTPS_PORT, Node, NodeOptions, POD_X, wait_for};
use serde_json::Value;

use crate::grpc::support::{GET, GRPC_PORT, message};

const SERVICE: &str = "service-a.t.nova";

/// Returns options under which `service-a` has a gRPC port and resolves to `addresses`.
fn options(addresses: &str) -> NodeOptions {
    crate::grpc::support::options().with_host(SERVICE, addresses)
}

/// Starts a stand-in for a replica on another node, at `NET.n`.
fn start_replica(node: &Node, n: u8, port: u16) -> TlsUpstream {
    let alpn: &[&str] = if port == GRPC_PORT { &["h2"] } else { &[] };
    TlsUpstream::start_ok(&node.addr(n, port), server_tls_config(&node.svid("service-a"), alpn))
}

fn post(link: &mut GuestStream, path: &str, body: &str) -> u16 {
    let host = format!("{SERVICE}:{HTTPS_PORT}");
    let head = format!("POST http://{host}{path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n", body.len());
    link.round_trip(head + body).status
}

/// A client that makes unary gRPC calls over one connection.
struct GrpcClient {
    h2: H2Conn<GuestStream>,
    stream: u32,
}

impl GrpcClient {
    fn new(node: &Node, pod: &str) -> Self {
        Self { h2: H2Conn::client(node.open_tunnel(pod, &format!("{SERVICE}:{GRPC_PORT}"))), stream: 1 }
    }

    /// Sends the head of a call and returns its stream ID.
    fn open(&mut self) -> u32 {
        let stream = self.stream;
        let authority = format!("{SERVICE}:{GRPC_PORT}");
        let pseudo = [(":method", "POST"), (":scheme", "http"), (":authority", &authority), (":path", GET)];
        self.h2.headers(stream, &[&pseudo[..], &[("content-type", "application/grpc")]].concat(), false);
        self.stream += 2;
        stream
    }

    /// Sends a call and returns its stream ID.
    fn start(&mut self) -> u32 {
        let stream = self.open();
        self.h2.data(stream, &message("request"), true);
        stream
    }

    fn call(&mut self) -> H2Response {
        let stream = self.start();
        self.h2.read_response(stream)
    }

    /// Makes a call that a stand-in replica must serve. These send no status, unlike the supervisor.
    #[track_caller]
    fn call_ok(&mut self) {
        let response = self.call();
        assert_eq!((response.status(), response.get("grpc-status")), (200, None), "{response:?}");
    }
}

/// Waits for a record of x that lists `addr` with this action and reason.
#[track_caller]
fn expect_skipped(node: &Node, addr: &str, action: &str, reason: &str) -> Value {
    let is_match = |entry: &Value| entry["addr"] == addr && entry["action"] == action && entry["reason"] == reason;
    let lists_addr = |record: &Value| {
        record["pod_uid"] == POD_X && record["dest_skipped"].as_array().is_some_and(|list| list.iter().any(is_match))
    };
    wait_for(&format!("{addr} is {action} with {reason}"), || node.audit_matching(lists_addr).into_iter().next())
}
