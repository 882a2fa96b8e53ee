//! Small messages to a reader that pauses. Without padding, some kernels would reset their vsock connection.

use std::time::Duration;

use anyhow::{Context, ensure};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::sleep;

pub(super) const PATH: &str = "/messages";

/// Together they exceed the buffers of the reader and of its relay.
const COUNT: usize = 2500;
/// The kernel merges packets of up to 128 bytes.
const LEN: usize = 200;
/// Lets each message travel in a packet of its own.
const INTERVAL: Duration = Duration::from_millis(2);
/// Long enough for all messages to be sent.
const PAUSE: Duration = Duration::from_secs(10);
/// The reader's segment size, in bytes. The relay's send buffer grows with it, and would take all messages off the link.
const SEGMENT_SIZE: u32 = 1000;
/// The reader's receive buffer, in bytes.
const BUFFER_SIZE: u32 = 16 * 1024;

/// Opens the reader's connection.
pub(super) async fn connect(authority: &str) -> anyhow::Result<TcpStream> {
    let address = lookup_host(authority).await?.next().context("the server has no address")?;
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;

    socket.set_recv_buffer_size(BUFFER_SIZE)?;
    setsockopt(&socket, sockopt::TcpMaxSeg, &SEGMENT_SIZE)?;
    socket.connect(address).await.with_context(|| format!("failed to connect to {authority}"))
}

/// Sends a response that consists of the messages.
pub(super) async fn send(mut stream: TcpStream) -> std::io::Result<()> {
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", COUNT * LEN);
    stream.set_nodelay(true)?;
    stream.write_all(head.as_bytes()).await?;

    for number in 0..COUNT {
        stream.write_all(message(number).as_bytes()).await?;
        sleep(INTERVAL).await;
    }
    Ok(())
}

/// Pauses, and then compares `body` with the messages.
pub(super) async fn receive(body: Incoming) -> anyhow::Result<()> {
    sleep(PAUSE).await;
    let received = body.collect().await.context("the connection broke")?.to_bytes();

    let expected: String = (0..COUNT).map(message).collect();
    ensure!(received == expected, "the {} bytes that arrived differ from those sent", received.len());
    Ok(())
}

fn message(number: usize) -> String {
    format!("{number:0LEN$}")
}
