//! Limits an endpoint's concurrent TLS handshakes. Excess handshakes are queued, round-robin across sources.

use std::sync::{Arc, Mutex};

use super::fair_queue::{FairQueue, Source};
use crate::sync::lock;

/// One endpoint's handshake permits. The lock is per endpoint and taken twice per handshake.
#[derive(Default)]
pub(crate) struct HandshakeLimiter {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    in_use: usize,
    queue: FairQueue<HandshakePermit>,
}

/// A permit for one handshake. Dropping it hands it to the next waiter.
pub struct HandshakePermit(Option<Arc<HandshakeLimiter>>);

impl HandshakeLimiter {
    /// Acquires one of `max` permits. The caller must apply a timeout.
    pub(crate) async fn acquire(self: &Arc<Self>, source: Source, max: usize) -> HandshakePermit {
        let granted = {
            let mut state = lock(&self.state);
            if state.in_use < max {
                state.in_use += 1;
                return HandshakePermit(Some(Arc::clone(self)));
            }
            state.queue.enqueue(source)
        };
        match granted.await {
            Ok(permit) => permit,
            // Unreachable: the queue only drops senders whose receiver is gone.
            Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let Some(limiter) = self.0.take() else { return };
        let mut state = lock(&limiter.state);
        if let Err(mut unused) = state.queue.grant(Self(Some(Arc::clone(&limiter)))) {
            unused.0 = None;
            state.in_use -= 1;
        }
    }
}

#[cfg(test)]
mod tests {

    use futures_util::FutureExt;

    use super::*;
    use crate::limits::fair_queue::tests::source;

    #[test]
    fn queues_fairly_at_limit() {
        let limiter = Arc::<HandshakeLimiter>::default();
        let mut held: Vec<_> = (0..64).map(|_| limiter.acquire(source(1), 64).now_or_never().unwrap()).collect();
        let mut queued: Vec<_> = (0..3).map(|_| Box::pin(limiter.acquire(source(1), 64))).collect();
        assert!(queued.iter_mut().all(|waiter| waiter.now_or_never().is_none()));

        let mut other = Box::pin(limiter.acquire(source(2), 64));
        assert!((&mut other).now_or_never().is_none());

        held.truncate(62);
        let second = other.now_or_never();
        assert!(second.is_some(), "another source should be served before the first source's backlog");

        let first: Vec<_> = queued.iter_mut().filter_map(FutureExt::now_or_never).collect();
        assert_eq!(first.len(), 1);
    }

    #[test]
    fn recovers_permit_from_cancelled_waiter() {
        let limiter = Arc::<HandshakeLimiter>::default();
        let acquire = || limiter.acquire(Source::GUEST, 1);
        let held = acquire().now_or_never().unwrap();
        let mut cancelled = Box::pin(acquire());
        let mut waiter = Box::pin(acquire());
        assert!((&mut cancelled).now_or_never().is_none() && (&mut waiter).now_or_never().is_none());

        drop(held);
        drop(cancelled);
        assert!(waiter.now_or_never().is_some());
        assert_eq!(lock(&limiter.state).in_use, 0);
        assert!(acquire().now_or_never().is_some());
    }
}
