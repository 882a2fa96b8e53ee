//! Syscalls held for operator approval on a dev node with `[node] hold`. Production nodes never hold syscalls.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use nova_audit::SyscallEvent;
use nova_proto::ids::WorkloadKey;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The syscalls currently awaiting approval.
pub(crate) struct ApprovalQueue {
    /// How long a syscall is held. `None` disables holding.
    pub(crate) hold_timeout: Option<Duration>,
    state: Mutex<State>,
}

struct State {
    /// The most recently assigned ID.
    last_id: u64,
    calls: BTreeMap<u64, (HeldCall, oneshot::Sender<bool>)>,
}

/// A held syscall, as shown on the admin socket.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct HeldCall {
    /// The ID to pass to `allow` or `deny`.
    pub(crate) id: u64,
    pub(crate) since: String,
    pub(crate) workload: String,
    pub(crate) tenant: String,
    #[serde(flatten)]
    pub(crate) event: SyscallEvent,
}

/// A guard that removes a syscall from the queue on drop.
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
    pub(crate) fn new(hold_timeout: Option<Duration>) -> Self {
        // Seed IDs from the clock, so that an approval for an ID from before a restart cannot match a different
        // syscall.
        let now_millis = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let last_id = u64::try_from(now_millis).unwrap_or_default();
        Self { hold_timeout, state: Mutex::new(State { last_id, calls: BTreeMap::new() }) }
    }

    /// Waits for an operator's verdict. A timeout counts as a denial.
    pub(crate) async fn wait_for_approval(&self, workload: WorkloadKey, event: SyscallEvent) -> bool {
        let (tx, rx) = oneshot::channel();
        let _guard = QueueGuard { queue: self, id: self.enqueue(workload, event, tx) };
        matches!(timeout(self.hold_timeout.unwrap_or_default(), rx).await, Ok(Ok(true)))
    }

    /// Returns the held syscalls, oldest first.
    pub(crate) fn calls(&self) -> Vec<HeldCall> {
        self.state().calls.values().map(|(call, _)| call.clone()).collect()
    }

    /// Delivers an operator's verdict, returning whether the syscall was still waiting.
    pub(crate) fn resolve(&self, id: u64, allow: bool) -> bool {
        let entry = self.state().calls.remove(&id);
        entry.is_some_and(|(_, tx)| tx.send(allow).is_ok())
    }

    fn enqueue(&self, workload: WorkloadKey, event: SyscallEvent, tx: oneshot::Sender<bool>) -> u64 {
        let mut state = self.state();
        state.last_id += 1;
        let id = state.last_id;
        let since = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let tenant = workload.tenant.into();
        let workload = workload.name.into();
        state.calls.insert(id, (HeldCall { id, since, workload, tenant, event }, tx));
        id
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Each update is a single map operation, so poisoning is harmless.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
