//! The recent events of a server's containers.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use nova_local_api::EventKind;

use super::records::ContainerRecord;
use super::table::lock;

/// The number of events that are kept for `since` and for slow clients.
const MAX_EVENTS: usize = 1024;
/// Time after which a waiting thread checks whether its client is still there.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A change to a container.
#[derive(Clone)]
pub(crate) struct ContainerEvent {
    /// Unix milliseconds.
    pub(crate) time: u64,
    pub(crate) container: Arc<ContainerRecord>,
    pub(crate) kind: EventKind,
}

/// A bounded log that any number of threads can follow.
#[derive(Default)]
pub(crate) struct EventLog {
    history: Mutex<History>,
    changed: Condvar,
}

#[derive(Default)]
struct History {
    recent: VecDeque<ContainerEvent>,
    /// The number of events so far, including discarded ones.
    count: usize,
}

impl EventLog {
    pub(crate) fn push(&self, event: ContainerEvent) {
        let mut history = lock(&self.history);
        if history.recent.len() == MAX_EVENTS {
            history.recent.pop_front();
        }

        history.recent.push_back(event);
        history.count += 1;
        self.changed.notify_all();
    }

    /// Returns the position of the next event. That of the first is 0.
    pub(crate) fn end(&self) -> usize {
        lock(&self.history).count
    }

    /// Returns the events from `position` on, and advances it. If there are none, it waits up to a second for one.
    pub(crate) fn wait(&self, position: &mut usize) -> Vec<ContainerEvent> {
        let waited = self.changed.wait_timeout_while(lock(&self.history), WAIT_TIMEOUT, |it| it.count == *position);
        let (history, _) = waited.unwrap_or_else(PoisonError::into_inner);

        let seen = history.recent.len().saturating_sub(history.count - *position);
        *position = history.count;
        history.recent.iter().skip(seen).cloned().collect()
    }
}
