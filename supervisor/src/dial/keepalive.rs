//! Decides when to PING an HTTP/2 server that has gone silent although its kernel may still acknowledge data.
//!
//! ```text
//! waiting --3 s--> PING --3 s--> retire: no new requests --12 s--> close (supervisors only)
//! ```
//!
//! Any byte from the server ends the sequence. Closing fails every stream, so it comes late, and never for third-party
//! servers, some of which answer no PING while a handler blocks. Time is counted in ticks, so a stall of this process
//! is not held against the server.

use std::time::Duration;

use nova_framing::PeerActivity;

pub(super) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for the response to a probe before it takes another connection.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Silent ticks before a PING.
const PING_TICKS: u32 = 3;
/// Silent ticks after a PING before the connection is retired.
const RETIRE_TICKS: u32 = 3;
/// Silent ticks after a PING before the connection is closed. A supervisor pauses reads for up to 10 s under memory
/// pressure.
const CLOSE_TICKS: u32 = 15;
/// gRPC servers count each PING that follows another without HEADERS or DATA of their own in between, and send GOAWAY
/// `too_many_pings` at the third such strike (gRFC A8). This leaves one strike for a PING that crosses a response.
const MAX_PINGS_WITHOUT_PAYLOAD: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepaliveAction {
    Ping,
    Retire,
    Close,
}

/// The PING schedule of one connection.
#[derive(Default)]
pub(super) struct Keepalive {
    /// Whether the server is a supervisor, which accepts regular PINGs.
    is_supervisor: bool,
    silent_ticks: u32,
    awaits_pong: bool,
    pings_without_payload: u32,
}

impl Keepalive {
    pub(super) fn new(is_supervisor: bool) -> Self {
        Self { is_supervisor, ..Self::default() }
    }

    /// Counts a PING that checks an idle connection. Returns `false` if the server may object to another one.
    pub(super) fn try_probe(&mut self, peer: PeerActivity) -> bool {
        if peer.sent_payload {
            self.pings_without_payload = 0;
        }

        self.pings_without_payload = self.pings_without_payload.saturating_add(1);
        self.is_supervisor || self.pings_without_payload <= MAX_PINGS_WITHOUT_PAYLOAD
    }

    /// Advances by one tick. `is_delayed` means that this side explains any silence, as its PING is queued behind an
    /// upload or its reads are paused.
    pub(super) fn tick(&mut self, peer: PeerActivity, has_streams: bool, is_delayed: bool) -> Option<KeepaliveAction> {
        if peer.sent_payload {
            self.pings_without_payload = 0;
        }

        let may_ping = if self.is_supervisor {
            peer.owes_reply || has_streams
        } else {
            peer.owes_reply && self.pings_without_payload < MAX_PINGS_WITHOUT_PAYLOAD
        };

        if peer.sent_bytes || !(may_ping || self.awaits_pong) {
            self.silent_ticks = 0;
            self.awaits_pong = false;
            return None;
        }

        if is_delayed {
            return None;
        }

        self.silent_ticks = self.silent_ticks.saturating_add(1);
        match (self.awaits_pong, self.silent_ticks) {
            (false, PING_TICKS) => {
                self.silent_ticks = 0;
                self.awaits_pong = true;
                self.pings_without_payload = self.pings_without_payload.saturating_add(1);
                Some(KeepaliveAction::Ping)
            }
            (true, RETIRE_TICKS) => Some(KeepaliveAction::Retire),
            (true, CLOSE_TICKS) if self.is_supervisor => Some(KeepaliveAction::Close),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::KeepaliveAction::{Close, Ping, Retire};
    use super::*;

    const QUIET: PeerActivity = PeerActivity { sent_bytes: false, sent_payload: false, owes_reply: false };
    const UNANSWERED: PeerActivity = PeerActivity { owes_reply: true, ..QUIET };
    const PONG: PeerActivity = PeerActivity { sent_bytes: true, ..QUIET };
    const RESPONSE: PeerActivity = PeerActivity { sent_payload: true, ..PONG };

    /// Returns the actions of `ticks` ticks, each with its tick number.
    fn run(keepalive: &mut Keepalive, ticks: u32, peer: PeerActivity, streams: bool) -> Vec<(u32, KeepaliveAction)> {
        (1..=ticks).filter_map(|tick| Some((tick, keepalive.tick(peer, streams, false)?))).collect()
    }

    #[test]
    fn retires_then_closes_silent_supervisor() {
        for (peer, has_streams) in [(QUIET, true), (UNANSWERED, false)] {
            assert_eq!(run(&mut Keepalive::new(true), 600, peer, has_streams), [(3, Ping), (6, Retire), (18, Close)]);
        }
        assert_eq!(run(&mut Keepalive::new(true), 600, QUIET, false), []);
    }

    #[test]
    fn never_closes_third_party_connection() {
        assert_eq!(run(&mut Keepalive::new(false), 600, UNANSWERED, true), [(3, Ping), (6, Retire)]);
    }

    #[test]
    fn sends_no_ping_for_quiet_third_party_stream() {
        assert_eq!(run(&mut Keepalive::new(false), 600, QUIET, true), []);
    }

    #[test]
    fn limits_pings_between_third_party_payloads() {
        let mut keepalive = Keepalive::new(false);
        for _ in 0..2 {
            let mut pings = 0;
            for _ in 0..100 {
                pings += run(&mut keepalive, PING_TICKS, UNANSWERED, true).len();
                keepalive.tick(PONG, true, false);
            }
            assert_eq!(pings, 2);
            keepalive.tick(RESPONSE, true, false);
        }
    }

    #[test]
    fn late_reply_keeps_streams() {
        let mut keepalive = Keepalive::new(true);
        for _ in 0..3 {
            assert_eq!(run(&mut keepalive, 17, QUIET, true), [(3, Ping), (6, Retire)]);
            keepalive.tick(PONG, true, false);
        }
    }

    #[test]
    fn ignores_silence_while_delayed() {
        let mut keepalive = Keepalive::new(true);
        assert_eq!(run(&mut keepalive, 3, QUIET, true), [(3, Ping)]);
        assert!((0..600).all(|_| keepalive.tick(QUIET, true, true).is_none()));
        assert_eq!(run(&mut keepalive, 3, QUIET, true), [(3, Retire)]);
    }

    #[test]
    fn probes_count_towards_grpc_ping_limit() {
        let mut keepalive = Keepalive::new(false);
        assert!(keepalive.try_probe(RESPONSE) && keepalive.try_probe(PONG));
        assert_eq!(run(&mut keepalive, 600, UNANSWERED, true), []);

        assert!(!keepalive.try_probe(PONG));
        assert!(keepalive.try_probe(RESPONSE));
    }
}
