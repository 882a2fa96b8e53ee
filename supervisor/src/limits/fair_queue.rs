//! A fair queue for a limited resource: round-robin across sources, and FIFO within each source.
//!
//! A source with a thousand waiters therefore does not delay another source's single call.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

use tokio::sync::oneshot;

/// The unit of fairness: an IPv4 address, an IPv6 /64 (within which a host can pick any address), or the endpoint's own
/// guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Source(Option<IpAddr>);

impl Source {
    pub(crate) const GUEST: Self = Self(None);

    /// Returns the source of a client's address, or the guest if there is none.
    pub(crate) fn new(address: Option<IpAddr>) -> Self {
        address.map_or(Self::GUEST, Self::from)
    }
}

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Self {
        Self(Some(match address.to_canonical() {
            IpAddr::V4(v4) => IpAddr::V4(v4),
            IpAddr::V6(v6) => {
                let [a, b, c, d, ..] = v6.segments();
                IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
            }
        }))
    }
}

/// A queue of waiters for values of type `T`. Cancelled waiters are skipped.
pub(crate) struct FairQueue<T> {
    /// Sources with waiters, in round-robin order.
    rotation: VecDeque<Source>,
    waiters: HashMap<Source, VecDeque<oneshot::Sender<T>>>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { rotation: VecDeque::new(), waiters: HashMap::new() }
    }
}

impl<T> FairQueue<T> {
    /// Adds a waiter for `source`. The receiver resolves when a permit is available.
    pub(crate) fn enqueue(&mut self, source: Source) -> oneshot::Receiver<T> {
        let (tx, rx) = oneshot::channel();
        let queue = self.waiters.entry(source).or_insert_with(|| {
            self.rotation.push_back(source);
            VecDeque::new()
        });

        // Prune cancelled waiters so that a source that keeps reconnecting cannot grow the queue without bound.
        while queue.front().is_some_and(oneshot::Sender::is_closed) {
            queue.pop_front();
        }

        queue.push_back(tx);
        rx
    }

    /// Sends `permit` to the next waiter, or returns it as `Err` if there is none.
    pub(crate) fn grant(&mut self, mut permit: T) -> Result<(), T> {
        while let Some(waiter) = self.pop_next() {
            match waiter.send(permit) {
                Ok(()) => return Ok(()),
                Err(returned) => permit = returned,
            }
        }
        Err(permit)
    }

    fn pop_next(&mut self) -> Option<oneshot::Sender<T>> {
        while let Some(source) = self.rotation.pop_front() {
            let mut queue = self.waiters.remove(&source).unwrap_or_default();
            let waiter = std::iter::from_fn(|| queue.pop_front()).find(|waiter| !waiter.is_closed());

            if !queue.is_empty() {
                self.waiters.insert(source, queue);
                self.rotation.push_back(source);
            }

            if waiter.is_some() {
                return waiter;
            }
        }
        None
    }

    /// Returns whether `source` has a live waiter.
    pub(crate) fn contains(&self, source: Source) -> bool {
        self.waiters.get(&source).into_iter().flatten().any(|waiter| !waiter.is_closed())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn source(last_octet: u8) -> Source {
        IpAddr::from([192, 0, 2, last_octet]).into()
    }

    /// Returns the indices of the waiters that have received a permit.
    fn served(waiters: &mut [oneshot::Receiver<u8>]) -> Vec<usize> {
        waiters.iter_mut().enumerate().filter_map(|(index, waiter)| waiter.try_recv().ok().map(|_| index)).collect()
    }

    #[test]
    fn serves_sources_round_robin() {
        let mut queue = FairQueue::default();
        let mut many: Vec<_> = (0..1000).map(|_| queue.enqueue(source(1))).collect();
        let mut single = [queue.enqueue(source(2))];
        assert!(queue.grant(0).is_ok() && queue.grant(0).is_ok());
        assert_eq!((served(&mut many), served(&mut single)), (vec![0], vec![0]));
        assert!(queue.grant(0).is_ok());
        assert_eq!(served(&mut many), [1], "FIFO within a source");
    }

    #[test]
    fn groups_ipv6_prefixes_and_mapped_ipv4() {
        let source = |address: &str| Source::from(address.parse::<IpAddr>().unwrap());
        assert_eq!(source("2001:db8:0:1::1"), source("2001:db8:0:1:ffff::2"));
        assert_ne!(source("2001:db8:0:1::1"), source("2001:db8:0:2::1"));
        assert_eq!(source("::ffff:192.0.2.1"), source("192.0.2.1"));
    }

    #[test]
    fn skips_and_prunes_cancelled_waiters() {
        let mut queue = FairQueue::default();
        for _ in 0..1000 {
            drop(queue.enqueue(source(1)));
        }

        assert!(!queue.contains(source(1)) && queue.waiters.values().all(|waiters| waiters.len() == 1));
        let mut live = [queue.enqueue(source(1))];
        assert!(queue.contains(source(1)) && queue.grant(0).is_ok());
        assert_eq!(served(&mut live), [0]);
        assert_eq!(queue.grant(7), Err(7));
        assert!(queue.waiters.is_empty() && queue.rotation.is_empty());
    }
}
