//! Echo requests awaiting a reply, with the payloads to echo back to the app.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use nova_proto::icmp::Echo;

/// Maximum number of pending pings. The oldest is evicted when full, so unanswered pings cannot block new ones.
pub(super) const MAX_PENDING: usize = 256;
/// Replies that take longer are dropped, since the app has given up by then.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Pending pings, oldest first. Holds at most [`MAX_PENDING`] full-size payloads, or 377 KB.
#[derive(Debug, Default)]
pub(super) struct PendingPings {
    pings: VecDeque<Ping>,
}

#[derive(Debug)]
struct Ping {
    echo: Echo,
    payload: Box<[u8]>,
    sent_at: Instant,
}

impl PendingPings {
    pub(super) fn add(&mut self, echo: Echo, payload: &[u8], now: Instant) {
        while self.pings.len() >= MAX_PENDING || self.pings.front().is_some_and(|ping| ping.is_expired(now)) {
            self.pings.pop_front();
        }
        self.pings.push_back(Ping { echo, payload: payload.into(), sent_at: now });
    }

    /// Removes the ping that matches `echo` and returns its payload, unless it has expired.
    pub(super) fn take_payload(&mut self, echo: Echo, now: Instant) -> Option<Box<[u8]>> {
        let index = self.pings.iter().position(|ping| ping.echo == echo && !ping.is_expired(now))?;
        self.pings.remove(index).map(|ping| ping.payload)
    }
}

impl Ping {
    fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.sent_at) > REPLY_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::packet::tests::ECHO;

    #[test]
    fn returns_each_payload_once() {
        let mut pending = PendingPings::default();
        let now = Instant::now();

        let second = Echo { sequence: 8, ..ECHO };
        let other = Echo { destination: [10, 64, 3, 2].into(), ..ECHO };
        for (echo, payload) in [(ECHO, b"one"), (second, b"two"), (other, b"six")] {
            pending.add(echo, payload, now);
        }

        assert_eq!(pending.take_payload(other, now).as_deref(), Some(&b"six"[..]));
        assert_eq!(pending.take_payload(ECHO, now).as_deref(), Some(&b"one"[..]));
        assert_eq!(pending.take_payload(ECHO, now), None, "duplicate reply");
        assert_eq!(pending.take_payload(Echo { id: 1, ..second }, now), None, "wrong id");
        assert_eq!(pending.take_payload(second, now + REPLY_TIMEOUT + Duration::from_millis(1)), None, "expired");
    }

    #[test]
    fn evicts_oldest_and_expired_pings() {
        let mut pending = PendingPings::default();
        let now = Instant::now();
        let echo_with = |sequence| Echo { sequence, ..ECHO };
        for sequence in 0..1000 {
            pending.add(echo_with(sequence), b"x", now);
        }

        assert_eq!(pending.pings.len(), MAX_PENDING);
        assert!(pending.take_payload(echo_with(0), now).is_none());
        assert!(pending.take_payload(echo_with(999), now).is_some());

        pending.add(echo_with(1000), b"x", now + REPLY_TIMEOUT * 2);
        assert_eq!(pending.pings.len(), 1, "expired pings are evicted");
    }
}
