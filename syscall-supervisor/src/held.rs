//! Calls that wait for somebody's word, on a dev node with `[node] hold`. In production no call waits for people.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::event::AuditEvent;

/// The calls that wait now.
pub(crate) struct ApprovalQueue {
    /// How long each does; none: no call waits.
    hold_timeout: Option<Duration>,
    state: Mutex<State>,
}

struct State {
    /// The id that was given last.
    last_id: u64,
    calls: BTreeMap<u64, (HeldCall, oneshot::Sender<bool>)>,
}

/// A call that waits, for people.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct HeldCall {
    /// For `allow` and `deny`.
    pub(crate) id: u64,
    pub(crate) since: String,
    pub(crate) workload: String,
    #[serde(flatten)]
    pub(crate) event: AuditEvent,
}

/// Takes a call off the list, however its waiting ends.
struct QueueGuard<'a> {
    queue: &'a ApprovalQueue,
    id: u64,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.queue.state().calls.remove(&self.id);
    }
}

impl ApprovalQueue {
    /// None yet.
    pub(crate) fn new(hold_timeout: Option<Duration>) -> Self {
        // Ids begin with the time, so that a word on a call from before a restart lets no other call go on.
        let now_millis = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let last_id = u64::try_from(now_millis).unwrap_or_default();
        Self { hold_timeout, state: Mutex::new(State { last_id, calls: BTreeMap::new() }) }
    }

    /// How long a call waits; none: no call does.
    pub(crate) fn hold_timeout(&self) -> Option<Duration> {
        self.hold_timeout
    }

    /// Waits for somebody's word. Silence is a no.
    pub(crate) async fn wait_for_approval(&self, workload: &str, event: AuditEvent) -> bool {
        let (tx, rx) = oneshot::channel();
        let guard = QueueGuard { queue: self, id: self.enqueue(workload, event, tx) };
        let verdict = timeout(self.hold_timeout.unwrap_or_default(), rx).await;
        drop(guard);
        matches!(verdict, Ok(Ok(true)))
    }

    /// All of them, the first one first.
    pub(crate) fn calls(&self) -> Vec<HeldCall> {
        self.state().calls.values().map(|(call, _)| call.clone()).collect()
    }

    /// Gives somebody's word. Whether the call was still waiting for it.
    pub(crate) fn resolve(&self, id: u64, allow: bool) -> bool {
        let entry = self.state().calls.remove(&id);
        entry.is_some_and(|(_, tx)| tx.send(allow).is_ok())
    }

    fn enqueue(&self, workload: &str, event: AuditEvent, tx: oneshot::Sender<bool>) -> u64 {
        let mut state = self.state();
        state.last_id += 1;
        let id = state.last_id;
        let since = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        state.calls.insert(id, (HeldCall { id, since, workload: workload.to_owned(), event }, tx));
        id
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Each change is one call on the map: a panic elsewhere leaves it whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
