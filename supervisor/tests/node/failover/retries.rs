//! Which requests are sent to a second replica.

use std::io::Write;
use std::sync::{Arc, Barrier, mpsc};
use std::time::Duration;

use nova_testkit::http::h2::{Event, GOAWAY, H2Conn, PING, REFUSED_STREAM};
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, read_request, wait_until};

use super::{GRPC_PORT, GrpcClient, expect_skipped, message, options, post, start_replica};

/// Starts a gRPC replica that reads each call to its end and then resets it with `code`.
fn start_resetting(node: &Node, n: u8, code: u32) -> TlsUpstream {
    let config = server_tls_config(&node.svid("service-a"), &["h2"]);
    TlsUpstream::start(&node.addr(n, GRPC_PORT), config, move |connection, tls| {
        let Ok(mut h2) = H2Conn::server(tls) else { return };
        while let Ok(event) = h2.next_event() {
            if let Event::Data { stream, end: true, .. } = event {
                connection.record(String::new());
                h2.reset(stream, code);
            }
        }
    })
}

#[test]
fn dead_app_fails_no_request() {
    let node = Node::start_with(options("NET.21, NET.81, NET.82"));
    let others = [81, 82].map(|n| start_replica(&node, n, HTTPS_PORT));

    node.guest(POD_A).serve(|mut link, app| {
        let Ok(request) = read_request(&mut link) else { return };
        app.record(&request);
        link.send("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    });

    let mut link = node.connect_proxy(POD_X);
    let mut sent = 0;
    let body = "x".repeat(40_000);
    let mut call = || {
        assert_eq!(post(&mut link, "/v1/orders/1", &body), 200);
        sent += 1;
    };

    wait_until("the real replica has served", || {
        call();
        !node.guest(POD_A).app.requests().is_empty()
    });

    node.guest(POD_A).block_pids(&[node.pid]);
    (0..30).for_each(|_| call());
    let requests: Vec<_> = others.iter().flat_map(|other| other.log.requests()).collect();
    assert!(requests.iter().all(|request| request.head.ends_with(&format!("\n\n{body}"))), "a body was altered");
    assert_eq!(requests.len() + node.guest(POD_A).app.requests().len(), sent, "a request was duplicated");
    expect_skipped(&node, &node.addr(21, HTTPS_PORT), "skipped", "callee_unavailable");
}

#[test]
fn replays_refused_grpc_call() {
    let node = Node::start_with(options("NET.81, NET.82, NET.83"));
    let _refusing = [81, 82].map(|n| start_resetting(&node, n, REFUSED_STREAM));

    let config = server_tls_config(&node.svid("service-a"), &["h2"]);
    let (body_tx, body_rx) = mpsc::channel();
    let _good = TlsUpstream::start(&node.addr(83, GRPC_PORT), config, move |_, tls| {
        let mut h2 = H2Conn::server(tls).unwrap();
        let mut body = Vec::new();
        while let Ok(event) = h2.next_event() {
            let Event::Data { stream, bytes, end } = event else { continue };
            body.extend(bytes);
            if end {
                body_tx.send(std::mem::take(&mut body)).unwrap();
                h2.headers(stream, &[(":status", "200")], true);
            }
        }
    });

    GrpcClient::new(&node, POD_X).call_ok();
    assert_eq!(body_rx.try_iter().collect::<Vec<_>>(), [message("request")]);

    let record = expect_skipped(&node, &node.addr(81, GRPC_PORT), "retried", "upstream_closed");
    assert!(
        record["dest_addr"] == node.addr(83, GRPC_PORT) && record["bytes_in"] == message("request").len(),
        "{record}"
    );
}

#[test]
fn replays_large_call_that_follows_goaway() {
    const MAX_CONCURRENT_STREAMS: u16 = 3;
    const INITIAL_WINDOW_SIZE: u16 = 4;
    const PAUSE: Duration = Duration::from_millis(300);

    let node = Node::start_with(NodeOptions { workers: 1, ..options("NET.81") });
    let has_first_call = Arc::new(Barrier::new(2));
    let barrier = Arc::clone(&has_first_call);

    let config = server_tls_config(&node.svid("service-a"), &["h2"]);
    let _replica = TlsUpstream::start(&node.addr(81, GRPC_PORT), config, move |connection, tls| {
        let mut h2 = H2Conn::server(tls).unwrap();
        h2.settings(&[(MAX_CONCURRENT_STREAMS, 1), (INITIAL_WINDOW_SIZE, 1 << 20)]);
        h2.window_update(0, 1 << 20);

        while let Ok(event) = h2.next_event() {
            let Event::Data { stream, end: true, .. } = event else { continue };
            if connection.id > 0 {
                h2.headers(stream, &[(":status", "200")], true);
            } else if stream == 1 {
                // Once the supervisor has read the stream limit, it keeps the second call's head queued.
                h2.send(PING, 0, 0, &[0; 8]);
                while h2.read_frame().unwrap().kind != PING {}

                barrier.wait();
                std::thread::sleep(PAUSE);
                h2.send(GOAWAY, 0, 0, &[0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
                h2.headers(stream, &[(":status", "200")], true);

                std::thread::sleep(PAUSE);
                h2.send(GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]);
            }
        }
    });

    let mut client = GrpcClient::new(&node, POD_X);
    client.start();
    has_first_call.wait();

    let stream = client.open();
    (1..=10).for_each(|frame| client.h2.data(stream, &[0; 10_000], frame == 10));
    let response = client.h2.read_response(stream);
    assert_eq!((response.status(), response.get("grpc-status")), (200, None), "{response:?}");
}

#[test]
fn bounds_attempts() {
    let node = Node::start_with(options("NET.81, NET.82, NET.83, NET.84, NET.85"));
    let replicas = [81, 82, 83, 84, 85].map(|n| start_resetting(&node, n, REFUSED_STREAM));
    assert_eq!(GrpcClient::new(&node, POD_X).call().get("grpc-status"), Some("14"));
    let mut attempts = replicas.map(|replica| replica.log.requests().len());
    attempts.sort_unstable();
    assert_eq!(attempts, [0, 1, 1, 1, 1]);
}

#[test]
fn never_retries_call_that_may_have_run() {
    const INTERNAL_ERROR: u32 = 2;
    let node = Node::start_with(options("NET.81, NET.82"));
    let replicas = [81, 82].map(|n| start_resetting(&node, n, INTERNAL_ERROR));
    assert_eq!(GrpcClient::new(&node, POD_X).call().get("grpc-status"), Some("14"));
    assert_eq!(replicas.iter().map(|replica| replica.log.requests().len()).sum::<usize>(), 1);
}

#[test]
fn app_errors_neither_retry_nor_eject() {
    let node = Node::start_with(options("NET.21, NET.81"));
    let other = start_replica(&node, 81, HTTPS_PORT);

    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            let _ = link.write_all(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n");
        }
    });

    let mut link = node.connect_proxy(POD_X);
    let mut succeeded = 0;
    wait_until("every other call reaches the failing app", || {
        let statuses = [(); 6].map(|()| post(&mut link, "/v1/orders/1", "body"));
        let count = |status| statuses.iter().filter(|actual| **actual == status).count();
        succeeded += count(200);
        count(503) == 3
    });
    assert_eq!(other.log.requests().len(), succeeded);
}
