//! Callers from outside: one of them, or a load balancer in front of many.

use std::io;
use std::sync::Arc;

use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nova_testkit::{HTTPS, RAW, config};

use super::calls::{Answer, ask, dial, echo, secure};
use super::crowd::{MANY, all};
use super::stage::{EDGE, PLAIN, Stage};

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

fn served() -> Answer {
    (200, "/v1/orders/1".to_owned())
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_thousand_new_tls_connections_of_one_caller_are_all_served() {
    let stage = Stage::start();
    let (from, config) = (stage.node.ip(99), config(Some(&stage.node.svid("x"))));
    all("mTLS, one call each", MANY, &served(), async |_, _| {
        let mut tls = secure(dial(&from, stage.at(21, HTTPS)).await?, &config).await?;
        ask(&mut tls, GET).await
    });
    // None is closed before all have been answered.
    all("mTLS, all open together", MANY, &served(), async |_, together| {
        let mut tls = secure(dial(&from, stage.at(21, HTTPS)).await?, &config).await?;
        together.wait().await;
        let answer = ask(&mut tls, GET).await;
        together.wait().await;
        answer
    });
    stage.is_clean();
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_load_balancer_with_one_address_has_a_thousand_calls_served_at_once_on_each_kind_of_port() {
    let stage = Stage::start();
    let (from, config) = (stage.node.ip(99), config(None));
    all("a server certificate", MANY, &served(), async |_, together| {
        let mut tls = secure(dial(&from, stage.at(21, EDGE)).await?, &config).await?;
        together.wait().await;
        ask(&mut tls, GET).await
    });
    all("no TLS", MANY, &served(), async |_, together| {
        let mut tcp = dial(&from, stage.at(21, PLAIN)).await?;
        together.wait().await;
        ask(&mut tcp, GET).await
    });
    all("bytes", MANY, &"hello".to_owned(), async |_, together| {
        let mut tcp = dial(&from, stage.at(21, RAW)).await?;
        together.wait().await;
        echo(&mut tcp).await
    });
    stage.is_clean();
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_thousand_calls_of_http_2_at_once_are_served_on_one_connection_each_and_on_few() {
    let stage = Stage::start();
    let from = stage.node.ip(99);
    let mut h2 = rustls::ClientConfig::clone(&config(Some(&stage.node.svid("x"))));
    h2.alpn_protocols = vec![b"h2".to_vec()];
    let h2 = Arc::new(h2);
    for streams in [1, 100] {
        all(&format!("{streams} on each connection"), MANY / streams, &vec![200; streams], async |_, together| {
            let tls = secure(dial(&from, stage.at(21, HTTPS)).await?, &h2).await?;
            let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tls));
            let (sender, connection) = handshake.await.map_err(io::Error::other)?;
            tokio::task::spawn_local(connection);
            together.wait().await;
            let calls = (0..streams).map(|_| async {
                let request = hyper::Request::get("https://service-a.t.nova/v1/orders/1").body(Empty::<Bytes>::new());
                let answer = sender.clone().send_request(request.map_err(io::Error::other)?).await;
                let (head, body) = answer.map_err(io::Error::other)?.into_parts();
                body.collect().await.map_err(io::Error::other)?;
                Ok::<_, io::Error>(head.status.as_u16())
            });
            futures_util::future::try_join_all(calls).await
        });
    }
    stage.is_clean();
}
