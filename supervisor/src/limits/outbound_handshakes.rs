//! Queues the outbound TLS handshakes of each caller and destination, so that a burst does not hold up other calls.
//!
//! A guest's connections are accepted in order, and their destinations are unknown until then. If each started its
//! handshake at once, a call behind a burst would wait for all of those handshakes. Instead, a destination that has
//! several dials in progress queues further ones. They wait until the guest's backlog has been accepted, which is cheap,
//! and then start one at a time, between the thread's other work.
//!
//! A queued dial waits only for this node's CPU, never for another dial to finish. A limit on concurrent handshakes would
//! cap the throughput to a distant host, and one hung replica would block the dials to the others.

use std::cell::RefCell;
use std::collections::HashMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::circuit_breaker::Destination;
use super::memory::uncharged;

/// Dials to one destination that a thread runs without queuing.
const MAX_UNQUEUED_DIALS: usize = 8;
/// Rounds of the thread's event loop between two queued handshakes, in which earlier ones make progress. They take
/// microseconds on an idle thread.
const ROUNDS_PER_TURN: usize = 4;
/// How long a backlog has priority over queued handshakes, which it would otherwise starve if it never emptied.
const MAX_BACKLOG_PRIORITY: Duration = Duration::from_secs(3);
/// Time after which a dial starts out of turn. Together with the dial's timeout, it is below the relay's 60 seconds.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(20);

/// The handshake queues of one thread, by the address of their [`Destination`], which belongs to one caller.
#[derive(Default)]
pub(crate) struct HandshakeQueues {
    by_destination: RefCell<HashMap<*const Destination, Rc<Mutex<()>>>>,
}

/// A guard that counts a dial as queued or in progress.
pub(crate) struct PendingDial<'a> {
    queues: &'a HandshakeQueues,
    destination: &'a Arc<Destination>,
    /// Locked by the first dial in the queue. Tokio's mutex is FIFO.
    turn: Rc<Mutex<()>>,
}

/// A signal that outbound connections of an endpoint are waiting to be accepted.
#[derive(Default)]
pub(crate) struct AcceptBacklog {
    /// `None` while the backlog is empty.
    priority_until: watch::Sender<Option<Instant>>,
}

impl HandshakeQueues {
    pub(crate) fn register<'a>(&'a self, destination: &'a Arc<Destination>) -> PendingDial<'a> {
        let mut queues = self.by_destination.borrow_mut();
        let turn = uncharged(|| Rc::clone(queues.entry(Arc::as_ptr(destination)).or_default()));
        PendingDial { queues: self, destination, turn }
    }
}

impl PendingDial<'_> {
    /// Returns whether the destination has so many dials that this one should wait for its turn.
    pub(crate) fn is_in_burst(&self) -> bool {
        self.dial_count() > MAX_UNQUEUED_DIALS
    }

    pub(crate) async fn wait_for_turn(&self, backlog: &AcceptBacklog) {
        let wait = async {
            let _turn = self.turn.lock().await;
            backlog.wait().await;

            for _ in 0..ROUNDS_PER_TURN {
                tokio::task::yield_now().await;
            }
        };

        if timeout(MAX_QUEUE_TIME, wait).await.is_err() {
            tracing::debug!("handshake queue is slow; dialing out of turn");
        }
    }

    fn dial_count(&self) -> usize {
        // The map has one reference.
        Rc::strong_count(&self.turn) - 1
    }
}

impl AcceptBacklog {
    /// Runs `accept`, and notes whether its connection was already waiting.
    pub(crate) async fn observe<T>(&self, accept: impl Future<Output = T>) -> T {
        let mut accept = pin!(accept);
        let Poll::Ready(connection) = futures_util::poll!(&mut accept) else {
            self.priority_until.send_if_modified(|until| until.take().is_some());
            return accept.await;
        };

        if self.priority_until.borrow().is_none() {
            self.priority_until.send_replace(Some(Instant::now() + MAX_BACKLOG_PRIORITY));
        }
        connection
    }

    /// Lets queued handshakes start before the current backlog is empty.
    pub(crate) fn end_priority(&self) {
        self.priority_until.send_modify(|until| *until = until.and(Some(Instant::now())));
    }

    /// Waits until the current backlog is empty or has lost its priority.
    async fn wait(&self) {
        let mut changes = self.priority_until.subscribe();
        let until = *changes.borrow_and_update();

        if let Some(until) = until.filter(|until| *until > Instant::now()) {
            let _elapsed = timeout_at(until, changes.changed()).await;
        }
    }
}

impl Drop for PendingDial<'_> {
    fn drop(&mut self) {
        if self.dial_count() == 1 {
            self.queues.by_destination.borrow_mut().remove(&Arc::as_ptr(self.destination));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;
    use crate::limits::circuit_breaker::CircuitBreakers;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the virtual time until 100 dials, none of which finishes, have had their turn while `acceptor` runs.
    async fn time_to_start(backlog: &AcceptBacklog, acceptor: impl Future<Output = ()>) -> Duration {
        let queues = HandshakeQueues::default();
        let destination = CircuitBreakers::default().get("a");
        let dials: Vec<_> = (0..100).map(|_| queues.register(&destination)).collect();

        let start = Instant::now();
        let turns = join_all(dials.iter().map(|dial| dial.wait_for_turn(backlog)));
        let (elapsed, ()) = tokio::join!(turns.map(|_| start.elapsed()), acceptor);
        elapsed
    }

    async fn nonempty_backlog() -> AcceptBacklog {
        let backlog = AcceptBacklog::default();
        backlog.observe(ready(())).await;
        backlog
    }

    #[test]
    fn queues_per_caller_and_destination() {
        let queues = HandshakeQueues::default();
        let caller = CircuitBreakers::default();
        let busy = caller.get("a");

        let dials: Vec<_> = (0..MAX_UNQUEUED_DIALS).map(|_| queues.register(&busy)).collect();
        assert!(!dials[0].is_in_burst());
        assert!(queues.register(&busy).is_in_burst());
        assert!(!queues.register(&caller.get("b")).is_in_burst());
        assert!(!queues.register(&CircuitBreakers::default().get("a")).is_in_burst());

        drop(dials);
        assert!(queues.by_destination.borrow().is_empty());
    }

    #[tokio::test]
    async fn bursts_take_turns() {
        let queues = HandshakeQueues::default();
        let caller = CircuitBreakers::default();
        let backlog = AcceptBacklog::default();

        let started = RefCell::new(String::new());
        let dial = async |name| {
            queues.register(&caller.get(name)).wait_for_turn(&backlog).await;
            started.borrow_mut().push_str(name);
        };

        join_all(["a", "a", "a", "b", "b"].map(dial)).await;
        assert_eq!(*started.borrow(), "ababa");
    }

    #[tokio::test(start_paused = true)]
    async fn hung_dials_delay_no_others() {
        assert_eq!(time_to_start(&AcceptBacklog::default(), ready(())).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn accepts_backlog_first() {
        let backlog = nonempty_backlog().await;
        let acceptor = async {
            sleep(SECOND).await;
            assert!(backlog.observe(pending::<()>()).now_or_never().is_none());
        };

        assert_eq!(time_to_start(&backlog, acceptor).await, SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn endless_backlog_loses_priority() {
        let backlog = nonempty_backlog().await;
        let acceptor = async {
            for _ in 0..10 {
                sleep(SECOND).await;
                backlog.observe(ready(())).await;
            }
        };

        assert_eq!(time_to_start(&backlog, acceptor).await, MAX_BACKLOG_PRIORITY);
    }

    #[tokio::test(start_paused = true)]
    async fn ended_priority_stays_ended() {
        let backlog = nonempty_backlog().await;
        let acceptor = async {
            sleep(SECOND).await;
            backlog.end_priority();
            backlog.observe(ready(())).await;
        };

        assert_eq!(time_to_start(&backlog, acceptor).await, SECOND);
    }
}
