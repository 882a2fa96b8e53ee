//! The queue of dials at a connection limit, and the rule by which pools share that limit.
//!
//! Freed capacity goes round-robin to sources, then round-robin to each source's [`Holder`]s, then FIFO.
//!
//! A busy pool reuses its connections, so it would never free any. It therefore offers each one between requests
//! ([`Ticket::offer`]), and closes it if a waiting source or holder has fewer. The shares converge to max-min fairness,
//! after which no connection moves. Holders take turns only if they outnumber the connections.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::fair_queue::Source;
use super::memory;

/// How long a holder without connections waits before it takes another holder's only one.
const TURN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a holder's queue may stall before it gets more than its share. Its connections may all be streaming.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Holders that one offer considers. The next offer continues with the following ones.
const MAX_CANDIDATES: usize = 4;

/// A connection limit with a [`DialQueue`].
pub(super) trait ConnectionLimit: Send + Sync {
    /// Returns whether unused connections may be keeping others from connecting.
    fn is_contended(&self) -> bool;

    /// Applies [`DialQueue::offer`] to a connection that `holder` opened for `source`.
    fn offer(&self, source: Source, holder: &Holder) -> bool;
}

/// The connection count of one pool, or of a single dial that cannot use a pooled connection.
#[derive(Clone, Default)]
pub(crate) struct Holder(Arc<AtomicUsize>);

/// One dial's claim on a limit. Once granted, it counts towards its holder until dropped.
///
/// The default ticket has a holder of its own.
#[derive(Clone, Default)]
pub struct Ticket(Arc<TicketState>);

#[derive(Default)]
struct TicketState {
    holder: Holder,
    grant: OnceLock<Grant>,
}

#[derive(Clone)]
struct Grant {
    limit: Arc<dyn ConnectionLimit>,
    source: Source,
}

/// Dials that wait for permits of type `T`. Cancelled ones are skipped.
pub(super) struct DialQueue<T> {
    /// Sources with waiters, in round-robin order.
    sources: VecDeque<Source>,
    /// Each source's lanes, in round-robin order.
    rotations: HashMap<Source, VecDeque<LaneId>>,
    lanes: HashMap<LaneId, Lane<T>>,
    /// Accepted offers whose connections are still closing.
    transfers: VecDeque<Transfer>,
    /// The net effect of `transfers` on each source's connection count.
    balances: HashMap<Source, isize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct LaneId {
    source: Source,
    holder: usize,
}

/// The waiters of one source and holder.
struct Lane<T> {
    holder: Holder,
    waiters: VecDeque<Waiter<T>>,
    /// Number of transfers to this lane.
    incoming: usize,
    advanced_at: Instant,
}

struct Transfer {
    from: Source,
    to: LaneId,
}

pub(super) struct Waiter<T> {
    pub(super) source: Source,
    pub(super) ticket: Ticket,
    pub(super) sender: oneshot::Sender<T>,
}

impl Holder {
    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(Arc::new(TicketState { holder: self.clone(), grant: OnceLock::new() }))
    }

    /// Returns a ticket for the same connection that counts towards this holder.
    pub(crate) fn adopt(&self, ticket: Ticket) -> Ticket {
        if ticket.0.holder.id() == self.id() {
            return ticket;
        }

        let adopted = self.ticket();
        if let Some(grant) = ticket.0.grant.get() {
            adopted.set_grant(grant.clone());
        }
        adopted
    }

    fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    fn connections(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Ticket {
    pub(crate) fn is_granted(&self) -> bool {
        self.0.grant.get().is_some()
    }

    /// Returns whether the connection may be keeping others from connecting.
    pub(crate) fn is_contended(&self) -> bool {
        self.0.grant.get().is_some_and(|grant| grant.limit.is_contended())
    }

    /// Offers the connection's capacity to other holders. If this returns `true`, the caller must close it.
    #[must_use]
    pub(crate) fn offer(&self) -> bool {
        self.0.grant.get().is_some_and(|grant| grant.limit.offer(grant.source, &self.0.holder))
    }

    pub(super) fn grant(&self, limit: &Arc<impl ConnectionLimit + 'static>, source: Source) {
        let limit = Arc::clone(limit);
        self.set_grant(Grant { limit, source });
    }

    fn set_grant(&self, grant: Grant) {
        if self.0.grant.set(grant).is_ok() {
            self.0.holder.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl<T> DialQueue<T> {
    /// Adds a waiter. The receiver resolves when a permit is available.
    pub(super) fn enqueue(&mut self, source: Source, ticket: Ticket) -> oneshot::Receiver<T> {
        // Pruning keeps a source that reconnects from growing the queue without bound.
        self.first_lane();
        self.first_lane_of(source);

        let (sender, receiver) = oneshot::channel();
        memory::uncharged(|| self.push(Waiter { source, ticket, sender }));
        receiver
    }

    pub(super) fn has_waiters(&mut self) -> bool {
        self.first_lane().is_some()
    }

    /// Completes the oldest transfer and returns its recipient, if that is still waiting and eligible. Call this once
    /// for each closed connection, before [`Self::pop_next`].
    pub(super) fn pop_recipient(&mut self, is_eligible: impl Fn(Source) -> bool) -> Option<Waiter<T>> {
        let Transfer { from, to } = self.transfers.pop_front()?;
        self.adjust_balance(from, 1);
        self.adjust_balance(to.source, -1);

        let lane = self.lanes.get_mut(&to)?;
        lane.incoming = lane.incoming.saturating_sub(1);
        if is_eligible(to.source) { lane.pop() } else { None }
    }

    /// Removes and returns the next waiter whose source is eligible.
    pub(super) fn pop_next(&mut self, is_eligible: impl Fn(Source) -> bool) -> Option<Waiter<T>> {
        for _ in 0..self.sources.len() {
            let id = self.first_lane()?;
            self.sources.rotate_left(1);

            if is_eligible(id.source) {
                self.end_turn(id);
                let lane = self.lanes.get_mut(&id)?;
                lane.advanced_at = Instant::now();
                return lane.waiters.pop_front();
            }
        }
        None
    }

    /// Returns whether a connection that `holder` opened for `source` must close, and if so reserves its capacity for a
    /// waiter. `usage` returns a source's connection count, and `is_eligible` whether it may have another.
    pub(super) fn offer(
        &mut self,
        source: Source,
        holder: &Holder,
        usage: impl Fn(Source) -> usize,
        is_eligible: impl Fn(Source) -> bool,
    ) -> bool {
        for _ in 0..self.lanes.len().min(MAX_CANDIDATES) {
            let Some(id) = self.first_lane() else { break };
            self.sources.rotate_left(1);
            if id.source != source && !is_eligible(id.source) {
                continue;
            }

            let Some(lane) = self.lanes.get(&id) else { break };
            let is_due = if id.source == source {
                lane.is_due(lane.share(), holder.connections())
            } else {
                lane.is_due(self.share(id.source, &usage), self.share(source, &usage))
            };

            if is_due && id.holder != holder.id() {
                self.start_transfer(source, id);
                self.end_turn(id);
                return true;
            }

            // A holder without connections keeps its place.
            if lane.share() > 0 {
                self.end_turn(id);
            }
        }
        false
    }

    fn push(&mut self, waiter: Waiter<T>) {
        let holder = &waiter.ticket.0.holder;
        let id = LaneId { source: waiter.source, holder: holder.id() };
        if !self.rotations.contains_key(&id.source) {
            self.sources.push_back(id.source);
        }

        let lane = self.lanes.entry(id).or_insert_with(|| {
            self.rotations.entry(id.source).or_default().push_back(id);

            // A busy pool's lane empties and refills while connections are still closing for it.
            let incoming = self.transfers.iter().filter(|transfer| transfer.to == id).count();
            Lane::new(holder.clone(), incoming)
        });

        lane.prune();
        if lane.waiters.is_empty() {
            lane.advanced_at = Instant::now();
        }
        lane.waiters.push_back(waiter);
    }

    /// Returns the lane whose turn it is, after removing the sources before it that have no live waiters.
    fn first_lane(&mut self) -> Option<LaneId> {
        loop {
            let source = *self.sources.front()?;
            if let Some(id) = self.first_lane_of(source) {
                return Some(id);
            }

            self.sources.pop_front();
            self.rotations.remove(&source);
        }
    }

    fn first_lane_of(&mut self, source: Source) -> Option<LaneId> {
        let rotation = self.rotations.get_mut(&source)?;
        loop {
            let id = *rotation.front()?;
            let lane = self.lanes.get_mut(&id)?;
            lane.prune();
            if !lane.waiters.is_empty() {
                return Some(id);
            }

            rotation.pop_front();
            self.lanes.remove(&id);
        }
    }

    /// Moves a lane from the front of its source's rotation to the back.
    fn end_turn(&mut self, id: LaneId) {
        if let Some(rotation) = self.rotations.get_mut(&id.source) {
            rotation.rotate_left(1);
        }
    }

    fn start_transfer(&mut self, from: Source, to: LaneId) {
        if let Some(lane) = self.lanes.get_mut(&to) {
            lane.incoming += 1;
            lane.advanced_at = Instant::now();
        }

        self.adjust_balance(from, -1);
        self.adjust_balance(to.source, 1);
        self.transfers.push_back(Transfer { from, to });
    }

    /// Returns the connections that `source` will have once all transfers are complete.
    fn share(&self, source: Source, usage: impl Fn(Source) -> usize) -> usize {
        usage(source).saturating_add_signed(self.balances.get(&source).copied().unwrap_or(0))
    }

    fn adjust_balance(&mut self, source: Source, change: isize) {
        let balance = self.balances.entry(source).or_default();
        *balance += change;
        if *balance == 0 {
            self.balances.remove(&source);
        }
    }
}

impl<T> Lane<T> {
    fn new(holder: Holder, incoming: usize) -> Self {
        Self { holder, waiters: VecDeque::new(), incoming, advanced_at: Instant::now() }
    }

    fn share(&self) -> usize {
        self.holder.connections() + self.incoming
    }

    /// Returns whether the lane, whose side has `share` connections, should get one from a side that has `offering`.
    fn is_due(&self, share: usize, offering: usize) -> bool {
        let waited = self.advanced_at.elapsed();
        let is_short = self.incoming < self.waiters.len();
        let is_poorer = share + 1 < offering || (share == 0 && waited >= TURN_TIMEOUT);
        (is_short && is_poorer) || waited >= STALL_TIMEOUT
    }

    fn pop(&mut self) -> Option<Waiter<T>> {
        self.prune();
        self.waiters.pop_front()
    }

    /// Removes cancelled waiters from the front. Most of them have received a pooled connection.
    fn prune(&mut self) {
        while self.waiters.pop_front_if(|waiter| waiter.sender.is_closed()).is_some() {
            self.advanced_at = Instant::now();
        }
    }
}

impl<T> Default for DialQueue<T> {
    fn default() -> Self {
        Self {
            sources: VecDeque::new(),
            rotations: HashMap::new(),
            lanes: HashMap::new(),
            transfers: VecDeque::new(),
            balances: HashMap::new(),
        }
    }
}

impl Drop for TicketState {
    fn drop(&mut self) {
        if self.grant.get().is_some() {
            self.holder.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::fair_queue::tests::source;

    fn holder(connections: usize) -> Holder {
        Holder(Arc::new(AtomicUsize::new(connections)))
    }

    fn enqueue(queue: &mut DialQueue<()>, from: u8, holder: &Holder, count: usize) -> Vec<oneshot::Receiver<()>> {
        (0..count).map(|_| queue.enqueue(source(from), holder.ticket())).collect()
    }

    /// Offers the connections of `holder`, from source 1, and returns how many it must close.
    fn offer_all(queue: &mut DialQueue<()>, holder: &Holder) -> usize {
        let before = holder.connections();
        for _ in 0..before {
            if queue.offer(source(1), holder, |_| 0, |_| true) {
                holder.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        before - holder.connections()
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_until_shares_are_equal() {
        let mut queue = DialQueue::default();
        let rich = holder(91);
        let poor = holder(10);
        let _own = enqueue(&mut queue, 1, &rich, 500);
        let _other = enqueue(&mut queue, 1, &poor, 100);
        assert_eq!(offer_all(&mut queue, &rich), 40);

        for _ in 0..40 {
            assert_eq!(queue.pop_recipient(|_| true).unwrap().ticket.0.holder.id(), poor.id());
            poor.0.fetch_add(1, Ordering::Relaxed);
        }

        assert_eq!(offer_all(&mut queue, &rich) + offer_all(&mut queue, &poor), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn remembers_transfers_to_emptied_lane() {
        let mut queue = DialQueue::default();
        let rich = holder(91);
        let poor = holder(10);

        for expected in [40, 0] {
            let _waiters = enqueue(&mut queue, 1, &poor, 100);
            assert_eq!(offer_all(&mut queue, &rich), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_one_connection_per_waiter() {
        let mut queue = DialQueue::default();
        let _waiters = enqueue(&mut queue, 1, &holder(0), 3);
        assert_eq!(offer_all(&mut queue, &holder(100)), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn serves_stalled_holders() {
        for (connections, timeout) in [(0, TURN_TIMEOUT), (50, STALL_TIMEOUT)] {
            let mut queue = DialQueue::default();
            let _waiters = enqueue(&mut queue, 1, &holder(connections), 2);
            assert_eq!(offer_all(&mut queue, &holder(1)), 0);

            tokio::time::advance(timeout).await;
            assert_eq!(offer_all(&mut queue, &holder(1)), 1);
            assert_eq!(offer_all(&mut queue, &holder(1)), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_holders_gain_source_nothing() {
        let mut queue = DialQueue::default();
        let _flood: Vec<_> = (0..100).map(|_| queue.enqueue(source(1), Ticket::default())).collect();
        let pool = holder(10);
        let _waiters = enqueue(&mut queue, 2, &pool, 100);
        let usage = |of| if of == source(1) { 90 } else { 10 };

        assert!(!queue.offer(source(2), &pool, usage, |_| true));
        assert!(!queue.offer(source(1), &holder(1), usage, |_| false), "source 2 is at its limit");
        assert_eq!((0..90).filter(|_| queue.offer(source(1), &holder(1), usage, |_| true)).count(), 40);

        let served: Vec<_> = (0..10).map(|_| queue.pop_next(|_| true).unwrap().source).collect();
        assert!(served.windows(2).all(|pair| pair[0] != pair[1]));
    }

    #[test]
    fn prunes_cancelled_waiters() {
        let mut queue = DialQueue::default();
        for from in 0..200 {
            enqueue(&mut queue, from, &holder(0), 5);
        }

        assert_eq!(queue.lanes.len(), 1);
        assert_eq!(offer_all(&mut queue, &holder(10)), 0);
        assert!(!queue.has_waiters() && queue.rotations.is_empty());
    }
}
