//! Ingress bursts from one external client, or from a load balancer in front of many.

use std::io;
use std::sync::Arc;

use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nova_testkit::{HTTPS_PORT, RAW_PORT, client_config};

use super::client::{dial, echo, ok_response, send_request, tls_connect};
use super::concurrent::{BURST_SIZE, run_burst};
use super::fixture::{BurstFixture, EDGE_PORT, PLAIN_PORT};

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

#[test]
#[ignore = "stress: needs a free CPU core"]
fn serves_mtls_connection_burst() {
    let fixture = BurstFixture::start();
    let from = fixture.node.ip(99);
    let config = client_config(Some(&fixture.node.svid("x")));
    run_burst("mTLS, one request each", BURST_SIZE, &ok_response(), async |_| {
        let mut tls = tls_connect(dial(&from, fixture.address(21, HTTPS_PORT)).await?, &config).await?;
        send_request(&mut tls, GET).await
    });

    // Keep every connection open until all have a response.
    run_burst("mTLS, all open concurrently", BURST_SIZE, &ok_response(), async |barrier| {
        let mut tls = tls_connect(dial(&from, fixture.address(21, HTTPS_PORT)).await?, &config).await?;
        barrier.wait().await;
        let response = send_request(&mut tls, GET).await;
        barrier.wait().await;
        response
    });

    fixture.assert_no_failures();
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn serves_single_address_burst_on_all_ports() {
    let fixture = BurstFixture::start();
    let from = fixture.node.ip(99);
    let config = client_config(None);
    run_burst("server-only TLS", BURST_SIZE, &ok_response(), async |barrier| {
        let mut tls = tls_connect(dial(&from, fixture.address(21, EDGE_PORT)).await?, &config).await?;
        barrier.wait().await;
        send_request(&mut tls, GET).await
    });

    run_burst("plaintext HTTP", BURST_SIZE, &ok_response(), async |barrier| {
        let mut tcp = dial(&from, fixture.address(21, PLAIN_PORT)).await?;
        barrier.wait().await;
        send_request(&mut tcp, GET).await
    });

    run_burst("raw TCP", BURST_SIZE, &"hello".to_owned(), async |barrier| {
        let mut tcp = dial(&from, fixture.address(21, RAW_PORT)).await?;
        barrier.wait().await;
        echo(&mut tcp).await
    });

    fixture.assert_no_failures();
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn serves_http2_request_burst() {
    let fixture = BurstFixture::start();
    let from = fixture.node.ip(99);
    let mut h2 = rustls::ClientConfig::clone(&client_config(Some(&fixture.node.svid("x"))));
    h2.alpn_protocols = vec![b"h2".to_vec()];

    let h2 = Arc::new(h2);
    for streams in [1, 100] {
        let name = format!("{streams} streams per connection");
        run_burst(&name, BURST_SIZE / streams, &vec![200; streams], async |barrier| {
            let tls = tls_connect(dial(&from, fixture.address(21, HTTPS_PORT)).await?, &h2).await?;
            let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tls));
            let (sender, connection) = handshake.await.map_err(io::Error::other)?;
            tokio::task::spawn_local(connection);
            barrier.wait().await;

            let requests = (0..streams).map(|_| async {
                let request = hyper::Request::get("https://service-a.t.nova/v1/orders/1").body(Empty::<Bytes>::new());
                let response = sender.clone().send_request(request.map_err(io::Error::other)?).await;
                let (head, body) = response.map_err(io::Error::other)?.into_parts();
                body.collect().await.map_err(io::Error::other)?;
                Ok::<_, io::Error>(head.status.as_u16())
            });
            futures_util::future::try_join_all(requests).await
        });
    }

    fixture.assert_no_failures();
}
