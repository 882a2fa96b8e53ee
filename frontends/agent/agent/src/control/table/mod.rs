//! The endpoint table: the state published to supervisors and their acknowledgements.
//!
//! The table does no I/O, and each session is a bounded channel. A session receives a snapshot on joining, then deltas
//! with increasing revisions. A session that falls behind is closed and receives a new snapshot when it reconnects.

mod addresses;
mod reload;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Mutex;

use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Endpoint, EndpointKey, EndpointStatus, EndpointUpdate, Hello, Phase, Snapshot, State};
use tokio::sync::{mpsc, watch};

pub use self::addresses::ServiceChanges;
use self::addresses::{AddressFeed, AddressTable};
pub use self::reload::BundleRejected;
use crate::lock;

/// Number of updates queued for a slow supervisor before its session is closed.
const SESSION_QUEUE_LEN: usize = 1024;

/// Identifies a slot of the shared supervisor or of a dedicated one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotKey {
    /// Workload of a dedicated instance, as `TENANT/NAME` or `NAME`, or empty for the shared supervisor.
    pub dedicated: String,
    /// 0 is slot A, 1 is slot B.
    pub slot: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(u64);

/// The last known state of a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotInfo {
    /// Instance name from the hello.
    pub instance: String,
    /// Supervisor version from the hello.
    pub version: String,
    /// Policy bundle revision from the hello.
    pub bundle_revision: String,
    /// Highest table revision applied in the current session.
    pub applied: u64,
    /// Whether the slot is connected.
    pub live: bool,
}

/// One slot's acknowledgement of one endpoint.
#[derive(Debug, Clone, PartialEq)]
pub struct SlotEndpointStatus {
    pub slot: SlotKey,
    /// Whether the slot is connected.
    pub live: bool,
    /// The slot's latest status for the requested generation, if any.
    pub status: Option<EndpointStatus>,
}

/// The endpoint table, shared through an `Arc`. No method waits for I/O.
#[derive(Debug)]
pub struct EndpointTable {
    inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Inner {
    epoch: u64,
    revision: u64,
    endpoints: BTreeMap<String, Endpoint>,
    addresses: AddressTable,
    node_addresses: Option<proto::NodeAddresses>,
    sessions: BTreeMap<SessionId, Session>,
    slots: BTreeMap<SlotKey, SlotInfo>,
    acks: BTreeMap<(String, SlotKey), EndpointStatus>,
    next_session: u64,
    /// By pod UID.
    pod_watchers: BTreeMap<String, watch::Sender<()>>,
    session_watchers: watch::Sender<()>,
}

#[derive(Debug)]
struct Session {
    key: SlotKey,
    addresses: AddressFeed,
    /// The latest answer to a `Reload`, or `None` if the supervisor does not accept that operation.
    reloaded: Option<watch::Sender<proto::Reloaded>>,
    updates: mpsc::Sender<EndpointUpdate>,
    /// The revision of the last delta that was queued.
    last_delta: Cell<u64>,
}

impl EndpointTable {
    /// Creates an empty table. A restarted agent must use a higher `epoch` than its predecessor.
    pub fn new(epoch: u64) -> Self {
        let inner = Inner { epoch, revision: 1, ..Inner::default() };
        Self { inner: Mutex::new(inner), changed: watch::Sender::new(0) }
    }

    /// Adds or replaces an endpoint and publishes it to every session that may see it.
    pub fn upsert(&self, endpoint: Endpoint) {
        let mut inner = lock(&self.inner);
        if endpoint.state() == State::Draining {
            // A slot that rejected an update still serves the previous version. Only a rejection of this update shows
            // that it holds no connections.
            inner.acks.retain(|(uid, _), status| *uid != endpoint.pod_uid || status.phase() != Phase::Rejected);
        }

        let previous = inner.endpoints.insert(endpoint.pod_uid.clone(), endpoint.clone());
        inner.announce(&endpoint.pod_uid, previous.as_ref());
        inner.notify_pod(&endpoint.pod_uid);
        inner.revision += 1;

        inner.publish(|Session { key, .. }| {
            if is_visible(key, &endpoint) {
                return Some(Op::Upsert(endpoint.clone()));
            }
            match &previous {
                Some(old) if is_visible(key, old) => Some(Op::Remove(endpoint_key(old))),
                _ => None,
            }
        });

        drop(inner);
        self.notify();
    }

    /// Removes an endpoint if its generation matches, and returns whether it did.
    pub fn remove(&self, pod_uid: &str, generation: u64) -> bool {
        let mut inner = lock(&self.inner);
        if inner.endpoints.get(pod_uid).is_none_or(|endpoint| endpoint.generation != generation) {
            return false;
        }

        let Some(old) = inner.endpoints.remove(pod_uid) else { return false };
        inner.revision += 1;
        inner.publish(|Session { key, .. }| is_visible(key, &old).then(|| Op::Remove(endpoint_key(&old))));
        inner.announce(pod_uid, Some(&old));
        inner.acks.retain(|(uid, _), _| uid != pod_uid);
        inner.notify_pod(pod_uid);

        drop(inner);
        self.notify();
        true
    }

    /// Starts a session, replacing any existing one for the same slot. The first update is a snapshot.
    pub fn join(&self, hello: Hello) -> (SessionId, mpsc::Receiver<EndpointUpdate>) {
        let key = SlotKey { dedicated: hello.dedicated_workload, slot: hello.slot };
        let (updates, receiver) = mpsc::channel(SESSION_QUEUE_LEN);

        let mut inner = lock(&self.inner);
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
        let reloaded = hello.accepts_reload.then(watch::Sender::default);
        let session = Session {
            key: key.clone(),
            addresses: AddressFeed::default(),
            reloaded,
            updates: updates.clone(),
            last_delta: Cell::new(0),
        };
        inner.sessions.insert(id, session);
        inner.notify_session(&key);

        if inner.live_slots(&key) == previous_count {
            let _ = updates.try_send(inner.snapshot(&key));
        } else {
            inner.publish_slot_count(&key);
        }
        inner.send_addresses();

        drop(inner);
        self.notify();
        (id, receiver)
    }

    /// Closes a session. The slot's acknowledgements are retained.
    pub(crate) fn leave(&self, id: SessionId) {
        lock(&self.inner).close_sessions(&[id]);
        self.notify();
    }

    /// Records a session's status for an endpoint. Statuses for unknown endpoints or other generations are ignored.
    pub(crate) fn acknowledge(&self, id: SessionId, status: EndpointStatus) {
        let mut inner = lock(&self.inner);
        let Some(key) = inner.sessions.get(&id).map(|session| session.key.clone()) else { return };
        let current =
            inner.endpoints.get(&status.pod_uid).is_some_and(|endpoint| endpoint.generation == status.generation);
        if current {
            inner.notify_pod(&status.pod_uid);
            inner.acks.insert((status.pod_uid.clone(), key), status);
        }

        drop(inner);
        self.notify();
    }

    /// Records the revision that a session has applied.
    pub(crate) fn record_applied(&self, id: SessionId, revision: u64) {
        let mut inner = lock(&self.inner);
        let highest = inner.revision;
        if let Some(key) = inner.sessions.get(&id).map(|session| session.key.clone())
            && let Some(info) = inner.slots.get_mut(&key)
        {
            info.applied = info.applied.max(revision.min(highest));
        }
        inner.continue_addresses(id, revision);

        drop(inner);
        self.notify();
    }

    /// Returns the endpoints of one workload's supervisors, or of the shared supervisor if `dedicated` is empty.
    pub(crate) fn endpoints_for(&self, dedicated: &str) -> Vec<Endpoint> {
        lock(&self.inner).visible_to(&SlotKey { dedicated: dedicated.to_owned(), slot: 0 })
    }

    /// Returns the status of this endpoint generation in every slot that may see it.
    pub fn statuses(&self, pod_uid: &str, generation: u64) -> Vec<SlotEndpointStatus> {
        let inner = lock(&self.inner);
        let Some(endpoint) = inner.endpoints.get(pod_uid) else { return Vec::new() };

        let mut statuses = Vec::new();
        for (key, info) in inner.slots.iter().filter(|(key, _)| is_visible(key, endpoint)) {
            let status =
                inner.acks.get(&(pod_uid.to_owned(), key.clone())).filter(|status| status.generation == generation);
            statuses.push(SlotEndpointStatus { slot: key.clone(), live: info.live, status: status.cloned() });
        }
        statuses
    }

    /// Returns whether any connected slot reports one of `phases`.
    pub fn any_reached(&self, pod_uid: &str, generation: u64, phases: &[Phase]) -> bool {
        self.statuses(pod_uid, generation).iter().any(|slot| slot.live && slot.is_in(phases))
    }

    /// Returns whether every known slot has reported `DRAINED` or `REJECTED` for this generation.
    ///
    /// A disconnected slot may still be serving, so it is not exempt.
    pub(crate) fn is_drained(&self, pod_uid: &str, generation: u64) -> bool {
        self.statuses(pod_uid, generation).iter().all(|slot| slot.is_in(&[Phase::Drained, Phase::Rejected]))
    }

    /// Registers a slot that served under a previous agent process and has not reconnected yet.
    pub(crate) fn register_disconnected(&self, key: SlotKey) {
        lock(&self.inner).slots.entry(key).or_default();
    }

    pub fn slots(&self) -> BTreeMap<SlotKey, SlotInfo> {
        lock(&self.inner).slots.clone()
    }

    /// Returns the epoch and revision.
    pub fn version(&self) -> (u64, u64) {
        let inner = lock(&self.inner);
        (inner.epoch, inner.revision)
    }

    /// Returns a receiver that is notified after every change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns a receiver that is notified when a pod's endpoint or its [`Self::statuses`] change.
    pub fn pod_changes(&self, pod_uid: &str) -> watch::Receiver<()> {
        let mut inner = lock(&self.inner);
        inner.pod_watchers.retain(|_, watchers| !watchers.is_closed());
        inner.pod_watchers.entry(pod_uid.to_owned()).or_default().subscribe()
    }

    /// Returns a receiver that is notified when a supervisor connects or disconnects.
    pub fn session_changes(&self) -> watch::Receiver<()> {
        lock(&self.inner).session_watchers.subscribe()
    }

    /// Waits until the connected supervisors have applied all changes.
    pub(crate) async fn until_applied(&self) {
        let mut changes = self.changes();
        while !lock(&self.inner).is_applied() {
            // The sender lives as long as the table.
            let _ = changes.changed().await;
        }
    }

    fn notify(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}

impl Inner {
    fn is_applied(&self) -> bool {
        let mut sessions = self.sessions.values();
        sessions.all(|session| self.slots.get(&session.key).is_none_or(|slot| slot.applied >= session.last_delta.get()))
    }

    fn notify_pod(&self, pod_uid: &str) {
        if let Some(watchers) = self.pod_watchers.get(pod_uid) {
            watchers.send_replace(());
        }
    }

    fn notify_session(&self, key: &SlotKey) {
        self.session_watchers.send_replace(());
        for endpoint in self.endpoints.values().filter(|endpoint| is_visible(key, endpoint)) {
            self.notify_pod(&endpoint.pod_uid);
        }
    }

    fn visible_to(&self, key: &SlotKey) -> Vec<Endpoint> {
        self.endpoints.values().filter(|endpoint| is_visible(key, endpoint)).cloned().collect()
    }

    fn snapshot(&self, key: &SlotKey) -> EndpointUpdate {
        let snapshot = Snapshot {
            endpoints: self.visible_to(key),
            node_addresses: self.node_addresses.clone(),
            sends_addresses: true,
            cluster: self.addresses.cluster.clone(),
        };
        self.update(Op::Snapshot(snapshot), key)
    }

    fn update(&self, op: Op, to: &SlotKey) -> EndpointUpdate {
        let live_slots = self.live_slots(to);
        EndpointUpdate { op: Some(op), revision: self.revision, epoch: self.epoch, live_slots }
    }

    /// Returns the number of sessions that serve the same endpoints as `key`.
    fn live_slots(&self, key: &SlotKey) -> u32 {
        let count = self.sessions.values().filter(|session| session.key.dedicated == key.dedicated).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Sends the new live slot count, in an otherwise unchanged snapshot, to all sessions that serve the same endpoints
    /// as `key`.
    fn publish_slot_count(&mut self, key: &SlotKey) {
        self.revision += 1;

        let mut overflowed = Vec::new();
        for (id, session) in &self.sessions {
            if session.key.dedicated != key.dedicated {
                continue;
            }
            let snapshot = self.snapshot(&session.key);
            if session.updates.try_send(snapshot).is_err() {
                overflowed.push(*id);
            }
        }

        self.close_sessions(&overflowed);
    }

    /// Closes sessions and notifies the remaining ones.
    fn close_sessions(&mut self, sessions: &[SessionId]) {
        for id in sessions {
            let Some(session) = self.sessions.remove(id) else { continue };
            if let Some(info) = self.slots.get_mut(&session.key) {
                info.live = false;
            }

            // A dedicated supervisor whose workload has left the node will not reconnect.
            let is_needed = self.endpoints.values().any(|endpoint| is_visible(&session.key, endpoint));
            if !session.key.dedicated.is_empty() && !is_needed {
                self.slots.remove(&session.key);
            }

            self.notify_session(&session.key);
            self.publish_slot_count(&session.key);
        }
    }

    /// Sends each session its view of a change, and closes sessions whose queue is full.
    fn publish(&mut self, op_for: impl Fn(&Session) -> Option<Op>) {
        let mut overflowed = Vec::new();
        for (id, session) in &self.sessions {
            let Some(op) = op_for(session) else { continue };
            let update = self.update(op, &session.key);
            session.last_delta.set(self.revision);
            if session.updates.try_send(update).is_err() {
                overflowed.push(*id);
            }
        }

        self.close_sessions(&overflowed);
    }
}

impl SlotEndpointStatus {
    fn is_in(&self, phases: &[Phase]) -> bool {
        self.status.as_ref().is_some_and(|status| phases.contains(&status.phase()))
    }
}

/// Returns whether a slot may see an endpoint. A dedicated instance sees only its own workload, and the shared one sees
/// no dedicated workloads.
fn is_visible(key: &SlotKey, endpoint: &Endpoint) -> bool {
    is_served_by(&key.dedicated, endpoint)
}

/// Returns whether the endpoint belongs to the slots with this [`SlotKey::dedicated`].
pub fn is_served_by(dedicated: &str, endpoint: &Endpoint) -> bool {
    match dedicated.split_once('/') {
        _ if endpoint.isolation != "dedicated" => dedicated.is_empty(),
        Some((tenant, name)) => endpoint.spiffe_id.ends_with(&format!("/t/{tenant}/w/{name}")),
        None => !dedicated.is_empty() && dedicated == endpoint.workload_id,
    }
}

fn endpoint_key(endpoint: &Endpoint) -> EndpointKey {
    EndpointKey { pod_uid: endpoint.pod_uid.clone(), generation: endpoint.generation }
}

#[cfg(test)]
mod tests;
