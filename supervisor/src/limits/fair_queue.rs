//! A queue for a limited thing, such as a place. Sources take turns, and each source's waiters are served in the order
//! in which they came. So a source with a thousand waiters does not delay the single call of another source.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

use tokio::sync::oneshot;

/// One source: an IPv4 address, an IPv6 /64 (a host chooses freely within it), or the endpoint's own guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Source(Option<IpAddr>);

impl Source {
    /// The endpoint's own guest.
    pub const GUEST: Self = Self(None);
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

/// The queue. Waiters that have given up are passed over.
pub(crate) struct FairQueue<T> {
    /// Sources that wait, in the order of their turns.
    rotation: VecDeque<Source>,
    waiters: HashMap<Source, VecDeque<oneshot::Sender<T>>>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { rotation: VecDeque::new(), waiters: HashMap::new() }
    }
}

impl<T> FairQueue<T> {
    /// Adds a waiter of `source`. The receiver gives the thing when it is the waiter's turn.
    pub(crate) fn enqueue(&mut self, source: Source) -> oneshot::Receiver<T> {
        let (tx, rx) = oneshot::channel();
        let queue = self.waiters.entry(source).or_insert_with(|| {
            self.rotation.push_back(source);
            VecDeque::new()
        });
        // Removes waiters that have given up, so that a source that comes and goes without end does not fill memory.
        while queue.front().is_some_and(oneshot::Sender::is_closed) {
            queue.pop_front();
        }
        queue.push_back(tx);
        rx
    }

    /// Gives `thing` to the next waiter.
    ///
    /// # Errors
    /// The thing, when nobody waits.
    pub(crate) fn grant(&mut self, mut permit: T) -> Result<(), T> {
        while let Some((_, waiter)) = self.pop_next(|_| true) {
            match waiter.send(permit) {
                Ok(()) => return Ok(()),
                Err(returned) => permit = returned,
            }
        }
        Err(permit)
    }

    /// Removes and returns the next waiter of those sources that `may` have the thing.
    pub(super) fn pop_next(&mut self, is_eligible: impl Fn(Source) -> bool) -> Option<(Source, oneshot::Sender<T>)> {
        for _ in 0..self.rotation.len() {
            let source = self.rotation.pop_front()?;
            if !is_eligible(source) {
                self.rotation.push_back(source);
                continue;
            }
            let mut queue = self.waiters.remove(&source).unwrap_or_default();
            let waiter = std::iter::from_fn(|| queue.pop_front()).find(|waiter| !waiter.is_closed());
            if !queue.is_empty() {
                self.waiters.insert(source, queue);
                self.rotation.push_back(source);
            }
            if let Some(waiter) = waiter {
                return Some((source, waiter));
            }
        }
        None
    }

    /// Whether `source` has a waiter.
    pub(crate) fn contains(&self, source: Source) -> bool {
        self.waiters.get(&source).into_iter().flatten().any(|waiter| !waiter.is_closed())
    }

    /// Whether nobody waits.
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.values().flatten().all(oneshot::Sender::is_closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(address: &str) -> Source {
        address.parse::<IpAddr>().expect("an address").into()
    }

    /// Which waiters have got the thing.
    fn served(waiters: &mut [oneshot::Receiver<u8>]) -> Vec<usize> {
        let mut indices = Vec::new();
        for (index, waiter) in waiters.iter_mut().enumerate() {
            if waiter.try_recv().is_ok() {
                indices.push(index);
            }
        }
        indices
    }

    #[test]
    fn serves_sources_round_robin() {
        let mut queue = FairQueue::default();
        let mut many: Vec<_> = (0..1000).map(|_| queue.enqueue(source("192.0.2.1"))).collect();
        let mut single = [queue.enqueue(source("192.0.2.2"))];
        assert!(queue.grant(0).is_ok() && queue.grant(0).is_ok());
        assert_eq!((served(&mut many), served(&mut single)), (vec![0], vec![0]));
        assert!(queue.grant(0).is_ok());
        assert_eq!(served(&mut many), [1], "in the order in which they came");
    }

    #[test]
    fn groups_ipv6_prefixes_and_mapped_ipv4() {
        assert_eq!(source("2001:db8:0:1::1"), source("2001:db8:0:1:ffff::2"));
        assert_ne!(source("2001:db8:0:1::1"), source("2001:db8:0:2::1"));
        assert_eq!(source("::ffff:192.0.2.1"), source("192.0.2.1"));
    }

    #[test]
    fn skips_and_prunes_cancelled_waiters() {
        let mut queue = FairQueue::default();
        for _ in 0..1000 {
            drop(queue.enqueue(source("192.0.2.1")));
        }
        assert!(queue.is_empty() && queue.waiters.values().all(|waiters| waiters.len() == 1));
        let mut live = [queue.enqueue(source("192.0.2.1"))];
        assert!(!queue.is_empty() && queue.grant(0).is_ok());
        assert_eq!(served(&mut live), [0]);
        assert_eq!(queue.grant(7), Err(7));
        assert!(queue.waiters.is_empty() && queue.rotation.is_empty());
    }
}
