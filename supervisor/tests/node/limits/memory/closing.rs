//! Buffers that outlive the connection which received them. The supervisor's own counter cannot show whether these are
//! charged, so the tests compare its resident memory with the budget.

use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::http::h2::{
    DATA, END_HEADERS, END_STREAM, Event, GOAWAY, H2Conn, HEADERS, encode_frame, request_headers,
};
use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_A, TIMEOUT, dial, hpack_encode, read_head, read_response, wait_until,
};
use serde_json::json;

use super::ADDRESS_SPACE_LIMIT;
use super::attacks::{GRPC_PORT, HTTP_PORT};
use crate::limits::pressure::resident_kib;

const BUDGET_KIB: u64 = ADDRESS_SPACE_LIMIT / 4 / 1024;
const INITIAL_WINDOW_SIZE: u16 = 4;
const RULES: &str = "rules:
  - {id: plain, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: plain}}
  - {id: rpc, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: rpc}}
  - {id: neighbour, tenant: u, from: {cidr: NET.96/28}, to: {workload: b, port: https}}
";

fn start(app: fn(GuestStream)) -> Node {
    nova_testkit::raise_fd_limit();
    let options = NodeOptions { rules: RULES.to_owned(), ..super::options() };
    let node = Node::start_with(options.edit_endpoint("b", json!({"tenant": "u"})));
    node.guest(POD_A).serve(move |link, _| app(link));
    node
}

/// Runs `attack` while another tenant is called, and asserts that resident memory stays within one endpoint's share.
fn assert_bounded<T>(node: &Node, attack: impl FnOnce() -> T) {
    let before = resident_kib(node);
    let is_over = AtomicBool::new(false);

    let peak = std::thread::scope(|scope| {
        let neighbour = scope.spawn(|| {
            let mut peak = 0;
            let deadline = Instant::now() + 2 * TIMEOUT;
            while !is_over.load(Ordering::Relaxed) {
                assert!(Instant::now() < deadline, "the attack should have ended");

                let mut client = dial(&node.ip(98), &node.addr(31, 8443)).unwrap();
                client.write_all(b"GET / HTTP/1.1\r\nHost: b\r\n\r\n").unwrap();
                assert_eq!(read_response(&mut client).unwrap().status, 200);

                peak = resident_kib(node).max(peak);
                std::thread::sleep(Duration::from_millis(50));
            }
            peak
        });

        let _connections = attack();
        is_over.store(true, Ordering::Relaxed);
        neighbour.join().unwrap()
    });

    let growth = peak.saturating_sub(before);
    assert!((BUDGET_KIB / 8..BUDGET_KIB / 2).contains(&growth), "grew by {growth} KiB, with a budget of {BUDGET_KIB}");
}

fn held_kib(node: &Node) -> u64 {
    node.ready()["memory"]["held"].as_u64().unwrap() / 1024
}

/// Requests responses in rounds, and takes one byte of each, until the supervisor has stopped serving them.
fn stall_streams(node: &Node, port: u16) -> H2Conn<TcpStream> {
    const ROUND: u32 = 100;

    let tcp = node.connect_tcp(port).unwrap();
    tcp.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
    let mut h2 = H2Conn::client_with(tcp, &[(INITIAL_WINDOW_SIZE, 1)]);
    h2.auto_window_update = false;

    let head = hpack_encode(&request_headers("GET", "/file"));
    for round in 0..40 {
        let streams = (round * ROUND..(round + 1) * ROUND).map(|index| 2 * index + 1);
        let frames: Vec<_> =
            streams.flat_map(|id| encode_frame(HEADERS, END_HEADERS | END_STREAM, id, &head)).collect();

        let is_sent = h2.try_send_raw(&frames).is_ok();
        let events = std::iter::from_fn(|| h2.next_event().ok());
        let served = events.filter(|event| matches!(event, Event::Data { .. })).take(ROUND as usize).count();
        if !is_sent || served == 0 {
            break;
        }
    }

    h2
}

/// Sends responses that fit into the supervisor's windows, and closes after 100, as nginx can.
fn serve_http2_and_close(link: GuestStream) {
    let Ok(mut h2) = H2Conn::server(link) else { return };
    let mut count = 0;
    while let Ok(event) = h2.next_event() {
        let Event::Headers { stream, .. } = event else { continue };
        let mut response = encode_frame(HEADERS, END_HEADERS, stream, &hpack_encode(&[(":status", "200")]));
        for frame in 1..=16 {
            response.extend(encode_frame(DATA, u8::from(frame == 16) * END_STREAM, stream, &[0; 15_625]));
        }

        count += 1;
        if count == 100 {
            response.extend(encode_frame(GOAWAY, 0, 0, &[stream.to_be_bytes(), [0; 4]].concat()));
        }
        if h2.try_send_raw(&response).is_err() {
            return;
        }
    }
}

/// Sends a small body that shares its buffer with a large header, which is not forwarded.
fn serve_http1_and_close(mut link: GuestStream) {
    let Ok(_) = read_head(&mut link) else { return };
    let head =
        format!("HTTP/1.1 200 OK\r\nConnection: close, x\r\nX: {}\r\nContent-Length: 5000\r\n\r\n", "y".repeat(55_000));
    let _ = link.write_all(&[head.as_bytes(), &[0; 5000]].concat());
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn bounds_responses_of_closed_http2_servers() {
    let node = start(serve_http2_and_close);
    assert_bounded(&node, || stall_streams(&node, GRPC_PORT));
    wait_until("the charges are released", || held_kib(&node) < 1024);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn bounds_responses_of_closed_http1_servers() {
    let node = start(serve_http1_and_close);
    assert_bounded(&node, || stall_streams(&node, HTTP_PORT));
    wait_until("the charges are released", || held_kib(&node) < 1024);
}
