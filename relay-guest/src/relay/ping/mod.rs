//! Relays the app's pings, which the guest kernel routes to a TUN device.
//!
//! Only the destination, identifier and sequence number of an echo request go to the supervisor. The payload stays in
//! the guest and is copied into the echo reply once the supervisor reports one.
//!
//! Any packet other than an unfragmented IPv4 echo request from the workload address is dropped and counted.

pub mod packet;
mod pending;

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_proto::framed::Channel;
use nova_proto::hello::HelloKind;
use nova_proto::icmp::{Echo, MESSAGE_LEN, Message};
use strum::VariantArray;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use self::packet::{DropReason, MAX_PACKET_LEN};
use self::pending::PendingPings;
use super::slots::SupervisorSlots;
use super::stream::Stream;

/// Name of the TUN device.
pub(crate) const DEVICE: &str = "tun0";
/// Timeout for sending a request to the supervisor, which reads fewer at a time than fit in the socket buffer.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between attempts to connect to the supervisor.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between log messages about dropped packets.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Relays pings until the device fails, which only happens if it is taken down. Never returns.
pub async fn serve(tun: AsyncFd<OwnedFd>, workload_ip: Ipv4Addr, slots: Arc<SupervisorSlots>) {
    let (pending, drops) = (PendingPings::default(), DropCounters::default());
    let mut relay = PingRelay { tun, workload_ip, slots, link: None, last_attempt: None, pending, drops };
    let error = relay.run().await;
    tracing::error!(%error, device = DEVICE, "TUN device failed, ping is no longer available");
    // Returning would stop the whole relay.
    std::future::pending::<()>().await;
}

struct PingRelay {
    tun: AsyncFd<OwnedFd>,
    workload_ip: Ipv4Addr,
    slots: Arc<SupervisorSlots>,
    /// Connection to the supervisor, opened on the first ping.
    link: Option<IcmpChannel>,
    last_attempt: Option<Instant>,
    pending: PendingPings,
    drops: DropCounters,
}

enum Event {
    /// A packet of this length was read from the device. Oversized packets are truncated.
    Packet(usize),
    /// A message from the supervisor, or a connection error.
    Link(io::Result<Message>),
}

impl PingRelay {
    async fn run(&mut self) -> io::Error {
        // The extra byte makes oversized packets detectable.
        let mut buffer = vec![0; MAX_PACKET_LEN + 1];
        loop {
            let event = tokio::select! {
                read = read_packet(&self.tun, &mut buffer) => match read {
                    Ok(length) => Event::Packet(length),
                    Err(error) => return error,
                },
                message = next_message(&mut self.link) => Event::Link(message),
            };
            match event {
                Event::Packet(length) => self.forward_packet(&buffer[..length]).await,
                Event::Link(Ok(Message::Reply(echo))) => self.write_reply(echo),
                Event::Link(Ok(Message::Request(_)) | Err(_)) => self.link = None,
            }
            self.drops.report();
        }
    }

    async fn forward_packet(&mut self, packet: &[u8]) {
        let (echo, payload) = match packet::parse(packet, self.workload_ip) {
            Ok(parsed) => parsed,
            Err(reason) => return self.drops.count(reason),
        };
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
            Ok((stream, _)) => self.link = Some(IcmpChannel::new(Channel::new(stream, self.slots.framed()))),
            Err(error) => tracing::debug!(%error, "dropped ping: supervisor is unreachable"),
        }
        self.last_attempt = Some(Instant::now());
    }

    fn write_reply(&mut self, echo: Echo) {
        let Some(payload) = self.pending.take_payload(echo, Instant::now()) else { return self.drops.count_late() };
        let packet = packet::reply(echo, self.workload_ip, &payload);
        // TUN writes are all-or-nothing, and ping tolerates loss, so there is no retry.
        if let Err(error) = rustix::io::write(self.tun.get_ref(), &packet) {
            tracing::debug!(%error, "failed to write echo reply");
        }
    }
}

async fn read_packet(tun: &AsyncFd<OwnedFd>, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        let mut ready = tun.readable().await?;
        if let Ok(read) = ready.try_io(|tun| Ok(rustix::io::read(tun.get_ref(), &mut *buffer)?)) {
            return read;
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

/// Counters of dropped packets, with rate-limited logging.
#[derive(Debug, Default)]
struct DropCounters {
    counts: [u64; DropReason::VARIANTS.len()],
    /// Replies without a matching pending request.
    late: u64,
    /// Whether any counter has left zero since the last log message.
    has_new_kind: bool,
    /// Time and total count of the last log message.
    reported: Option<(Instant, u64)>,
}

impl DropCounters {
    fn count(&mut self, reason: DropReason) {
        Self::add(&mut self.counts[reason as usize], &mut self.has_new_kind);
    }

    fn count_late(&mut self) {
        Self::add(&mut self.late, &mut self.has_new_kind);
    }

    fn add(count: &mut u64, has_new_kind: &mut bool) {
        *has_new_kind |= *count == 0;
        *count += 1;
    }

    fn total(&self) -> u64 {
        self.counts.iter().sum::<u64>() + self.late
    }

    /// Logs the counters on the first drop of each kind, and otherwise at most once per [`REPORT_INTERVAL`].
    fn report(&mut self) {
        let (total, now) = (self.total(), Instant::now());
        let is_due = |(reported_at, reported_total)| {
            total > reported_total && now.saturating_duration_since(reported_at) >= REPORT_INTERVAL
        };
        if self.has_new_kind || self.reported.is_some_and(is_due) {
            (self.has_new_kind, self.reported) = (false, Some((now, total)));
            tracing::warn!(counts = %self, "dropped packets other than the workload's echo requests (totals since start)");
        }
    }
}

impl std::fmt::Display for DropCounters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (reason, count) in DropReason::VARIANTS.iter().zip(self.counts).filter(|(_, count)| *count > 0) {
            write!(f, "{reason}={count} ")?;
        }
        write!(f, "late_replies={}", self.late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_drop_reports() {
        let mut drops = DropCounters::default();
        for (index, reason) in DropReason::VARIANTS.iter().enumerate() {
            assert_eq!(*reason as usize, index, "VARIANTS must be in discriminant order");
        }
        drops.report();
        assert!(drops.reported.is_none(), "nothing to report yet");
        let report = |drops: &mut DropCounters| {
            drops.report();
            drops.reported.map(|(_, total)| total)
        };
        drops.count(DropReason::Fragment);
        drops.count(DropReason::Fragment);
        assert_eq!(report(&mut drops), Some(2));
        drops.count(DropReason::Fragment);
        assert_eq!(report(&mut drops), Some(2), "repeats are rate-limited");
        drops.count_late();
        assert_eq!(report(&mut drops), Some(4), "a new kind is reported immediately");
        assert_eq!(drops.to_string(), "fragment=3 late_replies=1");
    }
}
