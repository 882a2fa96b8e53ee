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
pub(crate) struct Line<T> {
    /// Sources that wait, in the order of their turns.
    turns: VecDeque<Source>,
    waiting: HashMap<Source, VecDeque<oneshot::Sender<T>>>,
}

impl<T> Default for Line<T> {
    fn default() -> Self {
        Self { turns: VecDeque::new(), waiting: HashMap::new() }
    }
}

impl<T> Line<T> {
    /// Adds a waiter of `source`. The receiver gives the thing when it is the waiter's turn.
    pub(crate) fn join(&mut self, source: Source) -> oneshot::Receiver<T> {
        let (give, take) = oneshot::channel();
        let own = self.waiting.entry(source).or_insert_with(|| {
            self.turns.push_back(source);
            VecDeque::new()
        });
        // Removes waiters that have given up, so that a source that comes and goes without end does not fill memory.
        while own.front().is_some_and(oneshot::Sender::is_closed) {
            own.pop_front();
        }
        own.push_back(give);
        take
    }

    /// Gives `thing` to the next waiter.
    ///
    /// # Errors
    /// The thing, when nobody waits.
    pub(crate) fn give(&mut self, mut thing: T) -> Result<(), T> {
        while let Some((_, next)) = self.next(|_| true) {
            match next.send(thing) {
                Ok(()) => return Ok(()),
                Err(back) => thing = back,
            }
        }
        Err(thing)
    }

    /// Removes and returns the next waiter of those sources that `may` have the thing.
    pub(super) fn next(&mut self, may: impl Fn(Source) -> bool) -> Option<(Source, oneshot::Sender<T>)> {
        for _ in 0..self.turns.len() {
            let source = self.turns.pop_front()?;
            if !may(source) {
                self.turns.push_back(source);
                continue;
            }
            let mut own = self.waiting.remove(&source).unwrap_or_default();
            let next = std::iter::from_fn(|| own.pop_front()).find(|next| !next.is_closed());
            if !own.is_empty() {
                self.waiting.insert(source, own);
                self.turns.push_back(source);
            }
            if let Some(next) = next {
                return Some((source, next));
            }
        }
        None
    }

    /// Whether `source` has a waiter.
    pub(crate) fn has(&self, source: Source) -> bool {
        self.waiting.get(&source).into_iter().flatten().any(|waiting| !waiting.is_closed())
    }

    /// Whether nobody waits.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.values().flatten().all(oneshot::Sender::is_closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(address: &str) -> Source {
        address.parse::<IpAddr>().expect("an address").into()
    }

    /// Which waiters have got the thing.
    fn served(waiting: &mut [oneshot::Receiver<u8>]) -> Vec<usize> {
        let mut all = Vec::new();
        for (at, one) in waiting.iter_mut().enumerate() {
            if one.try_recv().is_ok() {
                all.push(at);
            }
        }
        all
    }

    #[test]
    fn one_source_that_waits_a_thousand_times_holds_up_nobody_elses_single_call() {
        let mut line = Line::default();
        let mut many: Vec<_> = (0..1000).map(|_| line.join(of("192.0.2.1"))).collect();
        let mut single = [line.join(of("192.0.2.2"))];
        assert!(line.give(0).is_ok() && line.give(0).is_ok());
        assert_eq!((served(&mut many), served(&mut single)), (vec![0], vec![0]));
        assert!(line.give(0).is_ok());
        assert_eq!(served(&mut many), [1], "in the order in which they came");
    }

    #[test]
    fn hosts_of_one_ipv6_network_take_one_turn_and_a_mapped_address_is_the_same_host() {
        assert_eq!(of("2001:db8:0:1::1"), of("2001:db8:0:1:ffff::2"));
        assert_ne!(of("2001:db8:0:1::1"), of("2001:db8:0:2::1"));
        assert_eq!(of("::ffff:192.0.2.1"), of("192.0.2.1"));
    }

    #[test]
    fn who_has_given_up_is_passed_over_and_leaves_nothing_behind() {
        let mut line = Line::default();
        for _ in 0..1000 {
            drop(line.join(of("192.0.2.1")));
        }
        assert!(line.is_empty() && line.waiting.values().all(|own| own.len() == 1));
        let mut stays = [line.join(of("192.0.2.1"))];
        assert!(!line.is_empty() && line.give(0).is_ok());
        assert_eq!(served(&mut stays), [0]);
        assert_eq!(line.give(7), Err(7));
        assert!(line.waiting.is_empty() && line.turns.is_empty());
    }
}
