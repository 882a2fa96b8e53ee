//! Copies to a side that closes while it is still spoken to.

use std::future::pending;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::*;
use crate::endpoint::table::tests::endpoint;
use crate::limits::flow::Flow;

pub(crate) async fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("an address");
    let (connected, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
    (connected.expect("connected"), accepted.expect("accepted").0)
}

/// A connection to a server that has said "too much" and is gone.
pub(crate) async fn closed_upstream(is_reset: bool) -> TcpStream {
    let (mut callee, mut server) = tcp_pair().await;
    server.write_all(b"too much").await.expect("sent");
    if is_reset {
        // Whoever closes with bytes unread resets.
        callee.write_all(b"unread").await.expect("sent");
        server.readable().await.expect("bytes");
        drop(server);
    } else {
        drop(server);
        // Sent before the end has come, the same brings a reset.
        while !callee.ready(Interest::READABLE).await.expect("open").is_read_closed() {
            tokio::task::yield_now().await;
        }
        callee.write_all(b"too late").await.expect("sent");
    }
    callee.ready(Interest::ERROR).await.expect("closed");
    callee
}

pub(crate) fn copy_limits() -> CopyLimits {
    let endpoint = endpoint("a", "10.0.0.1", 3);
    let [up, down] = [Flow::FromGuest, Flow::ToGuest].map(|flow| BandwidthLimiter::new(&endpoint, flow));
    CopyLimits { up, down, idle: Duration::from_secs(3600) }
}

#[tokio::test]
async fn delivers_data_before_eof_or_reset() {
    for is_reset in [true, false] {
        let ((mut app, caller), callee) = (tcp_pair().await, closed_upstream(is_reset).await);
        app.write_all(b"more").await.expect("sent");
        caller.readable().await.expect("bytes");
        let copy = copy_bidirectional(Stream::Tcp(caller).into(), Stream::Tcp(callee).into(), copy_limits(), pending());
        // The app never ends, and holds nothing up.
        let outcome = timeout(Duration::from_secs(20), copy).await.expect("nobody hears it");
        assert_eq!((outcome.to_caller, outcome.close), (8, Reason::Reset));
        let mut received = Vec::new();
        let end = app.read_to_end(&mut received).await;
        assert_eq!((&received[..], end.is_err()), (&b"too much"[..], is_reset), "{end:?}");
    }
}

#[tokio::test]
async fn delivers_long_response_before_reset() {
    /// Less than the kernel keeps for a connection.
    const RESPONSE_LEN: usize = 3 * 1024 * 1024;
    for keeps_sending in [false, true] {
        let ((mut app, caller), (mut callee, mut server)) = (tcp_pair().await, tcp_pair().await);
        callee.write_all(b"unread").await.expect("sent");
        let respond = async move {
            server.write_all(&vec![7; RESPONSE_LEN]).await.expect("sent");
            let server = Stream::Tcp(server);
            while server.unsent_bytes() > 0 {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let reading = async move {
            let (mut received, mut buffer) = (0, vec![0; 16 * 1024]);
            while let Ok(read @ 1..) = app.read(&mut buffer).await {
                received += read;
                if keeps_sending {
                    let _ = app.write_all(b"more").await;
                }
                sleep(Duration::from_millis(5)).await;
            }
            received
        };
        let copy = copy_bidirectional(Stream::Tcp(caller).into(), Stream::Tcp(callee).into(), copy_limits(), pending());
        let all = async { tokio::join!(copy, respond, reading) };
        let (outcome, (), received) = timeout(Duration::from_secs(60), all).await.expect("an end");
        assert_eq!((outcome.close, received), (Reason::Reset, RESPONSE_LEN));
    }
}
