//! Relays the app's pings, which the guest kernel routes to a TUN device.
//!
//! Only the destination, identifier and sequence number of an echo request go to the supervisor. The payload stays in
//! the guest and is copied into the echo reply once the supervisor reports one.

mod pending;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_proto::framed::Channel;
use nova_proto::hello::HelloKind;
use nova_proto::icmp::{Echo, MESSAGE_LEN, Message};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use self::pending::{MAX_PENDING, PendingPings};
use super::packet;
use super::slots::SupervisorSlots;
use super::stream::Stream;
use super::tun::Tun;

/// Timeout for sending a request to the supervisor, which reads fewer at a time than fit in the socket buffer.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between attempts to connect to the supervisor.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// An echo request and its payload.
type Request = (Echo, Box<[u8]>);

/// Queues echo requests for the task that relays them.
pub(super) struct PingSender(mpsc::Sender<Request>);

impl PingSender {
    /// Queues a request, or drops it if the queue is full.
    pub(super) fn send(&self, echo: Echo, payload: &[u8]) {
        let _ = self.0.try_send((echo, payload.into()));
    }
}

/// Returns a sender, and a future that relays its pings until it is dropped.
pub(super) fn relay(
    tun: Arc<Tun>,
    workload_ip: Ipv4Addr,
    slots: Arc<SupervisorSlots>,
) -> (PingSender, impl Future<Output = ()>) {
    let (sender, requests) = mpsc::channel(MAX_PENDING);
    let relay = PingRelay { tun, workload_ip, slots, link: None, last_attempt: None, pending: PendingPings::default() };
    (PingSender(sender), relay.run(requests))
}

struct PingRelay {
    tun: Arc<Tun>,
    workload_ip: Ipv4Addr,
    slots: Arc<SupervisorSlots>,
    /// Connection to the supervisor, opened on the first ping.
    link: Option<IcmpChannel>,
    last_attempt: Option<Instant>,
    pending: PendingPings,
}

impl PingRelay {
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some((echo, payload)) => self.forward(echo, &payload).await,
                    None => return,
                },
                message = next_message(&mut self.link) => match message {
                    Ok(Message::Reply(echo)) => self.write_reply(echo),
                    Ok(Message::Request(_)) | Err(_) => self.link = None,
                },
            }
        }
    }

    async fn forward(&mut self, echo: Echo, payload: &[u8]) {
        self.pending.add(echo, payload, Instant::now());
        if self.link.is_none() {
            self.connect().await;
        }

        let Some(link) = &mut self.link else { return };
        if !matches!(timeout(SEND_TIMEOUT, link.send(echo)).await, Ok(Ok(()))) {
            self.link = None;
        }
    }

    /// Connects to the supervisor, at most once per second.
    async fn connect(&mut self) {
        if self.last_attempt.is_some_and(|last_attempt| last_attempt.elapsed() < RECONNECT_INTERVAL) {
            return;
        }

        match self.slots.open(HelloKind::Icmp, "").await {
            // All pings share this connection, so it does not count toward the instance's load.
            Ok((stream, _)) => self.link = Some(IcmpChannel::new(stream)),
            Err(error) => tracing::debug!(%error, "dropped ping: supervisor is unreachable"),
        }

        self.last_attempt = Some(Instant::now());
    }

    fn write_reply(&mut self, echo: Echo) {
        if let Some(payload) = self.pending.take_payload(echo, Instant::now()) {
            self.tun.write(&packet::echo_reply(echo, self.workload_ip, &payload));
        }
    }
}

/// The connection to the supervisor, with a partially read message.
struct IcmpChannel {
    stream: Channel<Stream>,
    bytes: [u8; MESSAGE_LEN],
    read: usize,
}

impl IcmpChannel {
    fn new(stream: Channel<Stream>) -> Self {
        Self { stream, bytes: [0; MESSAGE_LEN], read: 0 }
    }

    async fn send(&mut self, echo: Echo) -> io::Result<()> {
        self.stream.write_all(&Message::Request(echo).encode()).await?;
        self.stream.flush().await
    }

    /// Reads the next message. Cancel safe.
    async fn next(&mut self) -> io::Result<Message> {
        while self.read < MESSAGE_LEN {
            match self.stream.read(&mut self.bytes[self.read..]).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => self.read += read,
            }
        }

        self.read = 0;
        Message::parse(self.bytes).map_err(io::Error::other)
    }
}

async fn next_message(link: &mut Option<IcmpChannel>) -> io::Result<Message> {
    match link {
        Some(link) => link.next().await,
        None => std::future::pending().await,
    }
}
