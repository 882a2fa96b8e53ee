//! The endpoint table: what supervisors have been told, and what they answered.
//!
//! Sans-io: sessions are bounded channels. A session gets a snapshot when it joins and deltas after it, with a revision
//! that only grows; a session that does not read is ended, and gets a fresh snapshot when it comes back.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Endpoint, EndpointKey, EndpointStatus, EndpointUpdate, Hello, Phase, Snapshot, State};
use tokio::sync::{mpsc, watch};

/// Updates that may wait for a slow supervisor before its session is ended.
const SESSION_QUEUE_LEN: usize = 1024;

/// One supervisor instance: the slots of the shared one, or of one dedicated workload.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotKey {
    /// Workload of a dedicated instance; empty for the shared one.
    pub dedicated: String,
    /// 0 is slot A, 1 is slot B.
    pub slot: u32,
}

/// Handle of a joined session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(u64);

/// What is known about a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotInfo {
    /// Name that the instance gave itself.
    pub instance: String,
    /// Its version.
    pub version: String,
    /// Bundle revision at the time of its hello.
    pub bundle_revision: String,
    /// Highest revision that it applied in its present session.
    pub applied: u64,
    /// Whether it is connected now.
    pub live: bool,
}

/// Answer of one slot about one endpoint.
#[derive(Debug, Clone, PartialEq)]
pub struct SlotEndpointStatus {
    /// Who answered.
    pub slot: SlotKey,
    /// Whether that slot is connected now.
    pub live: bool,
    /// Its last answer for the generation asked for, if any.
    pub status: Option<EndpointStatus>,
}

/// The table. Cheap to share behind an `Arc`; no call waits.
#[derive(Debug)]
pub struct EndpointTable {
    inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

#[derive(Debug)]
struct Inner {
    epoch: u64,
    revision: u64,
    endpoints: BTreeMap<String, Endpoint>,
    sessions: BTreeMap<SessionId, Session>,
    slots: BTreeMap<SlotKey, SlotInfo>,
    acks: BTreeMap<(String, SlotKey), EndpointStatus>,
    next_session: u64,
}

#[derive(Debug)]
struct Session {
    key: SlotKey,
    updates: mpsc::Sender<EndpointUpdate>,
}

impl EndpointTable {
    /// An empty table of `epoch`. A restarted agent must take a higher epoch than the one before.
    #[must_use]
    pub fn new(epoch: u64) -> Self {
        let inner = Inner {
            epoch,
            revision: 1,
            endpoints: BTreeMap::new(),
            sessions: BTreeMap::new(),
            slots: BTreeMap::new(),
            acks: BTreeMap::new(),
            next_session: 0,
        };
        Self { inner: Mutex::new(inner), changed: watch::Sender::new(0) }
    }

    /// Adds or replaces an endpoint and tells every session that may see it.
    pub fn upsert(&self, endpoint: Endpoint) {
        let mut inner = self.lock();
        if endpoint.state() == State::Draining {
            // Whoever refused a change goes on with what was before it: only the answer to this says that nothing is held.
            inner.acks.retain(|(uid, _), status| *uid != endpoint.pod_uid || status.phase() != Phase::Rejected);
        }
        let previous = inner.endpoints.insert(endpoint.pod_uid.clone(), endpoint.clone());
        inner.revision += 1;
        inner.publish(|key| {
            if is_visible(key, &endpoint) {
                return Some(Op::Upsert(endpoint.clone()));
            }
            previous.as_ref().filter(|old| is_visible(key, old)).map(|old| Op::Remove(endpoint_key(old)))
        });
        drop(inner);
        self.notify();
    }

    /// Removes an endpoint if its generation is still the one in the table; says whether it was.
    pub fn remove(&self, pod_uid: &str, generation: u64) -> bool {
        let mut inner = self.lock();
        if inner.endpoints.get(pod_uid).is_none_or(|endpoint| endpoint.generation != generation) {
            return false;
        }
        let Some(old) = inner.endpoints.remove(pod_uid) else { return false };
        inner.revision += 1;
        inner.publish(|key| is_visible(key, &old).then(|| Op::Remove(endpoint_key(&old))));
        inner.acks.retain(|(uid, _), _| uid != pod_uid);
        drop(inner);
        self.notify();
        true
    }

    /// Starts a session: the first update is the snapshot. An older session of the same slot ends.
    pub fn join(&self, hello: Hello) -> (SessionId, mpsc::Receiver<EndpointUpdate>) {
        let key = SlotKey { dedicated: hello.dedicated_workload, slot: hello.slot };
        let (updates, receiver) = mpsc::channel(SESSION_QUEUE_LEN);
        let mut inner = self.lock();
        let previous_count = inner.live_slots(&key);
        inner.sessions.retain(|_, session| session.key != key);
        let info = SlotInfo {
            instance: hello.instance,
            version: hello.version,
            bundle_revision: hello.bundle_revision,
            applied: 0,
            live: true,
        };
        inner.slots.insert(key.clone(), info);
        inner.acks.retain(|(_, slot), _| *slot != key);
        inner.next_session += 1;
        let id = SessionId(inner.next_session);
        inner.sessions.insert(id, Session { key: key.clone(), updates: updates.clone() });
        if inner.live_slots(&key) == previous_count {
            let _ = updates.try_send(inner.snapshot(&key));
        } else {
            inner.publish_slot_count(&key);
        }
        drop(inner);
        self.notify();
        (id, receiver)
    }

    /// Ends a session. What the slot last said is kept.
    pub fn leave(&self, id: SessionId) {
        let mut inner = self.lock();
        inner.close_sessions(&[id]);
        drop(inner);
        self.notify();
    }

    /// Notes what a session says about an endpoint. Answers about an unknown endpoint or another generation are dropped.
    pub fn acknowledge(&self, id: SessionId, status: EndpointStatus) {
        let mut inner = self.lock();
        let Some(key) = inner.sessions.get(&id).map(|session| session.key.clone()) else { return };
        let current = inner.endpoints.get(&status.pod_uid).is_some_and(|endpoint| endpoint.generation == status.generation);
        if current {
            inner.acks.insert((status.pod_uid.clone(), key), status);
        }
        drop(inner);
        self.notify();
    }

    /// Notes the revision that a session applied.
    pub fn record_applied(&self, id: SessionId, revision: u64) {
        let mut inner = self.lock();
        let highest = inner.revision;
        if let Some(key) = inner.sessions.get(&id).map(|session| session.key.clone())
            && let Some(info) = inner.slots.get_mut(&key)
        {
            info.applied = info.applied.max(revision.min(highest));
        }
        drop(inner);
        self.notify();
    }

    /// What the supervisors of one workload serve; those that all others share when `dedicated` is empty.
    #[must_use]
    pub fn endpoints_for(&self, dedicated: &str) -> Vec<Endpoint> {
        self.lock().visible_to(&SlotKey { dedicated: dedicated.to_owned(), slot: 0 })
    }

    /// What each slot that may see the endpoint says about this generation of it.
    #[must_use]
    pub fn statuses(&self, pod_uid: &str, generation: u64) -> Vec<SlotEndpointStatus> {
        let inner = self.lock();
        let Some(endpoint) = inner.endpoints.get(pod_uid) else { return Vec::new() };
        let slots = inner.slots.iter().filter(|(key, _)| is_visible(key, endpoint));
        slots
            .map(|(key, info)| SlotEndpointStatus {
                slot: key.clone(),
                live: info.live,
                status: inner
                    .acks
                    .get(&(pod_uid.to_owned(), key.clone()))
                    .filter(|status| status.generation == generation)
                    .cloned(),
            })
            .collect()
    }

    /// Whether at least one live slot reached one of `phases`.
    #[must_use]
    pub fn any_reached(&self, pod_uid: &str, generation: u64, phases: &[Phase]) -> bool {
        self.statuses(pod_uid, generation).iter().any(|slot| slot.live && slot.is_in(phases))
    }

    /// Whether nobody holds connections of this generation any more: every slot that ever joined said DRAINED, or refused
    /// the endpoint. A slot that is away may still serve, so it counts as not drained.
    #[must_use]
    pub fn is_drained(&self, pod_uid: &str, generation: u64) -> bool {
        self.statuses(pod_uid, generation).iter().all(|slot| slot.is_in(&[Phase::Drained, Phase::Rejected]))
    }

    /// Notes a slot that serves what an agent before us has told it, and has not called us yet.
    pub fn register_disconnected(&self, key: SlotKey) {
        self.lock().slots.entry(key).or_default();
    }

    /// The slots seen so far.
    #[must_use]
    pub fn slots(&self) -> BTreeMap<SlotKey, SlotInfo> {
        self.lock().slots.clone()
    }

    /// Epoch and revision.
    #[must_use]
    pub fn version(&self) -> (u64, u64) {
        let inner = self.lock();
        (inner.epoch, inner.revision)
    }

    /// Wakes up after every change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    fn notify(&self) {
        self.changed.send_modify(|count| *count += 1);
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Every change under the lock is complete before anything can panic, so a poisoned table is still consistent.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn visible_to(&self, key: &SlotKey) -> Vec<Endpoint> {
        self.endpoints.values().filter(|endpoint| is_visible(key, endpoint)).cloned().collect()
    }

    fn snapshot(&self, key: &SlotKey) -> EndpointUpdate {
        self.update(Op::Snapshot(Snapshot { endpoints: self.visible_to(key) }), key)
    }

    fn update(&self, op: Op, to: &SlotKey) -> EndpointUpdate {
        let live_slots = self.live_slots(to);
        EndpointUpdate { op: Some(op), revision: self.revision, epoch: self.epoch, live_slots }
    }

    /// How many sessions serve the same endpoints as `key`.
    fn live_slots(&self, key: &SlotKey) -> u32 {
        let count = self.sessions.values().filter(|session| session.key.dedicated == key.dedicated).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Tells everybody who serves the same endpoints as `key` how many they are now, with a snapshot: it changes nothing else.
    fn publish_slot_count(&mut self, key: &SlotKey) {
        self.revision += 1;
        let peers = self.sessions.iter().filter(|(_, session)| session.key.dedicated == key.dedicated);
        let overflowed: Vec<SessionId> = peers
            .filter(|(_, session)| session.updates.try_send(self.snapshot(&session.key)).is_err())
            .map(|(id, _)| *id)
            .collect();
        self.close_sessions(&overflowed);
    }

    /// Ends sessions, and tells those who are left.
    fn close_sessions(&mut self, sessions: &[SessionId]) {
        for id in sessions {
            let Some(session) = self.sessions.remove(id) else { continue };
            if let Some(info) = self.slots.get_mut(&session.key) {
                info.live = false;
            }
            // The supervisor of a workload that is not here any more does not come back.
            let is_needed = self.endpoints.values().any(|endpoint| is_visible(&session.key, endpoint));
            if !session.key.dedicated.is_empty() && !is_needed {
                self.slots.remove(&session.key);
            }
            self.publish_slot_count(&session.key);
        }
    }

    /// Sends each session its own view of one change and ends the sessions whose queue is full.
    fn publish(&mut self, op_for: impl Fn(&SlotKey) -> Option<Op>) {
        let overflowed: Vec<SessionId> = self
            .sessions
            .iter()
            .filter(|(_, session)| {
                op_for(&session.key).is_some_and(|op| session.updates.try_send(self.update(op, &session.key)).is_err())
            })
            .map(|(id, _)| *id)
            .collect();
        self.close_sessions(&overflowed);
    }
}

impl SlotEndpointStatus {
    fn is_in(&self, phases: &[Phase]) -> bool {
        self.status.as_ref().is_some_and(|status| phases.contains(&status.phase()))
    }
}

/// A dedicated instance sees its own workload and nothing else; the shared one never sees dedicated workloads.
fn is_visible(key: &SlotKey, endpoint: &Endpoint) -> bool {
    if endpoint.isolation == "dedicated" { key.dedicated == endpoint.workload_id } else { key.dedicated.is_empty() }
}

fn endpoint_key(endpoint: &Endpoint) -> EndpointKey {
    EndpointKey { pod_uid: endpoint.pod_uid.clone(), generation: endpoint.generation }
}

#[cfg(test)]
mod tests;
