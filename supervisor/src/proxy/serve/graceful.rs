//! Graceful shutdown of keep-alive connections.
//!
//! A client may be sending a request just as the endpoint starts to drain, so closing an idle connection immediately
//! could lose it. Instead, the next request is served with `Connection: close`, and the connection is closed without a
//! response only if it stays idle for a grace period.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::conn::InFlight;
use crate::endpoint::Endpoint;

/// How long to wait for one more request after a drain begins.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The same for a terminating endpoint. Its app may exit at any moment, and a later request would then fail.
const TERMINATING_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// Number of idle checks per grace period. Polling is needed because the end of a response is not signaled.
const POLLS_PER_PERIOD: u32 = 8;

/// Returns how long a client has to send a final request once `endpoint` drains.
///
/// This is capped at half the drain timeout to leave time to serve that request.
pub(crate) fn drain_grace_period(endpoint: &Endpoint) -> Duration {
    MAX_GRACE_PERIOD.min(endpoint.spec().drain_timeout / 2)
}

/// Idle timer for a connection that will close after its next response.
pub(super) struct GracefulShutdown {
    poll_interval: Duration,
    next_poll: Instant,
    /// Consecutive polls that found no exchange in progress.
    idle_polls: u32,
}

impl GracefulShutdown {
    /// Starts the timer. A connection that has not had a response yet always gets the full grace period, because its
    /// client is about to send a request.
    pub(super) fn start(endpoint: &Endpoint, has_responded: bool) -> Self {
        let is_urgent = has_responded && endpoint.is_terminating();
        Self::new(if is_urgent { TERMINATING_GRACE_PERIOD } else { drain_grace_period(endpoint) })
    }

    pub(super) fn new(period: Duration) -> Self {
        let poll_interval = period / POLLS_PER_PERIOD;
        Self { poll_interval, next_poll: Instant::now() + poll_interval, idle_polls: 0 }
    }

    /// Resolves once the connection has been idle for the whole grace period. Cancel-safe.
    ///
    /// A response that began before the drain lacks `Connection: close`, so the period restarts when it ends.
    async fn wait_idle(&mut self, in_flight: &InFlight) {
        while self.idle_polls < POLLS_PER_PERIOD {
            sleep_until(self.next_poll).await;
            self.next_poll = Instant::now() + self.poll_interval;
            self.idle_polls = if in_flight.is_active() { 0 } else { self.idle_polls + 1 };
        }
    }
}

/// Resolves when a closing connection has stayed idle. Never resolves if `shutdown` is `None`.
pub(super) async fn until_idle(shutdown: &mut Option<GracefulShutdown>, in_flight: &InFlight) {
    match shutdown {
        Some(shutdown) => shutdown.wait_idle(in_flight).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::table::tests::endpoint;

    #[tokio::test(start_paused = true)]
    async fn starts_grace_period_after_response() {
        let endpoint = endpoint("a", "10.0.0.1", 3);
        let in_flight = InFlight::default();
        let start = Instant::now();
        let mut shutdown = Some(GracefulShutdown::start(&endpoint, true));
        in_flight.set_active(true);

        let respond = async {
            tokio::time::sleep(Duration::from_secs(7)).await;
            in_flight.set_active(false);
        };

        tokio::join!(until_idle(&mut shutdown, &in_flight), respond);
        let elapsed = start.elapsed();
        assert!(elapsed > Duration::from_millis(8_700) && elapsed < Duration::from_millis(9_300), "{elapsed:?}");
    }
}
