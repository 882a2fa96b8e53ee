//! Decides when an opaque stream without traffic ends.
//!
//! By default it does not, since subscribers and blocked publishers are silent for as long as they like. Once it has
//! been silent for [`QUIET_PERIOD`], it ends only if it is half-closed, or if another connection needs its place.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use nova_audit::Reason;
use tokio::time::{Instant, sleep, sleep_until};

use crate::endpoint::{Endpoint, EndpointSpec};
use crate::limits::circuit_breaker::Destination;

/// Long enough that a burst of clients does not evict an app's database connections.
const QUIET_PERIOD: Duration = Duration::from_hours(1);
/// How often a quiet stream checks whether the relay is full. The guest's new connections then wait in the relay, so no
/// arrival can trigger an eviction.
const RELAY_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The limits on one stream's idle time.
pub(crate) struct IdleLimits {
    /// The endpoint's `stream_idle_timeout`.
    pub timeout: Option<Duration>,
    endpoint: Arc<Endpoint>,
    /// The caller's address, or `None` for the guest.
    source: Option<IpAddr>,
    /// The destination of an outbound stream.
    pub(super) destination: Option<Arc<Destination>>,
}

/// The last transfer in either direction of a stream.
pub(crate) struct Activity {
    last: Cell<Instant>,
    /// Number of directions delayed by the bandwidth limit. Such delays do not count as idle time.
    pub(super) throttled: Cell<u8>,
    is_half_closed: Cell<bool>,
}

impl IdleLimits {
    pub(super) fn new(endpoint: &Arc<Endpoint>, spec: &EndpointSpec, source: Option<IpAddr>) -> Self {
        Self { timeout: spec.limits.stream_idle_timeout, endpoint: Arc::clone(endpoint), source, destination: None }
    }

    /// Resolves to the close reason once the stream must end. Poll this after each poll that may update `activity`.
    pub(crate) async fn until_exceeded(&self, activity: &Activity) -> Reason {
        let period = self.timeout.map_or(QUIET_PERIOD, |timeout| timeout.min(QUIET_PERIOD));
        loop {
            activity.until_idle(period).await;

            // Boxed because few streams get this far.
            if let Some(reason) = Box::pin(self.while_quiet(activity)).await {
                return reason;
            }
        }
    }

    /// Offers the stream for eviction until it must end, or until traffic resumes, which yields `None`.
    async fn while_quiet(&self, activity: &Activity) -> Option<Reason> {
        let since = activity.last.get();
        let resumed = poll_fn(|_| if activity.last.get() == since { Poll::Pending } else { Poll::Ready(()) });

        // A peer that has closed its socket looks like one that has only finished sending.
        let timeout = self.timeout.or(activity.is_half_closed.get().then_some(QUIET_PERIOD));
        let timed_out = async {
            match timeout {
                Some(timeout) => sleep_until(since + timeout).await,
                None => pending().await,
            }
        };

        tokio::select! {
            biased;
            () = resumed => None,
            () = timed_out => Some(Reason::IdleTimeout),
            () = self.until_evicted_by_endpoint() => Some(Reason::LimitConnections),
            () = self.until_evicted_by_destination() => Some(Reason::LimitConnections),
        }
    }

    async fn until_evicted_by_endpoint(&self) {
        let mut eviction = self.endpoint.register_quiet_stream(self.source);
        loop {
            tokio::select! {
                biased;
                () = eviction.evicted() => return,
                () = sleep(RELAY_CHECK_INTERVAL) => self.endpoint.evict_if_relay_is_full(None),
            }
        }
    }

    async fn until_evicted_by_destination(&self) {
        match &self.destination {
            Some(destination) => destination.register_quiet_stream().evicted().await,
            None => pending().await,
        }
    }
}

impl Activity {
    pub(crate) fn new() -> Self {
        Self { last: Cell::new(Instant::now()), throttled: Cell::new(0), is_half_closed: Cell::new(false) }
    }

    pub(super) fn touch(&self) {
        self.last.set(Instant::now());
    }

    /// Records a read of `len` bytes from either side, where 0 is the end of its data.
    pub(crate) fn on_read(&self, len: usize) {
        self.touch();
        if len == 0 {
            self.is_half_closed.set(true);
        }
    }

    /// Resolves after `idle` without a transfer. Transfers only update a timestamp, so the timer is not reset for each
    /// one.
    async fn until_idle(&self, idle: Duration) {
        loop {
            if self.throttled.get() > 0 {
                self.touch();
            }

            let deadline = self.last.get() + idle;
            if Instant::now() >= deadline {
                return;
            }
            sleep_until(deadline).await;
        }
    }
}
