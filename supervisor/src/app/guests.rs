//! Accepts the connections of guests, and of apps of this node that call out on a socket. Each first needs a place under
//! the endpoint's caps and a turn under its rate, then goes to a data-plane thread. A connection that waits for its place
//! does not hold up the others.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use nova_daemon::guest::{AcceptOutcome, GuestSocket, HybridListener, UnknownGuests, VsockListener};
use nova_daemon::pressure::AcceptBackoff;
use nova_daemon::unix::UnixListener;
use nova_engine::input::Direction;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use crate::audit::{AuditSink, RecordKind, Record};
use crate::endpoint::{Admission, Endpoint, EndpointSpec, EndpointStage};
use crate::policy::active::PolicyCell;
use crate::proxy::accept::{EgressSocket, GuestConnection, Workers};
use crate::reason::Reason;

/// How long a connection of a guest may wait for its turn when they come faster than the endpoint's rate.
const MAX_RATE_LIMIT_DELAY: Duration = Duration::from_secs(10);

/// The way from one guest to the data-plane threads.
pub(super) struct EgressAcceptor {
    workers: Workers,
    endpoint: Arc<Endpoint>,
    audit: Arc<AuditSink>,
    policy: Arc<PolicyCell>,
}

impl EgressAcceptor {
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
    pub(super) fn watch_stage(&self) -> watch::Receiver<EndpointStage> {
        self.endpoint.watch_stage()
    }

    /// Whether a call that comes now is served, however long it takes, and as well as by the other instance.
    pub(super) fn serves_calls(&self) -> bool {
        self.policy.serves_new_calls(&self.endpoint)
    }

    /// Counts a connection as soon as there is room for it. If caps or rate leave no room, refuses it with a record.
    async fn admit(self: Arc<Self>) -> Option<Admitted> {
        let accepted_at = Instant::now();
        let admission = self.endpoint.admit(None).await.map_err(Reason::from);
        let admitted = admission.and_then(|admission| {
            let delay = self.endpoint.charge_connection_within(MAX_RATE_LIMIT_DELAY).ok_or(Reason::LimitRate)?;
            Ok((admission, delay))
        });
        admitted.map_err(|reason| self.reject(reason, accepted_at)).ok()
    }

    /// Hands a counted connection to a thread, as soon as few others of its endpoint are on their way there.
    async fn dispatch(&self, stream: GuestSocket, socket: Option<EgressSocket>, (admission, delay): Admitted) {
        let pending = self.endpoint.acquire_accept_permit().await;
        if !self.workers.dispatch_guest(GuestConnection { admission, delay, pending, stream, socket }) {
            self.reject(Reason::LimitConnections, Instant::now());
        }
    }

    fn reject(&self, reason: Reason, accepted_at: Instant) {
        let mut record = Record::open(&self.audit, RecordKind::Connection, Direction::Egress, &self.endpoint.spec());
        record.set_start_time(accepted_at);
        record.deny(reason);
    }

    /// Accepts one connection of the socket after the other. While this waits, new ones stay in the kernel's queue of
    /// this guest: for moments, or until the next second if the guest has used up its denials of this one.
    async fn accept_hybrid(self: Arc<Self>, listener: HybridListener) {
        let mut backoff = self.workers.pressure().accept_loop();
        loop {
            match backoff.next("a guest", || listener.accept()).await {
                AcceptOutcome::Guest(stream) => self.admit_and_dispatch(stream, None).await,
                AcceptOutcome::WrongPeer => {
                    self.reject(Reason::WrongPeer, Instant::now());
                    self.audit.throttle_denial(&self.endpoint.spec().pod_uid).await;
                }
            }
        }
    }

    /// The same for an app of this node that calls out `on` a socket. Another instance may accept on it as well.
    pub(super) async fn accept_egress_socket(self: Arc<Self>, listener: UnixListener, socket: EgressSocket) {
        let mut backoff = self.workers.pressure().accept_loop();
        loop {
            let stream = backoff.next("an app", || listener.accept_socket()).await;
            // Else a drain could end before the call is counted.
            let accepting = self.endpoint.register_acceptor();
            let (acceptor, socket) = (Arc::clone(&self), Some(socket.clone()));
            // In a task of its own: this one ends when the socket is left, or another has taken its place, and no caller may end with it.
            let task = tokio::spawn(async move {
                acceptor.admit_and_dispatch(stream, socket).await;
                drop(accepting);
            });
            let _ = task.await;
        }
    }

    /// Hands a connection over, or leaves it to a task of its own where it has to wait for its place.
    async fn admit_and_dispatch(self: &Arc<Self>, stream: GuestSocket, socket: Option<EgressSocket>) {
        let mut admitting = Box::pin(Arc::clone(self).admit());
        match futures_util::poll!(&mut admitting) {
            Poll::Ready(Some(admitted)) => {
                self.dispatch(stream, socket, admitted).await;
                // Lets the acceptors of other guests run.
                tokio::task::yield_now().await;
            }
            Poll::Ready(None) => {
                drop(stream);
                self.audit.throttle_denial(&self.endpoint.spec().pod_uid).await;
            }
            Poll::Pending => {
                let acceptor = Arc::clone(self);
                tokio::spawn(async move {
                    if let Some(admitted) = admitting.await {
                        acceptor.dispatch(stream, socket, admitted).await;
                    }
                });
            }
        }
    }

    /// Hands over the counted connections that came over the AF_VSOCK socket, which all guests share.
    async fn forward(self: Arc<Self>, mut admitted_rx: mpsc::UnboundedReceiver<AdmittedStream>) {
        while let Some((stream, admitted)) = admitted_rx.recv().await {
            self.dispatch(stream, None, admitted).await;
        }
    }
}

/// The socket of one VM; removed when dropped.
pub(super) struct HybridGuest {
    socket: PathBuf,
    accept_task: AbortHandle,
}

impl HybridGuest {
    /// Accepts on `listener`, within the current runtime.
    pub(super) fn listen(listener: HybridListener, acceptor: EgressAcceptor) -> Self {
        let socket = listener.path().to_owned();
        Self { socket, accept_task: tokio::spawn(Arc::new(acceptor).accept_hybrid(listener)).abort_handle() }
    }
}

impl Drop for HybridGuest {
    fn drop(&mut self) {
        // Removed here and not when the task ends, which is later: by then the path may belong to the next generation.
        let _ = std::fs::remove_file(&self.socket);
        self.accept_task.abort();
    }
}

/// A place under the caps, and how long the connection must wait for its turn.
type Admitted = (Admission, Duration);
type AdmittedStream = (GuestSocket, Admitted);

/// The guests that dial over AF_VSOCK, by CID. They share one socket, so its accept loop must not wait for any of them.
#[derive(Default)]
pub(super) struct VsockRegistry {
    entries: Mutex<HashMap<u32, VsockEntry>>,
    /// Guests that have none.
    pub(super) unknown_cids: Arc<UnknownGuests>,
}

impl VsockRegistry {
    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<u32, VsockEntry>> {
        // Every critical section is one call on the map: a panic elsewhere leaves it whole.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
struct VsockEntry {
    acceptor: Arc<EgressAcceptor>,
    /// Needs no bound: each connection in it has a place under the endpoint's cap.
    admitted_tx: mpsc::UnboundedSender<AdmittedStream>,
}

/// Accepts from all vsock guests on one socket.
pub(super) async fn accept_vsock(listener: VsockListener, registry: Arc<VsockRegistry>, mut backoff: AcceptBackoff) {
    loop {
        let (cid, stream) = backoff.next("vsock guests", || listener.accept()).await;
        let entry = registry.lock().get(&cid).cloned();
        let Some(guest) = entry else {
            registry.unknown_cids.record(cid);
            continue;
        };
        let mut admitting = Box::pin(Arc::clone(&guest.acceptor).admit());
        // Fails when the guest has just gone; then its connection is dropped.
        let enqueue = move |admitted| drop(guest.admitted_tx.send((stream, admitted)));
        match futures_util::poll!(&mut admitting) {
            Poll::Ready(Some(admitted)) => enqueue(admitted),
            Poll::Ready(None) => {}
            Poll::Pending => drop(tokio::spawn(async move { admitting.await.map(enqueue) })),
        }
    }
}

/// The entry of a CID in [`ByCid`]. Dropping it removes the entry, unless a newer endpoint has the CID by now.
pub(super) struct VsockGuest {
    cid: u32,
    registry: Arc<VsockRegistry>,
    acceptor: Arc<EgressAcceptor>,
}

impl VsockGuest {
    /// Accepts the connections of `cid`, within the current runtime.
    pub(super) fn register(registry: &Arc<VsockRegistry>, cid: u32, acceptor: EgressAcceptor) -> Self {
        let acceptor = Arc::new(acceptor);
        let (admitted_tx, queue) = mpsc::unbounded_channel();
        tokio::spawn(Arc::clone(&acceptor).forward(queue));
        registry.lock().insert(cid, VsockEntry { acceptor: Arc::clone(&acceptor), admitted_tx });
        Self { cid, registry: Arc::clone(registry), acceptor }
    }
}

impl Drop for VsockGuest {
    fn drop(&mut self) {
        let mut entries = self.registry.lock();
        if entries.get(&self.cid).is_some_and(|entry| Arc::ptr_eq(&entry.acceptor, &self.acceptor)) {
            entries.remove(&self.cid);
        }
    }
}
