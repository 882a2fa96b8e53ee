//! Copying to a peer that closes while data is still being sent to it.

use std::future::pending;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::*;
use crate::endpoint::table::tests::endpoint;

pub(crate) async fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (connected, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
    (connected.unwrap(), accepted.unwrap().0)
}

/// Returns a connection to a server that sent "too much" and closed.
pub(crate) async fn closed_upstream(is_reset: bool) -> TcpStream {
    let (mut callee, mut server) = tcp_pair().await;
    server.write_all(b"too much").await.unwrap();

    if is_reset {
        // Closing with unread data sends a reset.
        callee.write_all(b"unread").await.unwrap();
        server.readable().await.unwrap();
        drop(server);
    } else {
        drop(server);
        // Wait for the FIN. A write that arrived before the close would cause a reset instead.
        while !callee.ready(Interest::READABLE).await.unwrap().is_read_closed() {
            tokio::task::yield_now().await;
        }
        callee.write_all(b"too late").await.unwrap();
    }

    callee.ready(Interest::ERROR).await.unwrap();
    callee
}

pub(crate) fn copy_limits() -> CopyLimits {
    let endpoint = endpoint("a", "10.0.0.1", 3);
    CopyLimits { idle: Duration::from_secs(3600), ..CopyLimits::new(&endpoint, &endpoint.spec(), Flow::FromGuest) }
}

#[tokio::test]
async fn delivers_data_before_eof_or_reset() {
    for is_reset in [true, false] {
        let (mut app, caller) = tcp_pair().await;
        let callee = closed_upstream(is_reset).await;
        app.write_all(b"more").await.unwrap();
        caller.readable().await.unwrap();
        let copy = copy_bidirectional(Stream::Tcp(caller).into(), Stream::Tcp(callee).into(), copy_limits(), pending());

        // The app never closes, which must not block the copy.
        let outcome = timeout(Duration::from_secs(20), copy).await.unwrap();
        assert_eq!((outcome.to_caller, outcome.close), (8, Reason::Reset));

        let mut received = Vec::new();
        let end = app.read_to_end(&mut received).await;
        assert_eq!((&received[..], end.is_err()), (&b"too much"[..], is_reset), "{end:?}");
    }
}

#[tokio::test]
async fn delivers_long_response_before_reset() {
    /// Small enough to fit in the kernel's socket buffers.
    const RESPONSE_LEN: usize = 3 * 1024 * 1024;
    for keeps_sending in [false, true] {
        let (mut app, caller) = tcp_pair().await;
        let (mut callee, mut server) = tcp_pair().await;
        callee.write_all(b"unread").await.unwrap();

        let respond = async move {
            server.write_all(&vec![7; RESPONSE_LEN]).await.unwrap();
            let server = Stream::Tcp(server);
            while server.unsent_bytes() > 0 {
                sleep(Duration::from_millis(1)).await;
            }
        };

        let reading = async move {
            let mut received = 0;
            let mut buffer = vec![0; 16 * 1024];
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
        let (outcome, (), received) = timeout(Duration::from_secs(60), all).await.unwrap();
        assert_eq!((outcome.close, received), (Reason::Reset, RESPONSE_LEN));
    }
}
