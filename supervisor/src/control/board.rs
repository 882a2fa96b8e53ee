//! Statuses that novalet has yet to be told. Bounded, however long novalet is away and however often phases change.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::why::{Phase, PhaseReason};

/// Statuses that may wait for one endpoint; the oldest goes first.
const MAX_PER_KEY: usize = 16;
/// Statuses that may wait in all: reached only by a source that invents pods.
const MAX_TOTAL: usize = 65_536;

/// One acknowledgement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Pod uid as the source sent it.
    pub pod: String,
    /// Its generation.
    pub generation: u64,
    /// How far the endpoint is.
    pub phase: Phase,
    /// Why it is in this phase.
    pub reason: PhaseReason,
    /// The reason in words.
    pub message: String,
    /// Connections open now, or cut at the end of a drain.
    pub open_connections: u32,
}

/// The statuses that wait. Statuses of one endpoint keep their order; a second status of the same phase replaces the one
/// that waits, and is held back for a moment after the one before.
pub struct StatusQueue {
    min_interval: Duration,
    inner: Mutex<Inner>,
    notify: Notify,
}

/// Pod and generation.
type QueueKey = (String, u64);
/// When something is due; the number keeps what is due at one moment apart.
type DueKey = (Instant, u64);

#[derive(Default)]
struct Inner {
    queues: HashMap<QueueKey, Queue>,
    /// Whose first status is due when.
    due: BTreeMap<DueKey, QueueKey>,
    sequence: u64,
    /// Statuses in all queues.
    len: usize,
    /// What was last taken per pod, for the gap between statuses of one phase.
    last_sent: HashMap<String, (u64, Phase, Instant)>,
}

/// The statuses of one endpoint, each with the time when it came.
struct Queue {
    due: DueKey,
    statuses: VecDeque<(Instant, Status)>,
}

impl StatusQueue {
    /// A board that lets `gap` pass between two statuses of one phase.
    #[must_use]
    pub fn new(min_interval: Duration) -> Self {
        Self { min_interval, inner: Mutex::default(), notify: Notify::new() }
    }

    /// Adds a status.
    pub fn push(&self, status: Status) {
        self.lock().push(status, self.min_interval);
        self.notify.notify_one();
    }

    /// Forgets the statuses that wait, since live endpoints tell theirs again. `Drained` is kept: nobody repeats that.
    pub fn reset(&self) {
        let mut inner = self.lock();
        let old = std::mem::take(&mut *inner);
        for (key, Queue { mut statuses, .. }) in old.queues {
            statuses.retain(|(_, status)| status.phase == Phase::Drained);
            inner.insert_queue(key, statuses, self.min_interval);
        }
    }

    /// The next status that is due.
    pub async fn next(&self) -> Status {
        loop {
            let wait = match self.try_pop() {
                Ok(status) => return status,
                Err(wait) => wait,
            };
            let notified = self.notify.notified();
            match wait {
                Some(until) => tokio::select! { () = notified => {} () = tokio::time::sleep_until(until) => {} },
                None => notified.await,
            }
        }
    }

    /// A status that is due, or when the first one will be.
    fn try_pop(&self) -> Result<Status, Option<Instant>> {
        let mut inner = self.lock();
        let earliest = inner.due.first_key_value().map(|((due, _), _)| *due);
        if earliest.is_none_or(|due| due > Instant::now()) {
            return Err(earliest);
        }
        inner.pop_first(self.min_interval).ok_or(None)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn push(&mut self, status: Status, min_interval: Duration) {
        let (now, key) = (Instant::now(), (status.pod.clone(), status.generation));
        let mut statuses = self.remove_queue(&key);
        // novalet knows the phase of a held status already, so the new one must not wait for it.
        let is_delayed = statuses.back().is_some_and(|(queued_at, last)| self.due_time(*queued_at, last, min_interval) > now);
        match statuses.back_mut() {
            Some((_, last)) if is_delayed || last.phase == status.phase => *last = status,
            _ => {
                if statuses.len() >= MAX_PER_KEY {
                    statuses.pop_front();
                }
                statuses.push_back((now, status));
            }
        }
        self.insert_queue(key, statuses, min_interval);
        if self.len > MAX_TOTAL {
            self.pop_first(min_interval);
        }
    }

    /// Takes the status that is due first, also if that is not yet.
    fn pop_first(&mut self, min_interval: Duration) -> Option<Status> {
        let key = self.due.first_key_value()?.1.clone();
        let mut statuses = self.remove_queue(&key);
        let (_, status) = statuses.pop_front()?;
        if status.phase == Phase::Drained {
            self.last_sent.remove(&status.pod);
        } else {
            self.last_sent.insert(status.pod.clone(), (status.generation, status.phase, Instant::now()));
        }
        self.insert_queue(key, statuses, min_interval);
        Some(status)
    }

    fn remove_queue(&mut self, key: &QueueKey) -> VecDeque<(Instant, Status)> {
        let Some(Queue { due, statuses }) = self.queues.remove(key) else { return VecDeque::new() };
        self.due.remove(&due);
        self.len -= statuses.len();
        statuses
    }

    fn insert_queue(&mut self, key: QueueKey, statuses: VecDeque<(Instant, Status)>, min_interval: Duration) {
        let Some((queued_at, first)) = statuses.front() else { return };
        self.sequence += 1;
        let due = (self.due_time(*queued_at, first, min_interval), self.sequence);
        self.len += statuses.len();
        self.due.insert(due, key.clone());
        self.queues.insert(key, Queue { due, statuses });
    }

    /// When a status may be told: at once, unless one of its phase was told a moment ago.
    fn due_time(&self, queued_at: Instant, status: &Status, min_interval: Duration) -> Instant {
        match self.last_sent.get(&status.pod) {
            Some((generation, phase, sent_at)) if *generation == status.generation && *phase == status.phase => *sent_at + min_interval,
            _ => queued_at,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(pod: &str, phase: Phase, message: &str) -> Status {
        Status { pod: pod.into(), generation: 1, phase, reason: PhaseReason::Normal, message: message.into(), open_connections: 0 }
    }

    fn drain(queue: &StatusQueue) -> Vec<(String, Phase, String)> {
        std::iter::from_fn(|| queue.try_pop().ok()).map(|s| (s.pod, s.phase, s.message)).collect()
    }

    #[test]
    fn coalesces_repeated_phase() {
        let queue = StatusQueue::new(Duration::from_secs(60));
        for message in ["1", "2", "3"] {
            queue.push(status("a", Phase::Waiting, message));
        }
        assert_eq!(drain(&queue), [("a".into(), Phase::Waiting, "3".into())]);
        queue.push(status("a", Phase::Waiting, "4"));
        assert!(drain(&queue).is_empty(), "held back for the gap");
        queue.push(status("b", Phase::Waiting, "1"));
        assert_eq!(drain(&queue), [("b".into(), Phase::Waiting, "1".into())], "another endpoint is not held");
    }

    #[test]
    fn sends_phase_changes_in_order() {
        let queue = StatusQueue::new(Duration::from_millis(40));
        queue.push(status("a", Phase::Waiting, "1"));
        assert_eq!(drain(&queue).len(), 1);
        queue.push(status("a", Phase::SvidReady, "2"));
        queue.push(status("a", Phase::Healthy, "3"));
        let phases: Vec<_> = drain(&queue).into_iter().map(|(_, phase, _)| phase).collect();
        assert_eq!(phases, [Phase::SvidReady, Phase::Healthy]);
    }

    #[test]
    fn phase_change_replaces_delayed_repeat() {
        let queue = StatusQueue::new(Duration::from_secs(60));
        queue.push(status("a", Phase::Waiting, "1"));
        assert_eq!(drain(&queue).len(), 1);
        queue.push(status("a", Phase::Waiting, "2"));
        queue.push(status("a", Phase::SvidReady, "3"));
        assert_eq!(drain(&queue), [("a".into(), Phase::SvidReady, "3".into())]);
    }

    #[test]
    fn bounds_queue_of_flapping_endpoint() {
        let queue = StatusQueue::new(Duration::ZERO);
        for n in 0..10_000 {
            let phase = if n % 2 == 0 { Phase::Serving } else { Phase::Unhealthy };
            queue.push(status("a", phase, &n.to_string()));
        }
        let sent = drain(&queue);
        assert_eq!(sent.len(), MAX_PER_KEY);
        assert_eq!(sent.last().map(|(_, _, message)| message.as_str()), Some("9999"));
    }

    #[test]
    fn reset_keeps_only_drained() {
        let queue = StatusQueue::new(Duration::ZERO);
        queue.push(status("a", Phase::Serving, ""));
        queue.push(status("b", Phase::Drained, ""));
        queue.reset();
        assert_eq!(drain(&queue), [("b".into(), Phase::Drained, String::new())]);
    }
}
