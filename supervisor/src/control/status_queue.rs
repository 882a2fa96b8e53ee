//! Queue of statuses to report to the node agent. It stays bounded during agent outages and phase flapping.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use nova_proto::phase::{Phase, PhaseReason};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::sync::lock;

/// Maximum number of queued statuses per endpoint. The oldest is dropped first.
const MAX_PER_KEY: usize = 16;
/// Maximum number of queued statuses in total. Only a source that fabricates pods can reach it.
const MAX_TOTAL: usize = 65_536;

/// A status report for one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Pod UID as sent by the source, unvalidated.
    pub pod: String,
    pub generation: u64,
    pub phase: Phase,
    pub reason: PhaseReason,
    /// Human-readable description of `reason`.
    pub message: String,
    /// Connections currently open, or aborted at the end of a drain.
    pub open_connections: u32,
}

/// Pending statuses, kept in order per endpoint. Consecutive statuses with the same phase are coalesced and
/// rate-limited.
pub struct StatusQueue {
    min_interval: Duration,
    inner: Mutex<Inner>,
    notify: Notify,
}

/// Pod UID and generation.
type QueueKey = (String, u64);
/// Due time, with a sequence number to break ties.
type DueKey = (Instant, u64);

#[derive(Default)]
struct Inner {
    queues: HashMap<QueueKey, Queue>,
    /// Endpoints ordered by the due time of their first status.
    due: BTreeMap<DueKey, QueueKey>,
    sequence: u64,
    /// Total number of statuses across all queues.
    len: usize,
    /// Generation, phase and time of the last status sent for each pod, used to rate-limit repeats.
    last_sent: HashMap<String, (u64, Phase, Instant)>,
}

/// The statuses of one endpoint, each with its enqueue time.
struct Queue {
    due: DueKey,
    statuses: VecDeque<(Instant, Status)>,
}

impl StatusQueue {
    /// Creates a queue that emits statuses with the same phase at most once per `min_interval`.
    pub fn new(min_interval: Duration) -> Self {
        Self { min_interval, inner: Mutex::default(), notify: Notify::new() }
    }

    pub fn push(&self, status: Status) {
        lock(&self.inner).push(status, self.min_interval);
        self.notify.notify_one();
    }

    /// Discards pending statuses, because live endpoints report theirs again. `Drained` statuses are kept, as they are
    /// never repeated.
    pub fn reset(&self) {
        let mut inner = lock(&self.inner);
        let old = std::mem::take(&mut *inner);
        for (key, Queue { mut statuses, .. }) in old.queues {
            statuses.retain(|(_, status)| status.phase == Phase::Drained);
            inner.insert_queue(key, statuses, self.min_interval);
        }
    }

    /// Waits for the next due status.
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

    /// Pops a due status, or returns the time at which the first one becomes due.
    fn try_pop(&self) -> Result<Status, Option<Instant>> {
        let mut inner = lock(&self.inner);
        let earliest = inner.due.first_key_value().map(|((due, _), _)| *due);
        if earliest.is_none_or(|due| due > Instant::now()) {
            return Err(earliest);
        }
        inner.pop_first(self.min_interval).ok_or(None)
    }
}

impl Inner {
    fn push(&mut self, status: Status, min_interval: Duration) {
        let now = Instant::now();
        let key = (status.pod.clone(), status.generation);
        let mut statuses = self.remove_queue(&key);

        // The node agent already knows the phase of a delayed status, so replace it instead of queueing behind it.
        let is_delayed =
            statuses.back().is_some_and(|(queued_at, last)| self.due_time(*queued_at, last, min_interval) > now);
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

    /// Pops the earliest status, even if it is not yet due.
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

    /// Returns when `status` may be sent: immediately, unless it repeats the last reported phase.
    fn due_time(&self, queued_at: Instant, status: &Status, min_interval: Duration) -> Instant {
        match self.last_sent.get(&status.pod) {
            Some((generation, phase, sent_at)) if *generation == status.generation && *phase == status.phase => {
                *sent_at + min_interval
            }
            _ => queued_at,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(pod: &str, phase: Phase, message: &str) -> Status {
        let pod = pod.into();
        let message = message.into();
        Status { pod, generation: 1, phase, reason: PhaseReason::Normal, message, open_connections: 0 }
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
        assert!(drain(&queue).is_empty(), "repeated phase should be rate-limited");

        queue.push(status("b", Phase::Waiting, "1"));
        assert_eq!(drain(&queue), [("b".into(), Phase::Waiting, "1".into())], "other endpoints should not be delayed");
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
