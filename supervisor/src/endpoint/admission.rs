//! Admission control for an endpoint's connections.
//!
//! Limits delay before they deny: a connection over the limit is queued until capacity frees up, round-robin across
//! sources.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::quota::SpareDescriptor;
use super::{Admission, AdmissionError, Endpoint};
use crate::limits::dial_queue::Ticket;
use crate::limits::eviction::EvictionHandle;
use crate::limits::fair_queue::Source;
use crate::limits::flow::Flow;
use crate::limits::handshakes::HandshakePermit;
use crate::limits::links::{LinkPermit, Shortage};
use crate::sync::lock;

/// Maximum time a connection waits for admission.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiter polls for capacity released by other endpoints.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Endpoint {
    /// Admits a connection from `source`, or from the guest if it is `None`.
    ///
    /// At the limit, this waits and evicts idle connections. Each waiter holds one of the endpoint's spare descriptors.
    /// When those run out, only one connection per source may wait.
    ///
    /// # Errors
    /// Fails if the wait times out or too many connections are already waiting.
    pub async fn admit(self: &Arc<Self>, source: Option<IpAddr>) -> Result<Admission, AdmissionError> {
        let source = Source::new(source);
        self.wait_for_memory(source).await?;

        let error = match self.try_admit() {
            Ok(admission) => return Ok(admission),
            Err(error) => error,
        };

        let descriptor = SpareDescriptor::try_acquire(self);
        let mut granted = {
            let mut queue = lock(&self.admission_queue);
            if descriptor.is_none() && queue.contains(source) {
                return Err(error);
            }
            queue.enqueue(source)
        };

        let wait = async {
            loop {
                // Capacity may have been released before this connection joined the queue.
                if let Ok(admission) = self.try_admit() {
                    return admission;
                }

                if self.evictable.is_empty() {
                    self.quiet_streams.evict_for(source);
                }
                self.evictable.evict_for(source);
                if let Ok(Ok(admission)) = timeout(POLL_INTERVAL, &mut granted).await {
                    return admission;
                }
            }
        };
        timeout(ADMISSION_TIMEOUT, wait).await.map_err(|_| error)
    }

    /// Waits until `source` is below its memory limit.
    ///
    /// Only that source's own idle connections are evicted, so other sources are not penalized.
    async fn wait_for_memory(self: &Arc<Self>, source: Source) -> Result<(), AdmissionError> {
        if self.memory.has_capacity(source) {
            return Ok(());
        }

        let _descriptor = SpareDescriptor::try_acquire(self).ok_or(AdmissionError::Memory)?;
        let wait = async {
            while !self.memory.has_capacity(source) {
                self.evictable.evict_own(source);
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(ADMISSION_TIMEOUT, wait).await.map_err(|_| AdmissionError::Memory)
    }

    /// Registers a connection from `source`, or from the guest, as a candidate for eviction.
    pub(crate) fn register_evictable(&self, source: Option<IpAddr>) -> EvictionHandle {
        self.evictable.register(Source::new(source))
    }

    /// Registers an opaque stream as a candidate for eviction, once the endpoint or its relay is full.
    pub(crate) fn register_quiet_stream(&self, source: Option<IpAddr>) -> EvictionHandle {
        self.quiet_streams.register(Source::new(source))
    }

    /// Acquires a permit for a TLS handshake with `source`. The caller must apply a timeout.
    pub async fn acquire_handshake(&self, source: IpAddr) -> HandshakePermit {
        self.handshakes.acquire(source.into(), self.max_handshakes()).await
    }

    /// Acquires a permit for a handshake that intercepts the app's outbound TLS. The caller must apply a timeout.
    ///
    /// These are counted separately so that an app's outbound connections cannot starve its inbound callers.
    pub(crate) async fn acquire_interception(&self) -> HandshakePermit {
        self.interceptions.acquire(Source::GUEST, self.max_handshakes()).await
    }

    fn max_handshakes(&self) -> usize {
        self.instance_share(self.spec().limits.max_handshakes)
    }

    /// Reserves a connection to the app on behalf of `source`. The caller must apply a timeout.
    pub(crate) async fn link_to_guest(&self, source: Option<IpAddr>, ticket: Ticket) -> LinkPermit {
        self.evict_if_relay_is_full(source);
        self.links.acquire_to_guest(Source::new(source), ticket).await
    }

    #[must_use]
    pub(crate) fn link_from_guest(&self) -> LinkPermit {
        let link = self.links.count_from_guest();

        // The guest's next connection would wait in the relay, where the supervisor cannot see it.
        self.evict_if_relay_is_full(None);
        link
    }

    /// Evicts a quiet stream if the relay has no room for another connection from `source`, or from the guest.
    pub(crate) fn evict_if_relay_is_full(&self, source: Option<IpAddr>) {
        let source = Source::new(source);
        match self.links.shortage(source) {
            Some(Shortage::Relay) => self.quiet_streams.evict_for(source),
            Some(Shortage::Source) => self.quiet_streams.evict_own(source),
            None => {}
        }
    }

    /// Returns whether idle upstream connections may soon hold descriptors or memory that new calls need.
    pub(crate) fn is_short_of_resources(&self) -> bool {
        !self.share.may_keep_borrowing() || self.memory.is_scarce(Source::GUEST)
    }

    /// Evicts idle connections if capacity is scarce. Returns `false` if there are none, in which case connections in
    /// direction `flow` should close after their response instead of being kept alive.
    pub(crate) fn make_room(&self, flow: Flow) -> bool {
        let surplus = self.surplus_connections();
        let has_room = surplus == 0 || self.evictable.shed_idle(surplus);
        has_room && !(flow == Flow::FromGuest && self.links.is_crowded())
    }

    /// Returns whether the endpoint and the process are both well below their connection limits.
    pub(crate) fn has_headroom(&self) -> bool {
        self.surplus_connections() == 0 && self.share.may_keep_borrowing()
    }

    /// Returns how many connections must close for the endpoint to be below three quarters of its limit.
    fn surplus_connections(&self) -> usize {
        (self.open_connections() + 1).saturating_sub(self.max_connections().div_ceil(4) * 3)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::endpoint::table::tests::spec;
    use crate::limits::budget::ConnectionBudget;
    use crate::limits::memory::MemoryAccount;

    #[tokio::test]
    async fn caps_source_at_third_of_memory() {
        let budget = ConnectionBudget::from_limits(8192, 1 << 20);
        let endpoint = Endpoint::with_budget(&budget, spec());
        let open = |last_octet| {
            let source = Some(IpAddr::from([192, 0, 2, last_octet]));
            let admission = endpoint.admit(source).now_or_never()?.ok()?;
            Some((admission, MemoryAccount::open(&endpoint.memory, source)))
        };

        let connections: Vec<_> = std::iter::from_fn(|| open(1)).collect();
        assert!((21..=22).contains(&connections.len()), "{} of 64", connections.len());
        assert!(open(1).is_none() && open(2).is_some());

        drop(connections);
        assert!(open(1).is_some());
    }
}
