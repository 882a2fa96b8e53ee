//! What a connection waits for before it is served. A limit delays before it refuses: a connection that finds no place
//! waits until one comes free, and sources take turns.

use std::net::IpAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::quota::Spare;
use super::{Admission, Endpoint, NoRoom};
use crate::limits::eviction::Eviction;
use crate::limits::fair_queue::Source;
use crate::limits::flow::Flow;
use crate::limits::handshakes::HandshakePlace;
use crate::limits::links::Link;

/// How long a connection waits for a place.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// How often a waiting connection looks for a place that another endpoint gave back.
const LOOK: Duration = Duration::from_millis(100);

impl Endpoint {
    /// Takes a place for a caller at `source` or the guest. Without one it waits, and idle connections are asked to
    /// end. A waiting connection holds one of the endpoint's spares; if none is left, one of each source may wait.
    ///
    /// # Errors
    /// When no place comes free in time, or too many connections wait already.
    pub async fn admit(self: &Arc<Self>, source: Option<IpAddr>) -> Result<Admission, NoRoom> {
        let source = source.map_or(Source::GUEST, Source::from);
        self.until_memory(source).await?;
        let none = match self.take_connection() {
            Ok(admission) => return Ok(admission),
            Err(none) => none,
        };
        let descriptor = Spare::take(self);
        let mut given = {
            // Nothing in the critical section can panic half-way.
            let mut line = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            if descriptor.is_none() && line.has(source) {
                return Err(none);
            }
            line.join(source)
        };
        let waiting = async {
            loop {
                // A place may have come free before this connection was in line.
                if let Ok(admission) = self.take_connection() {
                    return admission;
                }
                self.evictable.evict_for(source);
                if let Ok(Ok(admission)) = timeout(LOOK, &mut given).await {
                    return admission;
                }
            }
        };
        timeout(LONGEST_WAIT, waiting).await.map_err(|_| none)
    }

    /// Waits while the connections of `source` hold all the memory that it may have. Those over which nothing goes on are
    /// asked to end; nobody else's are, who has not used it up.
    async fn until_memory(self: &Arc<Self>, source: Source) -> Result<(), NoRoom> {
        if self.memory.has_room(source) {
            return Ok(());
        }
        let _descriptor = Spare::take(self).ok_or(NoRoom::Memory)?;
        let waiting = async {
            while !self.memory.has_room(source) {
                self.evictable.evict_own(source);
                sleep(LOOK).await;
            }
        };
        timeout(LONGEST_WAIT, waiting).await.map_err(|_| NoRoom::Memory)
    }

    /// Marks the connection of a caller at `source`, or of the guest, as one that may have to make room for another.
    #[must_use]
    pub fn evictable(&self, source: Option<IpAddr>) -> Eviction {
        self.evictable.enter(source.map_or(Source::GUEST, Source::from))
    }

    /// Waits for a place for a TLS handshake with somebody at `source`. The caller sets a deadline.
    pub async fn handshake(&self, source: IpAddr) -> HandshakePlace {
        self.handshakes.place(source.into(), self.most_handshakes()).await
    }

    /// Waits for a place for a handshake in which the app's own TLS is answered. These have a count of their own, so
    /// that an app that opens many keeps none of its callers out. The caller sets a deadline.
    pub async fn interception(&self) -> HandshakePlace {
        self.interceptions.place(Source::GUEST, self.most_handshakes()).await
    }

    fn most_handshakes(&self) -> usize {
        self.part_of(self.spec().limits.max_handshakes)
    }

    /// Waits until one more connection may lead to the app, for a caller at `source`. The caller sets a deadline.
    pub async fn link_to_guest(&self, source: Option<IpAddr>) -> Link {
        self.links.to_guest(source.map_or(Source::GUEST, Source::from)).await
    }

    /// Counts a connection that the guest has opened.
    #[must_use]
    pub fn link_from_guest(&self) -> Link {
        self.links.from_guest()
    }

    /// Whether calls wait for a connection to the app while idle connections take up the places.
    #[must_use]
    pub fn wants_links(&self) -> bool {
        self.links.are_wanted()
    }

    /// Whether places are so scarce that a connection whose requests go in this direction should end with its answer
    /// instead of waiting for another request.
    #[must_use]
    pub fn is_crowded(&self, flow: Flow) -> bool {
        let is_full = self.open_connections() >= self.most_connections().div_ceil(4) * 3;
        is_full || (flow == Flow::FromGuest && self.links.are_crowded())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::endpoint::EndpointSpec;
    use crate::endpoint::table::tests::endpoint;
    use crate::limits::budget::Budget;
    use crate::limits::memory::Account;

    #[tokio::test]
    async fn who_opens_one_silent_connection_after_the_other_has_a_third_of_the_memory_and_others_are_served() {
        let budget = Budget::of(8192, 1 << 20);
        let endpoint = Endpoint::within(&budget, EndpointSpec::clone(&endpoint("a", "10.0.0.1", 3).spec()));
        let open = |last| {
            let source = Some(IpAddr::from([192, 0, 2, last]));
            let admission = endpoint.admit(source).now_or_never()?.ok()?;
            Some((admission, Account::open(&endpoint.memory, source)))
        };
        let held: Vec<_> = std::iter::from_fn(|| open(1)).collect();
        assert!((21..=22).contains(&held.len()), "{} of 64", held.len());
        assert!(open(1).is_none() && open(2).is_some());
        drop(held);
        assert!(open(1).is_some());
    }
}
