//! Accepts the connections of guests, and of apps of this node that call out on a socket. Each first needs a place under
//! the endpoint's caps and a turn under its rate, then goes to a data-plane thread. A connection that waits for its place
//! does not hold up the others.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use nova_daemon::guest::{Accepted, GuestSocket, Listener, Strangers, VsockListener};
use nova_daemon::pressure::AcceptBackoff;
use nova_daemon::unix::UnixListener;
use nova_engine::input::Direction;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use crate::audit::{AuditSink, Kind, Record};
use crate::endpoint::{Admission, Endpoint, EndpointSpec, Stage};
use crate::policy::active::PolicyCell;
use crate::proxy::accept::{CallSocket, GuestArrival, Workers};
use crate::reason::Reason;

/// How long a connection of a guest may wait for its turn when they come faster than the endpoint's rate.
const LONGEST_TURN: Duration = Duration::from_secs(10);

/// The way from one guest to the data-plane threads.
pub(super) struct Door {
    workers: Workers,
    endpoint: Arc<Endpoint>,
    audit: Arc<AuditSink>,
    policy: Arc<PolicyCell>,
}

impl Door {
    pub(super) fn new(
        workers: &Workers,
        endpoint: &Arc<Endpoint>,
        audit: &Arc<AuditSink>,
        policy: &Arc<PolicyCell>,
    ) -> Self {
        let (endpoint, audit, policy) = (Arc::clone(endpoint), Arc::clone(audit), Arc::clone(policy));
        Self { workers: workers.clone(), endpoint, audit, policy }
    }

    /// The endpoint, as it is now.
    pub(super) fn spec(&self) -> Arc<EndpointSpec> {
        self.endpoint.spec()
    }

    /// How far the endpoint may serve, from now on.
    pub(super) fn watch_stage(&self) -> watch::Receiver<Stage> {
        self.endpoint.watch_stage()
    }

    /// Whether a call that comes now is served, however long it takes, and as well as by the other instance.
    pub(super) fn serves_calls(&self) -> bool {
        self.policy.serves_new_calls(&self.endpoint)
    }

    /// Counts a connection as soon as there is room for it. If caps or rate leave no room, refuses it with a record.
    async fn admit(self: Arc<Self>) -> Option<Admitted> {
        let came = Instant::now();
        let admission = self.endpoint.admit(None).await.map_err(Reason::from);
        let admitted = admission.and_then(|admission| {
            let turn = self.endpoint.arrive_within(LONGEST_TURN).ok_or(Reason::LimitRate)?;
            Ok((admission, turn))
        });
        admitted.map_err(|reason| self.refuse(reason, came)).ok()
    }

    /// Hands a counted connection to a thread, as soon as few others of its endpoint are on their way there.
    async fn hand_over(&self, stream: GuestSocket, on: Option<CallSocket>, (admission, turn): Admitted) {
        let way = self.endpoint.on_the_way().await;
        if !self.workers.guest(GuestArrival { admission, turn, way, stream, on }) {
            self.refuse(Reason::LimitConnections, Instant::now());
        }
    }

    fn refuse(&self, reason: Reason, came: Instant) {
        let mut record = Record::open(&self.audit, Kind::Connection, Direction::Egress, &self.endpoint.spec());
        record.since(came);
        record.deny(reason);
    }

    /// Accepts one connection of the socket after the other. While this waits, new ones stay in the kernel's queue of
    /// this guest: for moments, or until the next second if the guest has used up its denials of this one.
    async fn accept(self: Arc<Self>, listener: Listener) {
        let mut trouble = self.workers.pressure().accept_loop();
        loop {
            match trouble.next("a guest", || listener.accept()).await {
                Accepted::Guest(stream) => self.take(stream, None).await,
                Accepted::WrongPeer => {
                    self.refuse(Reason::WrongPeer, Instant::now());
                    self.audit.throttle(&self.endpoint.spec().pod_uid).await;
                }
            }
        }
    }

    /// The same for an app of this node that calls out `on` a socket. Another instance may accept on it as well.
    pub(super) async fn accept_on(self: Arc<Self>, listener: UnixListener, on: CallSocket) {
        let mut trouble = self.workers.pressure().accept_loop();
        loop {
            let stream = trouble.next("an app", || listener.accept_socket()).await;
            // Else a drain could end before the call is counted.
            let accepting = self.endpoint.accepting();
            let (door, on) = (Arc::clone(&self), Some(on.clone()));
            // In a task of its own: this one ends when the socket is left, or another has taken its place, and no caller may end with it.
            let taken = tokio::spawn(async move {
                door.take(stream, on).await;
                drop(accepting);
            });
            let _ = taken.await;
        }
    }

    /// Hands a connection over, or leaves it to a task of its own where it has to wait for its place.
    async fn take(self: &Arc<Self>, stream: GuestSocket, on: Option<CallSocket>) {
        let mut admitting = Box::pin(Arc::clone(self).admit());
        match futures_util::poll!(&mut admitting) {
            Poll::Ready(Some(place)) => {
                self.hand_over(stream, on, place).await;
                // Lets the acceptors of other guests run.
                tokio::task::yield_now().await;
            }
            Poll::Ready(None) => {
                drop(stream);
                self.audit.throttle(&self.endpoint.spec().pod_uid).await;
            }
            Poll::Pending => {
                let door = Arc::clone(self);
                tokio::spawn(async move {
                    if let Some(place) = admitting.await {
                        door.hand_over(stream, on, place).await;
                    }
                });
            }
        }
    }

    /// Hands over the counted connections that came over the AF_VSOCK socket, which all guests share.
    async fn forward(self: Arc<Self>, mut counted: mpsc::UnboundedReceiver<Counted>) {
        while let Some((stream, place)) = counted.recv().await {
            self.hand_over(stream, None, place).await;
        }
    }
}

/// The socket of one VM; removed when dropped.
pub(super) struct HybridGuest {
    socket: PathBuf,
    accepting: AbortHandle,
}

impl HybridGuest {
    /// Accepts on `listener`, within the current runtime.
    pub(super) fn listen(listener: Listener, door: Door) -> Self {
        let socket = listener.path().to_owned();
        Self { socket, accepting: tokio::spawn(Arc::new(door).accept(listener)).abort_handle() }
    }
}

impl Drop for HybridGuest {
    fn drop(&mut self) {
        // Removed here and not when the task ends, which is later: by then the path may belong to the next generation.
        let _ = std::fs::remove_file(&self.socket);
        self.accepting.abort();
    }
}

/// A place under the caps, and how long the connection must wait for its turn.
type Admitted = (Admission, Duration);
type Counted = (GuestSocket, Admitted);

/// The guests that dial over AF_VSOCK, by CID. They share one socket, so its accept loop must not wait for any of them.
#[derive(Default)]
pub(super) struct ByCid {
    doors: Mutex<HashMap<u32, VsockDoor>>,
    /// Guests that have none.
    pub(super) strangers: Arc<Strangers>,
}

impl ByCid {
    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<u32, VsockDoor>> {
        // Every critical section is one call on the map: a panic elsewhere leaves it whole.
        self.doors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
struct VsockDoor {
    door: Arc<Door>,
    /// Needs no bound: each connection in it has a place under the endpoint's cap.
    counted: mpsc::UnboundedSender<Counted>,
}

/// Accepts from all vsock guests on one socket.
pub(super) async fn accept_vsock(listener: VsockListener, by_cid: Arc<ByCid>, mut trouble: AcceptBackoff) {
    loop {
        let (cid, stream) = trouble.next("vsock guests", || listener.accept()).await;
        let known = by_cid.lock().get(&cid).cloned();
        let Some(guest) = known else {
            by_cid.strangers.note(cid);
            continue;
        };
        let mut admitting = Box::pin(Arc::clone(&guest.door).admit());
        // Fails when the guest has just gone; then its connection is dropped.
        let pass_on = move |place| drop(guest.counted.send((stream, place)));
        match futures_util::poll!(&mut admitting) {
            Poll::Ready(Some(place)) => pass_on(place),
            Poll::Ready(None) => {}
            Poll::Pending => drop(tokio::spawn(async move { admitting.await.map(pass_on) })),
        }
    }
}

/// The entry of a CID in [`ByCid`]. Dropping it removes the entry, unless a newer endpoint has the CID by now.
pub(super) struct VsockGuest {
    cid: u32,
    by_cid: Arc<ByCid>,
    door: Arc<Door>,
}

impl VsockGuest {
    /// Accepts the connections of `cid`, within the current runtime.
    pub(super) fn enter(by_cid: &Arc<ByCid>, cid: u32, door: Door) -> Self {
        let door = Arc::new(door);
        let (counted, queue) = mpsc::unbounded_channel();
        tokio::spawn(Arc::clone(&door).forward(queue));
        by_cid.lock().insert(cid, VsockDoor { door: Arc::clone(&door), counted });
        Self { cid, by_cid: Arc::clone(by_cid), door }
    }
}

impl Drop for VsockGuest {
    fn drop(&mut self) {
        let mut by_cid = self.by_cid.lock();
        if by_cid.get(&self.cid).is_some_and(|now| Arc::ptr_eq(&now.door, &self.door)) {
            by_cid.remove(&self.cid);
        }
    }
}
