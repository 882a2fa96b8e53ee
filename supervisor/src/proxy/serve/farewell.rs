//! The last request of a kept connection. Its caller may be sending it in the moment in which the endpoint begins to drain: who closes
//! an idle connection then costs a request that nobody answers. So it is answered, the answer says `Connection: close`, and only a
//! connection that stays silent is closed without one.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::conn::body::InFlight;
use crate::endpoint::Endpoint;

/// How long a request may still take to come after a drain began: its caller counts on the connection.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Looks at a connection in that time: nothing tells when an answer has ended.
const POLLS_PER_PERIOD: u32 = 8;

/// How long a caller of this endpoint has for a request once the endpoint drains. What is asked last needs time as well, so it is at
/// most half of the drain.
#[must_use]
pub fn drain_grace_period(endpoint: &Endpoint) -> Duration {
    MAX_GRACE_PERIOD.min(endpoint.spec().drain_timeout / 2)
}

/// Watches a connection whose next answer will be its last.
pub(super) struct GracefulShutdown {
    poll_interval: Duration,
    next_poll: Instant,
    /// Looks in a row at which nothing was on its way.
    idle_polls: u32,
}

impl GracefulShutdown {
    pub(super) fn start(endpoint: &Endpoint) -> Self {
        let poll_interval = drain_grace_period(endpoint) / POLLS_PER_PERIOD;
        Self { poll_interval, next_poll: Instant::now() + poll_interval, idle_polls: 0 }
    }

    /// Resolves when no request came for the whole time. An answer that began before the drain did not say that it is the last: its
    /// caller has the whole time after it. Cancel-safe.
    async fn wait_idle(&mut self, in_flight: &InFlight) {
        while self.idle_polls < POLLS_PER_PERIOD {
            sleep_until(self.next_poll).await;
            self.next_poll = Instant::now() + self.poll_interval;
            self.idle_polls = if in_flight.is_active() { 0 } else { self.idle_polls + 1 };
        }
    }
}

/// Resolves when a connection that has to end is silent; never for one that has not.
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
        let (endpoint, in_flight) = (endpoint("a", "10.0.0.1", 3), InFlight::default());
        let start = Instant::now();
        let mut shutdown = Some(GracefulShutdown::start(&endpoint));
        in_flight.start();
        let respond = async {
            tokio::time::sleep(Duration::from_secs(7)).await;
            in_flight.end();
        };
        tokio::join!(until_idle(&mut shutdown, &in_flight), respond);
        let elapsed = start.elapsed();
        assert!(elapsed > Duration::from_millis(8_700) && elapsed < Duration::from_millis(9_300), "{elapsed:?}");
    }
}
