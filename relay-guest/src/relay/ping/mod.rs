//! The app's pings. The guest's kernel sends every ICMP packet to a tun device; this reads it.
//!
//! ```text
//! app -- echo request --> tun0 -> packet::parse -> destination, id, sequence --> supervisor
//!                                   payload kept in Waiting                          |
//! app <-- echo reply ---- tun0 <- packet::reply <- payload taken out  <--- answered --
//! ```
//!
//! Everything that is not a whole IPv4 echo request of the workload's address is dropped and counted.

pub mod packet;
mod waiting;

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_proto::framed::Channel;
use nova_proto::hello::HelloKind;
use nova_proto::icmp::{Echo, MESSAGE_LEN, Message};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use self::packet::{DropReason, MAX_PACKET_LEN};
use self::waiting::PendingPings;
use super::slots::SupervisorSlots;
use super::stream::Stream;

/// The device's name.
pub const DEVICE: &str = "tun0";
/// For the supervisor to take a request; it takes fewer at a time than fit into a socket's buffer.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two tries to reach the supervisor.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Between two lines of the log about dropped packets.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Serves the device until it breaks, which it does only when it is taken down.
pub async fn serve(tun: AsyncFd<OwnedFd>, workload_ip: Ipv4Addr, slots: Arc<SupervisorSlots>) {
    let mut relay =
        PingRelay { tun, workload_ip, slots, link: None, last_attempt: None, pending: PendingPings::default(), drops: DropCounters::default() };
    let error = relay.run().await;
    tracing::error!(%error, device = DEVICE, "the app cannot ping any more: its device broke");
    // The relay goes on with everything else.
    std::future::pending::<()>().await;
}

struct PingRelay {
    tun: AsyncFd<OwnedFd>,
    workload_ip: Ipv4Addr,
    slots: Arc<SupervisorSlots>,
    /// To the supervisor, from the first ping on.
    link: Option<IcmpChannel>,
    /// When the supervisor was dialled last.
    last_attempt: Option<Instant>,
    pending: PendingPings,
    drops: DropCounters,
}

enum Event {
    /// The app's kernel sent a packet of this length, or one too long to look at.
    Packet(usize),
    /// The supervisor said something, or is gone.
    Link(io::Result<Message>),
}

impl PingRelay {
    async fn run(&mut self) -> io::Error {
        // One byte more than a packet may have, so that longer ones are seen as such.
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
                Event::Packet(length) => self.packet(&buffer[..length]).await,
                Event::Link(Ok(Message::Reply(echo))) => self.write_reply(echo),
                Event::Link(Ok(Message::Request(_)) | Err(_)) => self.link = None,
            }
            self.drops.report();
        }
    }

    async fn packet(&mut self, packet: &[u8]) {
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

    /// Dials the supervisor, at most once a second.
    async fn connect(&mut self) {
        if self.last_attempt.is_some_and(|last_attempt| last_attempt.elapsed() < RECONNECT_INTERVAL) {
            return;
        }
        match self.slots.open(HelloKind::Icmp, "").await {
            // One connection carries all pings: where it goes says nothing of how busy an instance is.
            Ok((stream, _)) => self.link = Some(IcmpChannel::new(Channel::new(stream, self.slots.framed()))),
            Err(error) => tracing::debug!(%error, "a ping is lost: the supervisor does not answer"),
        }
        self.last_attempt = Some(Instant::now());
    }

    fn write_reply(&mut self, echo: Echo) {
        let Some(payload) = self.pending.take_payload(echo, Instant::now()) else { return self.drops.count_late() };
        let packet = packet::reply(echo, self.workload_ip, &payload);
        // A device takes a packet at once or not at all, and a lost answer is what pings are for.
        if let Err(error) = rustix::io::write(self.tun.get_ref(), &packet) {
            tracing::debug!(%error, "an answer to a ping is lost");
        }
    }
}

async fn read_packet(tun: &AsyncFd<OwnedFd>, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        let mut ready = tun.readable().await?;
        match ready.try_io(|tun| Ok(rustix::io::read(tun.get_ref(), &mut *buffer)?)) {
            Ok(read) => return read,
            Err(_would_block) => {}
        }
    }
}

/// The connection to the supervisor and what is read of its next message.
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

    /// Loses nothing when it is dropped before it is done.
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

/// Counts what is dropped, and says so now and then.
#[derive(Debug, Default)]
struct DropCounters {
    counts: [u64; DropReason::ALL.len()],
    /// Answers that nobody waited for.
    late: u64,
    /// Something was counted for the first time.
    has_new_kind: bool,
    /// When there was a line last, and about how many.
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

    /// A line when something happens for the first time, and else at most one in [`REPORT`].
    fn report(&mut self) {
        let (total, now) = (self.total(), Instant::now());
        let is_due = |(reported_at, reported_total)| total > reported_total && now.saturating_duration_since(reported_at) >= REPORT_INTERVAL;
        if self.has_new_kind || self.reported.is_some_and(is_due) {
            (self.has_new_kind, self.reported) = (false, Some((now, total)));
            tracing::warn!(counts = %self, "dropped packets that are no echo requests of the workload, since the start");
        }
    }
}

impl std::fmt::Display for DropCounters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (reason, count) in DropReason::ALL.into_iter().zip(self.counts).filter(|(_, count)| *count > 0) {
            write!(f, "{}={count} ", reason.as_str())?;
        }
        write!(f, "late_answers={}", self.late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_drop_reports() {
        let mut drops = DropCounters::default();
        for reason in DropReason::ALL {
            assert_eq!(DropReason::ALL[reason as usize], reason, "the counters are in the order of the reasons");
        }
        drops.report();
        assert!(drops.reported.is_none(), "there is nothing to tell of");
        let report = |drops: &mut DropCounters| {
            drops.report();
            drops.reported.map(|(_, total)| total)
        };
        drops.count(DropReason::Fragment);
        drops.count(DropReason::Fragment);
        assert_eq!(report(&mut drops), Some(2));
        drops.count(DropReason::Fragment);
        assert_eq!(report(&mut drops), Some(2), "more of the same waits for its time");
        drops.count_late();
        assert_eq!(report(&mut drops), Some(4), "something new does not");
        assert_eq!(drops.to_string(), "fragment=3 late_answers=1");
    }
}
