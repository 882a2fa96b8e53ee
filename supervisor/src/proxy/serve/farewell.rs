//! The last request of a kept connection. Its caller may be sending it in the moment in which the endpoint begins to drain: who closes
//! an idle connection then costs a request that nobody answers. So it is answered, the answer says `Connection: close`, and only a
//! connection that stays silent is closed without one.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::conn::body::InFlight;
use crate::endpoint::Endpoint;

/// How long a request may still take to come after a drain began: its caller counts on the connection.
const REQUEST_TIME: Duration = Duration::from_secs(2);
/// Looks at a connection in that time: nothing tells when an answer has ended.
const LOOKS: u32 = 8;

/// How long a caller of this endpoint has for a request once the endpoint drains. What is asked last needs time as well, so it is at
/// most half of the drain.
#[must_use]
pub fn request_time(endpoint: &Endpoint) -> Duration {
    REQUEST_TIME.min(endpoint.spec().drain_timeout / 2)
}

/// Watches a connection whose next answer will be its last.
pub(super) struct Farewell {
    pause: Duration,
    next: Instant,
    /// Looks in a row at which nothing was on its way.
    silent: u32,
}

impl Farewell {
    pub(super) fn begin(endpoint: &Endpoint) -> Self {
        let pause = request_time(endpoint) / LOOKS;
        Self { pause, next: Instant::now() + pause, silent: 0 }
    }

    /// Resolves when no request came for the whole time. An answer that began before the drain did not say that it is the last: its
    /// caller has the whole time after it. Cancel-safe.
    async fn silence(&mut self, in_flight: &InFlight) {
        while self.silent < LOOKS {
            sleep_until(self.next).await;
            self.next = Instant::now() + self.pause;
            self.silent = if in_flight.is_active() { 0 } else { self.silent + 1 };
        }
    }
}

/// Resolves when a connection that has to end is silent; never for one that has not.
pub(super) async fn until_silent(farewell: &mut Option<Farewell>, in_flight: &InFlight) {
    match farewell {
        Some(farewell) => farewell.silence(in_flight).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::table::tests::endpoint;

    #[tokio::test(start_paused = true)]
    async fn the_time_for_a_last_request_begins_when_the_answer_before_it_has_ended() {
        let (endpoint, in_flight) = (endpoint("a", "10.0.0.1", 3), InFlight::default());
        let begun = Instant::now();
        let mut farewell = Some(Farewell::begin(&endpoint));
        in_flight.start();
        let answered = async {
            tokio::time::sleep(Duration::from_secs(7)).await;
            in_flight.end();
        };
        tokio::join!(until_silent(&mut farewell, &in_flight), answered);
        let took = begun.elapsed();
        assert!(took > Duration::from_millis(8_700) && took < Duration::from_millis(9_300), "{took:?}");
    }
}
