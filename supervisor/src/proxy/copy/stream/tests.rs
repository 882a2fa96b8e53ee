//! Copying between peers that close early, fall silent or stop reading.

use std::future::pending;

use futures_util::FutureExt;
use nova_proto::guest::DEFAULT_MAX_CONNECTIONS;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use super::*;
use crate::endpoint::table::tests::endpoint;
use crate::limits::circuit_breaker::CircuitBreakers;
use crate::limits::dial_queue::Ticket;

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
    CopyLimits::new(&endpoint, &endpoint.spec(), Flow::FromGuest, None)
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

const DAY: Duration = Duration::from_hours(24);
/// The connections that a relay opens in one direction.
const RELAY_DIRECTION_LIMIT: usize = DEFAULT_MAX_CONNECTIONS - 64;

/// A copy on its own task, and the two programs that it connects.
struct Tunnel {
    client: TcpStream,
    server: TcpStream,
    copy: JoinHandle<CopyOutcome>,
}

impl Tunnel {
    async fn open(limits: CopyLimits) -> Self {
        let (client, caller) = tcp_pair().await;
        let (callee, server) = tcp_pair().await;
        let copy = copy_bidirectional(Stream::Tcp(caller).into(), Stream::Tcp(callee).into(), limits, pending());
        Self { client, server, copy: spawn_local(copy) }
    }

    /// Sends a byte from the server to the client.
    async fn notify(&mut self) {
        self.server.write_u8(7).await.unwrap();
        assert_eq!(self.client.read_u8().await.unwrap(), 7);
    }

    /// Writes to the server until all buffers are full, and returns the number of bytes.
    async fn fill(&mut self) -> usize {
        let mut total = 0;
        while let Ok(written) = timeout(Duration::from_millis(500), self.client.write(&[0; 8192])).await {
            total += written.unwrap();
        }
        total
    }

    async fn close_reason(self) -> Reason {
        timeout(Duration::from_secs(20), self.copy).await.unwrap().unwrap().close
    }
}

/// Lets `duration` pass at once. The clock runs otherwise, because sockets take real time.
async fn skip(duration: Duration) {
    tokio::time::pause();
    sleep(duration).await;
    tokio::time::resume();
}

async fn run_local(test: impl Future<Output = ()>) {
    LocalSet::new().run_until(Box::pin(test)).await;
}

#[tokio::test]
async fn survives_quiet_day() {
    run_local(async {
        let mut tunnel = Tunnel::open(copy_limits()).await;
        for _ in 0..2 {
            skip(DAY).await;
            tunnel.notify().await;
        }
    })
    .await;
}

#[tokio::test]
async fn survives_blocked_receiver() {
    run_local(async {
        let mut tunnel = Tunnel::open(copy_limits()).await;
        let sent = tunnel.fill().await;
        skip(DAY).await;

        tunnel.server.read_exact(&mut vec![0; sent]).await.unwrap();
        tunnel.notify().await;
    })
    .await;
}

#[tokio::test]
async fn finds_dead_sender_while_blocked() {
    run_local(async {
        let mut tunnel = Tunnel::open(copy_limits()).await;
        tunnel.fill().await;
        Stream::Tcp(tunnel.client).abort().await;
        sleep(Duration::from_millis(100)).await;
        skip(2 * BLOCKED_CHECK_INTERVAL).await;

        assert_eq!(timeout(Duration::from_secs(20), tunnel.copy).await.unwrap().unwrap().close, Reason::Reset);
    })
    .await;
}

#[tokio::test]
async fn ends_quiet_half_closed_stream() {
    run_local(async {
        let mut tunnel = Tunnel::open(copy_limits()).await;
        skip(DAY).await;
        tunnel.client.shutdown().await.unwrap();
        assert_eq!(tunnel.server.read(&mut [0]).await.unwrap(), 0);

        skip(Duration::from_mins(50)).await;
        tunnel.notify().await;

        skip(Duration::from_mins(61)).await;
        assert_eq!(tunnel.close_reason().await, Reason::IdleTimeout);
    })
    .await;
}

#[tokio::test]
async fn full_endpoint_evicts_only_quiet_stream() {
    run_local(async {
        let endpoint = endpoint("a", "10.0.0.1", 3);
        let limits = || CopyLimits::new(&endpoint, &endpoint.spec(), Flow::FromGuest, None);
        let mut resumed = Tunnel::open(limits()).await;
        let quiet = Tunnel::open(limits()).await;
        skip(DAY).await;
        resumed.notify().await;

        let _admitted: Vec<_> = std::iter::from_fn(|| endpoint.try_admit().ok()).collect();
        tokio::select! {
            _ = endpoint.admit(Some([10, 0, 0, 2].into())) => panic!("nothing was evicted"),
            reason = quiet.close_reason() => assert_eq!(reason, Reason::LimitConnections),
        }
        resumed.notify().await;
    })
    .await;
}

#[tokio::test]
async fn full_relay_evicts_quiet_stream() {
    run_local(async {
        let client = Some([10, 0, 0, 2].into());
        for (flow, source) in [(Flow::FromGuest, None), (Flow::ToGuest, client)] {
            let endpoint = endpoint("a", "10.0.0.1", 3);
            let quiet = Tunnel::open(CopyLimits::new(&endpoint, &endpoint.spec(), flow, source)).await;
            skip(DAY).await;

            let mut links = Vec::new();
            for _ in 0..RELAY_DIRECTION_LIMIT {
                links.push(match flow {
                    Flow::FromGuest => Some(endpoint.link_from_guest()),
                    Flow::ToGuest => endpoint.link_to_guest(source, Ticket::default()).now_or_never(),
                });
            }
            assert_eq!(quiet.close_reason().await, Reason::LimitConnections);
        }
    })
    .await;
}

#[tokio::test]
async fn relay_that_filled_earlier_evicts_quiet_stream() {
    run_local(async {
        let endpoint = endpoint("a", "10.0.0.1", 3);
        let _links: Vec<_> = (0..RELAY_DIRECTION_LIMIT).map(|_| endpoint.link_from_guest()).collect();
        let quiet = Tunnel::open(CopyLimits::new(&endpoint, &endpoint.spec(), Flow::FromGuest, None)).await;

        skip(DAY).await;
        assert_eq!(quiet.close_reason().await, Reason::LimitConnections);
    })
    .await;
}

#[tokio::test]
async fn full_destination_evicts_quiet_stream() {
    run_local(async {
        let destination = CircuitBreakers::default().get("rule db.test:5432");
        let _permit = destination.acquire_permit(1, Ticket::default()).await;
        let quiet = Tunnel::open(copy_limits().with_destination(Some(&destination))).await;
        skip(DAY).await;
        assert!(!quiet.copy.is_finished(), "no connection is waiting yet");

        assert!(destination.acquire_permit(1, Ticket::default()).now_or_never().is_none());
        assert_eq!(quiet.close_reason().await, Reason::LimitConnections);
    })
    .await;
}
