//! Accepts connections from the guests listed in the endpoints file, and from no others.
//!
//! A guest is identified by the socket or CID that it connects through, both of which the host controls.

mod guest;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use nova_audit::SyscallReason;
use nova_daemon::audit::AuditLog;
use nova_daemon::component::Component;
use nova_daemon::error_chain::{BoxError, MultiError};
use nova_daemon::file_watch::{self, FileVersions};
use nova_daemon::guest::{AcceptOutcome, GuestSocket, PodListener, UnknownGuests, VsockListener};
use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::pressure::{AcceptBackoff, AcceptPressure};
use nova_model::Backend;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::ids::{PodUid, WorkloadId};
use nova_syscall_config::Config;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

pub(crate) use self::guest::GuestHandler;
use crate::counters::SyscallCounters;
use crate::decider::{self, SyscallDecider};
use crate::denials::DenialTotals;
use crate::endpoints::{self, Endpoint, EndpointsFile};
use crate::journal::Journal;
use crate::recording::Recording;

/// Maximum connections per guest queued for the hello. Further ones stay in the listen backlog, or are closed on
/// `AF_VSOCK`, where all guests share the backlog.
const ACCEPT_QUEUE_LEN: usize = 8;
/// Delay before accepting again after a connection from a process other than the VMM.
const WRONG_PEER_DELAY: Duration = Duration::from_millis(100);

/// An error opening the listener for one guest.
#[derive(Debug, thiserror::Error)]
enum ListenError {
    #[error("endpoint {0}: the guest uses AF_VSOCK; set [guests] vsock = true")]
    VsockDisabled(WorkloadId),
    #[error("endpoint {workload}: {error}; create its directory and make it writable by the daemon's user")]
    Bind { workload: WorkloadId, error: io::Error },
    #[error("endpoint {0}: has no guest")]
    NoGuest(WorkloadId),
    #[error("endpoint {0}: asks to be recorded; remove that setting, or allow it by setting [recording] dir")]
    RecordingDisabled(WorkloadId),
    #[error("endpoint {0}: failed to open its recording: {1}; make [recording] dir writable by the daemon's user")]
    Recording(WorkloadId, io::Error),
}

/// The node's guests, kept in sync with the endpoints file.
pub(crate) struct GuestRegistry {
    config: Config,
    decider: Arc<SyscallDecider>,
    log: AuditLog,
    counters: Arc<SyscallCounters>,
    pressure: AcceptPressure,
    listeners: Mutex<HashMap<PodUid, GuestListener>>,
    /// Denials from guests that have been removed.
    past_denials: PastDenials,
    unknown_guests: UnknownGuests,
    /// `None` until the endpoints file has been read.
    workload_addresses: watch::Sender<Option<HashSet<IpAddr>>>,
}

type PastDenials = Arc<Mutex<DenialTotals>>;

/// The listener and tasks for one guest. Dropping it closes all of the guest's connections.
struct GuestListener {
    guest: Arc<GuestHandler>,
    accept_tx: mpsc::Sender<GuestSocket>,
    /// The socket path, unless the guest uses `AF_VSOCK`.
    socket: Option<PathBuf>,
    tasks: Vec<AbortHandle>,
    past_denials: PastDenials,
}

impl Drop for GuestListener {
    fn drop(&mut self) {
        // Remove the socket now rather than when the task ends, by which time the next generation may own the path.
        if let Some(socket) = &self.socket {
            let _ = std::fs::remove_file(socket);
        }
        for task in &self.tasks {
            task.abort();
        }
        self.guest.journal.finish();
        lock(&self.past_denials).add_removed(&self.guest.endpoint.app, &self.guest.journal);
    }
}

impl GuestRegistry {
    /// Creates an empty registry. The endpoints file is loaded through [`Component::reload`].
    pub(crate) fn new(
        config: &Config,
        decider: &Arc<SyscallDecider>,
        log: &AuditLog,
        pressure: &AcceptPressure,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: config.clone(),
            decider: Arc::clone(decider),
            log: log.clone(),
            counters: Arc::default(),
            pressure: pressure.clone(),
            listeners: Mutex::default(),
            past_denials: Arc::default(),
            unknown_guests: UnknownGuests::default(),
            workload_addresses: watch::Sender::new(None),
        })
    }

    /// Returns whether the endpoints file assigns `ip` to a workload.
    pub(crate) fn is_workload_address(&self, ip: IpAddr) -> bool {
        self.workload_addresses.borrow().as_ref().is_some_and(|addresses| addresses.contains(&ip))
    }

    /// Resolves once the endpoints file has been read.
    pub(crate) async fn until_loaded(&self) {
        // The sender lives as long as this registry.
        let _ = self.workload_addresses.subscribe().wait_for(Option::is_some).await;
    }

    /// Returns the current guests, sorted by pod UID.
    pub(crate) fn list(&self) -> Vec<Arc<GuestHandler>> {
        let mut guests: Vec<_> = self.listeners().values().map(|entry| Arc::clone(&entry.guest)).collect();
        guests.sort_by(|a, b| a.endpoint.pod_uid.cmp(&b.endpoint.pod_uid));
        guests
    }

    /// Returns all denials since startup.
    pub(crate) fn denials(&self) -> DenialTotals {
        // Hold the lock so that a guest removed concurrently is counted exactly once.
        let listeners = self.listeners();
        let mut denials = lock(&self.past_denials).clone();
        for entry in listeners.values() {
            denials.add(&entry.guest.endpoint.app, &entry.guest.journal);
        }

        denials
    }

    /// Periodically flushes each guest's aggregated repeats to the audit log.
    pub(crate) async fn flush_journals(self: Arc<Self>) {
        let mut reloads = self.workload_addresses.subscribe();
        loop {
            if self.listeners().is_empty() {
                // The sender lives as long as this registry.
                let _ = reloads.wait_for(|addresses| addresses.as_ref().is_some_and(|all| !all.is_empty())).await;
            }

            tokio::time::sleep(Duration::from_secs(1)).await;
            for guest in self.list() {
                guest.journal.tick();
            }
        }
    }

    /// Closes all connections and flushes their journals.
    pub(crate) fn close(&self) {
        self.listeners().clear();
    }

    /// Runs the accept loop for all `AF_VSOCK` guests.
    pub(crate) async fn accept_vsock(self: Arc<Self>, listener: VsockListener) {
        let mut backoff = self.pressure.accept_loop();
        loop {
            let (cid, stream) = backoff.next("vsock guests", || listener.accept()).await;
            let has_cid = |entry: &&GuestListener| entry.guest.endpoint.guest.backend == Backend::Vsock { cid };
            let accept_tx = self.listeners().values().find(has_cid).map(|entry| entry.accept_tx.clone());
            match accept_tx {
                // Close the connection if the queue is full, so that one guest cannot block the shared loop.
                Some(accept_tx) => drop(accept_tx.try_send(stream)),
                None => self.unknown_guests.record(cid),
            }
        }
    }

    /// Reconciles the listeners with `endpoints`, returning an error for each one that could not be opened.
    fn reconcile(&self, endpoints: Vec<Endpoint>) -> Vec<ListenError> {
        let desired: HashMap<PodUid, Endpoint> =
            endpoints.into_iter().map(|endpoint| (endpoint.pod_uid.clone(), endpoint)).collect();
        let mut listeners = self.listeners();
        listeners.retain(|pod, entry| desired.get(pod) == Some(&entry.guest.endpoint));

        let mut errors = Vec::new();
        for (pod, endpoint) in desired {
            if listeners.contains_key(&pod) {
                continue;
            }
            match self.open(endpoint) {
                Ok(entry) => drop(listeners.insert(pod, entry)),
                Err(error) => errors.push(error),
            }
        }

        errors
    }

    fn open(&self, endpoint: Endpoint) -> Result<GuestListener, ListenError> {
        let recording = endpoint.has_recording().then(|| self.open_recording(&endpoint)).transpose()?;
        let listener = self.bind_listener(&endpoint)?;
        let journal = Journal::new(&self.log, &self.config.node, &endpoint, self.config.audit.bytes_per_hour);
        let guest =
            Arc::new(GuestHandler::new(endpoint, journal, recording, self.decider.clone(), self.counters.clone()));
        let (accept_tx, accept_rx) = mpsc::channel(ACCEPT_QUEUE_LEN);
        let mut tasks = vec![tokio::spawn(Arc::clone(&guest).run(accept_rx)).abort_handle()];
        let socket = listener.as_ref().map(|listener| listener.path().to_owned());

        if let Some(listener) = listener {
            let accept_task = accept_unix(listener, Arc::clone(&guest), accept_tx.clone(), self.pressure.accept_loop());
            tasks.push(tokio::spawn(accept_task).abort_handle());
        }

        Ok(GuestListener { guest, accept_tx, socket, tasks, past_denials: Arc::clone(&self.past_denials) })
    }

    fn open_recording(&self, endpoint: &Endpoint) -> Result<Recording, ListenError> {
        let workload = || endpoint.app.workload.clone();
        let dir = self.config.recordings.as_ref().ok_or_else(|| ListenError::RecordingDisabled(workload()))?;
        Recording::open(dir, endpoint).map_err(|error| ListenError::Recording(workload(), error))
    }

    /// Binds the socket in a pod's directory. Returns `None` for `AF_VSOCK` guests, which share one listener.
    fn bind_listener(&self, endpoint: &Endpoint) -> Result<Option<PodListener>, ListenError> {
        let guests = &self.config.guests;
        let workload = endpoint.app.workload.clone();
        let pod = endpoint.pod_uid.as_str();
        match &endpoint.guest.backend {
            Backend::Vsock { .. } if guests.vsock => Ok(None),
            Backend::Vsock { .. } => Err(ListenError::VsockDisabled(workload)),
            Backend::Hybrid { file, vmm_uid, .. } => {
                // By default, assume that the VMM runs as this daemon's user.
                let vmm_uid = vmm_uid.unwrap_or_else(|| nix::unistd::getuid().as_raw());
                let path = guests.root.join(pod).join(file);
                let listener = PodListener::bind_hybrid(&path, guests.port, vmm_uid);
                listener.map(Some).map_err(|error| ListenError::Bind { workload, error })
            }
            Backend::Direct { relay_uid } => {
                let listener = PodListener::bind_direct(&guests.root.join(pod), guests.port, *relay_uid);
                listener.map(Some).map_err(|error| ListenError::Bind { workload, error })
            }
            Backend::Uds { .. } => Err(ListenError::NoGuest(workload)),
        }
    }

    fn listeners(&self) -> MutexGuard<'_, HashMap<PodUid, GuestListener>> {
        lock(&self.listeners)
    }
}

fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    // Map updates are single calls and the totals tolerate a lost update, so poisoning is harmless.
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs the accept loop of a guest that has its own listener.
async fn accept_unix(
    listener: PodListener,
    guest: Arc<GuestHandler>,
    accept_tx: mpsc::Sender<GuestSocket>,
    mut backoff: AcceptBackoff,
) {
    loop {
        match backoff.next("a guest", || listener.accept()).await {
            AcceptOutcome::Guest(stream) => drop(accept_tx.send(stream).await),
            AcceptOutcome::WrongPeer => {
                guest.audit_rejection(SyscallReason::WrongPeer);
                tokio::time::sleep(WRONG_PEER_DELAY).await;
            }
        }
    }
}

impl Component for GuestRegistry {
    fn name(&self) -> String {
        "endpoints".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        let root = &self.config.guests.root;
        let describe = |error| format!("{}: {error}; create the directory set in [guests] root", root.display());
        std::fs::read_dir(root).err().map(describe).map(Problem::other)
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        if self.decider.is_recording() {
            let warning = "record mode is on: apps may make unapproved syscalls; remove [node] record once recording \
                 is complete";
            return vec![Problem::new(ProblemCode::RecordMode, warning)];
        }

        let mut recorded = BTreeSet::new();
        let mut missing = BTreeSet::new();
        for guest in self.list() {
            let app = &guest.endpoint.app;
            if guest.endpoint.has_recording() {
                let warning =
                    format!("workload {} is being recorded, so it may make unapproved syscalls", app.workload);
                recorded.insert(warning);
            } else if !guest.endpoint.has_containers && !self.decider.profiles.has_profile(app) {
                missing.insert(decider::missing_profile_message(app));
            }
        }

        let recorded = recorded.into_iter().map(|message| Problem::new(ProblemCode::RecordMode, message));
        let missing = missing.into_iter().map(|message| Problem::new(ProblemCode::ProfileMissing, message));
        recorded.chain(missing).collect()
    }

    fn collect_metrics(&self, metrics: &mut MetricsSnapshot) {
        let guests = self.list();
        let connected = guests.iter().filter(|guest| guest.is_connected()).count() as u64;
        metrics.gauge("nova_syscall_guests", "Connected guests.", &[], connected);
        let removed: Vec<_> = lock(&self.past_denials).removed_workloads().cloned().collect();
        self.counters.collect_metrics(metrics, guests.iter().map(|guest| guest.endpoint.app.key()).chain(removed));
        self.unknown_guests.collect_metrics(metrics);
    }

    fn watched_files(&self) -> FileVersions {
        file_watch::versions([self.config.endpoints.clone()])
    }

    fn reload(&self) -> Result<(), BoxError> {
        let EndpointsFile { endpoints, errors: invalid, addresses } =
            endpoints::read(&self.config.endpoints, &self.config.node)?;
        self.workload_addresses.send_replace(Some(addresses));
        let unbound = self.reconcile(endpoints).into_iter().map(BoxError::from);
        Ok(MultiError::check(invalid.into_iter().map(BoxError::from).chain(unbound))?)
    }
}
