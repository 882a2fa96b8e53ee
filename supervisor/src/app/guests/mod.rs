//! Accepts outbound connections from guests, and from apps on the node that use an egress socket.
//!
//! Each connection must pass the endpoint's connection limit and rate limit before it is dispatched to a data-plane
//! thread. A connection that waits for admission does not block the others.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{Duration, Instant};

use nova_audit::{Direction, Reason, RecordKind};
use nova_daemon::guest::{AcceptOutcome, GuestSocket, PodListener, UnknownGuests, VsockListener};
use nova_daemon::net::unix::UnixListener;
use nova_daemon::pressure::AcceptBackoff;
use tokio::sync::mpsc;

use super::task::ScopedTask;
use crate::audit::{AuditSink, Record};
use crate::endpoint::{Admission, Endpoint};
use crate::policy::active::PolicyCell;
use crate::proxy::accept::{EgressSocket, GuestConnection, Workers};
use crate::sync::lock;

/// Maximum time that the endpoint's rate limit may delay a connection before it is rejected.
const MAX_RATE_LIMIT_DELAY: Duration = Duration::from_secs(10);

/// Admits the outbound connections of one endpoint and dispatches them to the data-plane threads.
pub(super) struct EgressAcceptor {
    pub(super) workers: Workers,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) audit: Arc<AuditSink>,
    pub(super) policy: Arc<PolicyCell>,
}

impl EgressAcceptor {
    /// Returns whether this instance can serve a new call to completion, and no worse than its peer could.
    pub(super) fn serves_calls(&self) -> bool {
        self.policy.serves_new_calls(&self.endpoint)
    }

    /// Waits for admission. If the connection limit or rate limit rejects the connection, writes an audit record and
    /// returns `None`.
    async fn admit(self: Arc<Self>) -> Option<Admitted> {
        let accepted_at = Instant::now();
        let admission = self.endpoint.admit(None).await.map_err(Reason::from);
        let admitted = admission.and_then(|admission| {
            let delay = self.endpoint.charge_connection_within(MAX_RATE_LIMIT_DELAY).ok_or(Reason::LimitRate)?;
            Ok(Admitted { admission, delay })
        });
        admitted.map_err(|reason| self.reject(reason, accepted_at)).ok()
    }

    /// Dispatches an admitted connection to a worker, once few enough of the endpoint's connections are pending.
    async fn dispatch(&self, stream: GuestSocket, socket: Option<EgressSocket>, admitted: Admitted) {
        let Admitted { admission, delay } = admitted;
        let pending = self.endpoint.acquire_accept_permit().await;
        if !self.workers.dispatch_guest(GuestConnection { admission, delay, pending, stream, socket }) {
            self.reject(Reason::LimitConnections, Instant::now());
        }
    }

    fn reject(&self, reason: Reason, accepted_at: Instant) {
        // The accept loop may now pause, and handshakes should not wait for it.
        self.endpoint.outbound_backlog.end_priority();

        let mut record = Record::open(&self.audit, RecordKind::Connection, Direction::Egress, &self.endpoint.spec());
        record.set_start_time(accepted_at);
        record.deny(reason);
    }

    /// Runs the accept loop of a guest that has its own listener.
    ///
    /// While the loop waits, new connections stay in this guest's listen backlog. The wait is brief, or lasts until the
    /// next second if the guest has exhausted its denial budget.
    async fn accept_unix(self: Arc<Self>, listener: PodListener) {
        let mut backoff = self.workers.pressure().accept_loop();
        loop {
            let accept = backoff.next("a guest", || listener.accept());
            match self.endpoint.outbound_backlog.observe(accept).await {
                AcceptOutcome::Guest(stream) => self.admit_and_dispatch(stream, None).await,
                AcceptOutcome::WrongPeer => {
                    self.reject(Reason::WrongPeer, Instant::now());
                    self.audit.throttle_denial(&self.endpoint.spec().pod_uid).await;
                }
            }
        }
    }

    /// Runs the accept loop of an egress socket, which another instance may accept on as well.
    pub(super) async fn accept_egress_socket(self: Arc<Self>, listener: UnixListener, socket: EgressSocket) {
        let mut backoff = self.workers.pressure().accept_loop();
        loop {
            let accept = backoff.next("an app", || listener.accept_socket());
            let stream = self.endpoint.outbound_backlog.observe(accept).await;

            // Keeps a drain from completing before the connection is counted.
            let accepting = self.endpoint.register_acceptor();
            let acceptor = Arc::clone(&self);
            let socket = Some(socket.clone());

            // Use a separate task: this one is aborted when the socket is given up or replaced, which must not drop an
            // accepted connection.
            let task = tokio::spawn(async move {
                acceptor.admit_and_dispatch(stream, socket).await;
                drop(accepting);
            });
            let _ = task.await;
        }
    }

    /// Dispatches a connection, or spawns a task for it if it has to wait for admission.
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

    /// Dispatches the admitted connections from the shared `AF_VSOCK` listener.
    async fn forward(self: Arc<Self>, mut admitted_rx: mpsc::UnboundedReceiver<AdmittedStream>) {
        while let Some((stream, admitted)) = self.endpoint.outbound_backlog.observe(admitted_rx.recv()).await {
            self.dispatch(stream, None, admitted).await;
        }
    }
}

/// The listener for one guest on hybrid vsock or a direct link. Dropping it removes the socket file.
pub(super) struct UnixGuest {
    socket: PathBuf,
    _accept_task: ScopedTask,
}

impl UnixGuest {
    /// Starts accepting on the current runtime.
    pub(super) fn listen(listener: PodListener, acceptor: EgressAcceptor) -> Self {
        let socket = listener.path().to_owned();
        Self { socket, _accept_task: ScopedTask::spawn(Arc::new(acceptor).accept_unix(listener)) }
    }
}

impl Drop for UnixGuest {
    fn drop(&mut self) {
        // Remove the file now. By the time the aborted task ends, the path may belong to the next generation.
        let _ = std::fs::remove_file(&self.socket);
    }
}

/// A connection's reservation, and the delay imposed by the rate limit.
struct Admitted {
    admission: Admission,
    delay: Duration,
}

type AdmittedStream = (GuestSocket, Admitted);

/// The `AF_VSOCK` guests, by CID. They share one listener, so its accept loop must never wait on a single guest.
#[derive(Default)]
pub(super) struct VsockRegistry {
    entries: Mutex<HashMap<u32, VsockEntry>>,
    pub(super) unknown_cids: Arc<UnknownGuests>,
}

#[derive(Clone)]
struct VsockEntry {
    acceptor: Arc<EgressAcceptor>,
    /// Implicitly bounded, because each queued connection counts against the endpoint's limit.
    admitted_tx: mpsc::UnboundedSender<AdmittedStream>,
}

pub(super) async fn accept_vsock(listener: VsockListener, registry: Arc<VsockRegistry>, mut backoff: AcceptBackoff) {
    loop {
        let (cid, stream) = backoff.next("vsock guests", || listener.accept()).await;
        registry.dispatch(cid, stream).await;
    }
}

impl VsockRegistry {
    /// Passes a connection to the endpoint that has its peer's CID, or closes it if there is none. Never waits.
    async fn dispatch(&self, cid: u32, stream: GuestSocket) {
        let entry = lock(&self.entries).get(&cid).cloned();
        let Some(guest) = entry else { return self.unknown_cids.record(cid) };

        let mut admitting = Box::pin(Arc::clone(&guest.acceptor).admit());

        // Sending fails if the guest was just removed, which drops the connection.
        let enqueue = move |admitted| drop(guest.admitted_tx.send((stream, admitted)));
        match futures_util::poll!(&mut admitting) {
            Poll::Ready(Some(admitted)) => enqueue(admitted),
            Poll::Ready(None) => {}
            Poll::Pending => drop(tokio::spawn(async move { admitting.await.map(enqueue) })),
        }
    }
}

/// A guest's entry in the [`VsockRegistry`]. Dropping it removes the entry, unless a newer endpoint has taken over the
/// CID.
pub(super) struct VsockGuest {
    cid: u32,
    registry: Arc<VsockRegistry>,
    acceptor: Arc<EgressAcceptor>,
}

impl VsockGuest {
    /// Starts accepting connections from `cid` on the current runtime.
    pub(super) fn register(registry: &Arc<VsockRegistry>, cid: u32, acceptor: EgressAcceptor) -> Self {
        let acceptor = Arc::new(acceptor);
        let (admitted_tx, queue) = mpsc::unbounded_channel();
        tokio::spawn(Arc::clone(&acceptor).forward(queue));
        lock(&registry.entries).insert(cid, VsockEntry { acceptor: Arc::clone(&acceptor), admitted_tx });
        Self { cid, registry: Arc::clone(registry), acceptor }
    }
}

impl Drop for VsockGuest {
    fn drop(&mut self) {
        let mut entries = lock(&self.registry.entries);
        if entries.get(&self.cid).is_some_and(|entry| Arc::ptr_eq(&entry.acceptor, &self.acceptor)) {
            entries.remove(&self.cid);
        }
    }
}

#[cfg(test)]
mod tests;
