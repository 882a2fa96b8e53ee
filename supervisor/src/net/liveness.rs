//! Detects that the peer of a TCP connection has vanished without a reset.
//!
//! A short `TCP_USER_TIMEOUT` would do this in the kernel, but Linux also applies it to a zero window, so it would cut
//! off a server that merely stops reading. [`PeerMonitor`] reads `TCP_INFO` instead, and reacts only to segments that
//! go unanswered. Keepalive provides such segments while a request waits for its response.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nova_daemon::sys::{self, TcpInfo};
use nova_framing::deadline::LazyTimer;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// How long a peer may send nothing, not even an ACK. Leaves time to detect that and dial again within 10 s.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Gives four probes within [`SILENCE_TIMEOUT`].
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(2)).with_interval(Duration::from_secs(1));
/// Zero-window probes back off to minutes, so silence and one lost probe prove nothing.
const MIN_UNANSWERED_PROBES: u8 = 3;
const MIN_RETRANSMITS: u8 = 2;
/// Send queue size, in bytes, above which a slow link noticeably delays the next write.
const MAX_PROMPT_QUEUE_LEN: u32 = 16 * 1024;

/// A watchdog for one TCP connection.
pub(super) struct PeerMonitor {
    timer: LazyTimer,
    backlog: SendBacklog,
}

/// A flag that is set while the network, rather than the peer's receive window, holds up a large send queue.
#[derive(Clone, Default)]
pub(crate) struct SendBacklog(Arc<AtomicBool>);

impl PeerMonitor {
    /// Shortens the keepalive of `tcp` and starts watching it.
    pub(super) fn start(tcp: &TcpStream, backlog: SendBacklog) -> Self {
        // Fails only on a dead socket, which the next I/O call reports.
        let _ = SockRef::from(tcp).set_tcp_keepalive(&KEEPALIVE);
        Self { timer: LazyTimer::default(), backlog }
    }

    /// Resolves once the peer has vanished. Poll this whenever a read or write is pending.
    pub(super) fn poll_vanished(&mut self, tcp: &TcpStream, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.timer.start(POLL_INTERVAL);
            ready!(self.timer.poll_finished(cx));

            let Ok(info) = sys::tcp_info(tcp.as_fd()) else { continue };
            if has_vanished(&info) {
                return Poll::Ready(());
            }

            let is_backlogged = info.segments_in_flight > 0 && sys::unacked_bytes(tcp.as_fd()) > MAX_PROMPT_QUEUE_LEN;
            self.backlog.0.store(is_backlogged, Ordering::Relaxed);
        }
    }
}

impl SendBacklog {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

fn has_vanished(info: &TcpInfo) -> bool {
    // A peer that is short of memory drops retransmissions but still answers them.
    let ignores_data = info.retransmits >= MIN_RETRANSMITS && info.since_data_sent < info.since_received;
    info.since_received >= SILENCE_TIMEOUT && (ignores_data || info.unanswered_probes >= MIN_UNANSWERED_PROBES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_silence_and_unanswered_segments() {
        let cases = [
            ("keepalive is unanswered", 6, 60, 0, 4, true),
            ("data is unanswered", 6, 3, 4, 0, true),
            ("brief outage", 5, 2, 4, 3, false),
            ("zero window between probes", 100, 200, 0, 0, false),
            ("zero window and a lost probe", 100, 200, 0, 2, false),
            ("retransmissions are answered but dropped", 12, 12, 6, 0, false),
        ];
        for (name, received, sent, retransmits, unanswered_probes, expected) in cases {
            let [since_received, since_data_sent] = [received, sent].map(Duration::from_secs);
            let info =
                TcpInfo { since_received, since_data_sent, retransmits, unanswered_probes, segments_in_flight: 0 };
            assert_eq!(has_vanished(&info), expected, "{name}");
        }
    }
}
