//! The only reader of the TUN device. It passes each packet to the ping relay or to capture, and counts the rest.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etherparse::icmpv4::DestUnreachableHeader;
use futures_util::future::OptionFuture;
use tokio::time::timeout;

use super::budget::ConnectionBudget;
use super::capture::Capture;
use super::packet::{self, DropReason, MAX_PACKET_LEN, Packet};
use super::ping::PingSender;
use super::tun::Tun;

/// Length of the device's queue with capture, in packets. The kernel drops packets beyond it, and a burst of UDP is
/// often sent before the relay is scheduled.
pub(crate) const QUEUE_LEN: u32 = 2048;
/// Time allowed at shutdown for passing the app's remaining data to the supervisor.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed after that for flows to close, which confirms that the data has left the guest.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum interval between log messages about dropped packets.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct PacketRouter {
    tun: Arc<Tun>,
    workload_ip: Ipv4Addr,
    pings: PingSender,
    capture: Option<Capture>,
    buffer: Vec<u8>,
    drops: DropCounters,
}

impl PacketRouter {
    pub(super) fn new(tun: Arc<Tun>, workload_ip: Ipv4Addr, pings: PingSender, capture: Option<Capture>) -> Self {
        Self { tun, workload_ip, pings, capture, buffer: vec![0; MAX_PACKET_LEN], drops: DropCounters::default() }
    }

    /// Routes packets forever. Cancel safe.
    pub(super) async fn run(&mut self) {
        loop {
            tokio::select! {
                Some(()) = OptionFuture::from(self.capture.as_mut().map(Capture::maintain)) => {}
                read = self.tun.read(&mut self.buffer) => match read {
                    Ok(length) => self.route(length),
                    Err(error) => {
                        tracing::error!(%error, "TUN device failed, ping and capture are unavailable");
                        // Ingress and the proxy port still work.
                        std::future::pending().await
                    }
                },
            }
        }
    }

    /// Delivers the data that the app sent before it exited, some of which is still in the guest kernel. Does nothing
    /// without capture.
    pub(super) async fn drain(&mut self, budget: &ConnectionBudget) {
        if self.capture.is_none() {
            return;
        }
        self.close_udp();

        let closed = async {
            let _ = timeout(FLUSH_TIMEOUT, budget.flushed()).await;
            let _ = timeout(CLOSE_TIMEOUT, budget.idle()).await;
        };

        tokio::select! {
            () = self.run() => {}
            () = closed => {}
        }
    }

    /// Routes the packets that the device holds, and closes the UDP flows once they have sent them.
    pub(super) fn close_udp(&mut self) {
        for _ in 0..QUEUE_LEN {
            let Ok(length) = self.tun.try_read(&mut self.buffer) else { break };
            self.route(length);
        }

        if let Some(capture) = &mut self.capture {
            capture.close_udp();
        }
    }

    fn route(&mut self, length: usize) {
        let bytes = &mut self.buffer[..length];
        match (packet::parse(bytes, self.workload_ip), &mut self.capture) {
            // The supervisor pings addresses, not names.
            (Ok(Packet::Echo(echo, _)), Some(capture)) if capture.is_synthetic(echo.destination) => {
                self.tun.write(&packet::unreachable(bytes, DestUnreachableHeader::FilterProhibited));
            }
            (Ok(Packet::Echo(echo, payload)), _) => self.pings.send(echo, payload),
            (Ok(Packet::Tcp(segment)), Some(capture)) => capture.handle_tcp(bytes, &segment),
            (Ok(Packet::Udp(addresses, payload)), Some(capture)) => capture.handle_udp(addresses, payload),
            (Ok(_), None) => self.drops.count(DropReason::Protocol, Instant::now()),
            (Err(reason), _) => self.drops.count(reason, Instant::now()),
        }
    }
}

/// Counters of dropped packets, with rate-limited logging.
#[derive(Debug, Default)]
struct DropCounters {
    counts: BTreeMap<DropReason, u64>,
    reported_at: Option<Instant>,
}

impl DropCounters {
    /// Logs the counters on the first drop of each kind, and otherwise at most once per [`REPORT_INTERVAL`].
    fn count(&mut self, reason: DropReason, now: Instant) {
        let count = self.counts.entry(reason).or_default();
        *count += 1;
        if *count == 1 || self.reported_at.is_none_or(|reported_at| now >= reported_at + REPORT_INTERVAL) {
            self.reported_at = Some(now);
            let counts: Vec<_> = self.counts.iter().map(|(reason, count)| format!("{reason}={count}")).collect();
            tracing::warn!(counts = %counts.join(" "), "dropped packets that cannot be relayed (totals since start)");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_drop_reports() {
        let mut drops = DropCounters::default();
        let start = Instant::now();
        for (reason, second, is_reported) in [
            (DropReason::Fragment, 0, true),
            (DropReason::Fragment, 1, false),
            (DropReason::Options, 2, true),
            (DropReason::Fragment, 11, false),
            (DropReason::Fragment, 12, true),
        ] {
            let now = start + Duration::from_secs(second);
            drops.count(reason, now);
            assert_eq!(drops.reported_at == Some(now), is_reported, "second {second}");
        }
    }
}
