//! What a connection waits for before it is served. A limit delays before it refuses: a connection that finds no place
//! waits until one comes free, and sources take turns.

use std::net::IpAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::quota::SpareDescriptor;
use super::{Admission, Endpoint, AdmissionError};
use crate::limits::eviction::EvictionHandle;
use crate::limits::fair_queue::Source;
use crate::limits::flow::Flow;
use crate::limits::handshakes::HandshakePermit;
use crate::limits::links::LinkPermit;

/// How long a connection waits for a place.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting connection looks for a place that another endpoint gave back.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Endpoint {
    /// Takes a place for a caller at `source` or the guest. Without one it waits, and idle connections are asked to
    /// end. A waiting connection holds one of the endpoint's spares; if none is left, one of each source may wait.
    ///
    /// # Errors
    /// When no place comes free in time, or too many connections wait already.
    pub async fn admit(self: &Arc<Self>, source: Option<IpAddr>) -> Result<Admission, AdmissionError> {
        let source = source.map_or(Source::GUEST, Source::from);
        self.wait_for_memory(source).await?;
        let error = match self.try_admit() {
            Ok(admission) => return Ok(admission),
            Err(error) => error,
        };
        let descriptor = SpareDescriptor::try_acquire(self);
        let mut granted = {
            // Nothing in the critical section can panic half-way.
            let mut queue = self.admission_queue.lock().unwrap_or_else(PoisonError::into_inner);
            if descriptor.is_none() && queue.contains(source) {
                return Err(error);
            }
            queue.enqueue(source)
        };
        let wait = async {
            loop {
                // A place may have come free before this connection was in line.
                if let Ok(admission) = self.try_admit() {
                    return admission;
                }
                self.evictable.evict_for(source);
                if let Ok(Ok(admission)) = timeout(POLL_INTERVAL, &mut granted).await {
                    return admission;
                }
            }
        };
        timeout(ADMISSION_TIMEOUT, wait).await.map_err(|_| error)
    }

    /// Waits while the connections of `source` hold all the memory that it may have. Those over which nothing goes on are
    /// asked to end; nobody else's are, who has not used it up.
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

    /// Marks the connection of a caller at `source`, or of the guest, as one that may have to make room for another.
    #[must_use]
    pub fn register_evictable(&self, source: Option<IpAddr>) -> EvictionHandle {
        self.evictable.register(source.map_or(Source::GUEST, Source::from))
    }

    /// Waits for a place for a TLS handshake with somebody at `source`. The caller sets a deadline.
    pub async fn acquire_handshake(&self, source: IpAddr) -> HandshakePermit {
        self.handshakes.acquire(source.into(), self.max_handshakes()).await
    }

    /// Waits for a place for a handshake in which the app's own TLS is answered. These have a count of their own, so
    /// that an app that opens many keeps none of its callers out. The caller sets a deadline.
    pub async fn acquire_interception(&self) -> HandshakePermit {
        self.interceptions.acquire(Source::GUEST, self.max_handshakes()).await
    }

    fn max_handshakes(&self) -> usize {
        self.instance_share(self.spec().limits.max_handshakes)
    }

    /// Waits until one more connection may lead to the app, for a caller at `source`. The caller sets a deadline.
    pub async fn link_to_guest(&self, source: Option<IpAddr>) -> LinkPermit {
        self.links.acquire_to_guest(source.map_or(Source::GUEST, Source::from)).await
    }

    /// Counts a connection that the guest has opened.
    #[must_use]
    pub fn link_from_guest(&self) -> LinkPermit {
        self.links.count_from_guest()
    }

    /// Whether calls wait for a connection to the app while idle connections take up the places.
    #[must_use]
    pub fn has_link_waiters(&self) -> bool {
        self.links.has_waiters()
    }

    /// Whether places are so scarce that a connection whose requests go in this direction should end with its answer
    /// instead of waiting for another request.
    #[must_use]
    pub fn is_crowded(&self, flow: Flow) -> bool {
        let is_full = self.open_connections() >= self.max_connections().div_ceil(4) * 3;
        is_full || (flow == Flow::FromGuest && self.links.is_crowded())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::endpoint::EndpointSpec;
    use crate::endpoint::table::tests::endpoint;
    use crate::limits::budget::ConnectionBudget;
    use crate::limits::memory::MemoryAccount;

    #[tokio::test]
    async fn caps_source_at_third_of_memory() {
        let budget = ConnectionBudget::from_limits(8192, 1 << 20);
        let endpoint = Endpoint::with_budget(&budget, EndpointSpec::clone(&endpoint("a", "10.0.0.1", 3).spec()));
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
