//! Egress bursts from one guest through its relay: to another workload on the node, and to external hosts by every
//! proxy method.

use std::io;
use std::net::SocketAddr;
use std::sync::mpsc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::client::{echo, ok_response, send_keep_alive_request, send_request};
use super::concurrent::{BURST_SIZE, run_burst};
use super::fixture::{BurstFixture, accept_loop, serve_echo, serve_http, spawn_server};

const GET: &str = "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";

#[test]
#[ignore = "stress: needs a free CPU core"]
fn serves_burst_to_local_workload() {
    let fixture = BurstFixture::start();
    let proxy = fixture.proxy();

    // The relay handles 836 connections at a time.
    run_burst("one request each", BURST_SIZE, &ok_response(), async |_| {
        send_request(&mut TcpStream::connect(proxy).await?, GET).await
    });

    // An app's pool keeps connections open, and the last requests must not have to wait for them to close.
    run_burst("keep-alive", BURST_SIZE, &ok_response(), async |barrier| {
        let mut tcp = TcpStream::connect(proxy).await?;
        let (response, keep_alive) = send_keep_alive_request(&mut tcp, GET).await?;
        let _pooled = keep_alive.then_some(tcp);
        barrier.wait().await;
        Ok(response)
    });

    fixture.assert_no_failures();
}

/// Starts an external host that serves HTTP on port 8080 and echoes on port 5432.
pub(crate) fn start_external_host(fixture: &BurstFixture) {
    let (ready_tx, ready_rx) = mpsc::channel();
    let http = fixture.address(80, 8080);
    let raw = fixture.address(80, 5432);
    spawn_server(move || async move {
        let listen = async |address: SocketAddr| TcpListener::bind(address).await.unwrap();
        let http = listen(http).await;
        let raw = listen(raw).await;
        ready_tx.send(()).unwrap();
        tokio::join!(accept_loop(http, serve_http), accept_loop(raw, serve_echo));
    });

    ready_rx.recv().unwrap();
}

async fn http_connect(proxy: SocketAddr) -> io::Result<TcpStream> {
    let mut tcp = TcpStream::connect(proxy).await?;
    let (status, body) =
        send_request(&mut tcp, "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n").await?;
    if status == 200 { Ok(tcp) } else { Err(io::Error::other(body)) }
}

async fn socks5_connect(proxy: SocketAddr) -> io::Result<TcpStream> {
    let mut tcp = TcpStream::connect(proxy).await?;
    tcp.write_all(&[5, 1, 0]).await?;
    tcp.read_exact(&mut [0; 2]).await?;
    let name = b"tcp.test";
    tcp.write_all(&[&[5, 1, 0, 3, 8][..], name, &5432_u16.to_be_bytes()].concat()).await?;
    let mut reply = [0; 10];
    tcp.read_exact(&mut reply).await?;
    if reply[1] == 0 { Ok(tcp) } else { Err(io::Error::other(format!("SOCKS5 reply code {}", reply[1]))) }
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn serves_burst_to_external_host() {
    let fixture = BurstFixture::start();
    start_external_host(&fixture);
    let proxy = fixture.proxy();
    let get = "GET http://plain.test:8080/a HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    let expected = (200, "/a".to_owned());
    run_burst("absolute form", BURST_SIZE, &expected, async |_| {
        send_request(&mut TcpStream::connect(proxy).await?, get).await
    });
    let echoed = "hello".to_owned();
    run_burst("CONNECT", BURST_SIZE, &echoed, async |_| echo(&mut http_connect(proxy).await?).await);
    run_burst("SOCKS5", BURST_SIZE, &echoed, async |_| echo(&mut socks5_connect(proxy).await?).await);
    let dependency = fixture.address(12, 5432);
    run_burst("dependency", BURST_SIZE, &echoed, async |_| echo(&mut TcpStream::connect(dependency).await?).await);
    fixture.assert_no_failures();
}
