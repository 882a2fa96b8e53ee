//! Reuse of upstream connections by many busy clients on two worker threads, below and above the connection limits.

use std::io;
use std::sync::atomic::Ordering;

use nova_testkit::{HTTPS_PORT, NodeOptions, client_config};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, BufStream};
use tokio::net::TcpStream;

use super::client::{dial, ok_response, send_request, tls_connect};
use super::concurrent::{BURST_SIZE, run_burst};
use super::egress::start_external_host;
use super::fixture::{BurstFixture, HTTP_CONNECTIONS};

const REQUESTS_PER_CLIENT: usize = 20;

/// Asserts that the upstream sees at most two connections per client, which allows for moving them between threads.
fn assert_reuse<S: AsyncRead + AsyncWrite + Unpin>(
    clients: usize,
    request: &str,
    connect: impl AsyncFn() -> io::Result<S>,
) {
    let before = HTTP_CONNECTIONS.load(Ordering::Relaxed);
    run_burst("busy keep-alive", clients, &(), async |barrier| {
        let mut stream = BufStream::new(connect().await?);
        barrier.wait().await;

        for _ in 0..REQUESTS_PER_CLIENT {
            assert_eq!(send_request(&mut stream, request).await?, ok_response());
        }
        Ok(())
    });

    let connections = HTTP_CONNECTIONS.load(Ordering::Relaxed) - before;
    eprintln!("{connections} upstream connections for {clients} clients");
    assert!(connections <= 2 * clients);
}

fn assert_ingress_reuse(clients: usize) {
    let fixture = BurstFixture::start();
    let from = fixture.node.ip(99);
    let config = client_config(Some(&fixture.node.svid("x")));

    let request = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
    assert_reuse(clients, request, async || {
        tls_connect(dial(&from, fixture.address(21, HTTPS_PORT)).await?, &config).await
    });
}

/// Sends requests for `host` from x's guest, which may open `limit` connections to it.
fn assert_egress_reuse(host: &str, limit: usize) {
    let options = NodeOptions::default().with_limits("x", json!({"max_destination_connections": limit}));
    let fixture = BurstFixture::start_with(options);
    start_external_host(&fixture);

    let request = format!("GET http://{host}/v1/orders/1 HTTP/1.1\r\nHost: {host}\r\n\r\n");
    assert_reuse(100, &request, async || TcpStream::connect(fixture.proxy()).await);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn reuses_below_relay_limit() {
    assert_ingress_reuse(600);
}

#[test]
#[ignore = "variants: needs a free CPU core"]
fn reuses_above_relay_limit() {
    assert_ingress_reuse(BURST_SIZE);
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn reuses_above_destination_limit() {
    assert_egress_reuse("plain.test:8080", 10);
    assert_egress_reuse("service-a.t.nova:8443", 10);
}
