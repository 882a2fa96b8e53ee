//! The guests of the node: a door for each endpoint of the file, and nobody else. Who asks is the socket or the CID that a connection came
//! over, both set by the host.

mod guest;

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use nova_daemon::audit::Log;
use nova_daemon::file_watch;
use nova_daemon::file_watch::Versions;
use nova_daemon::guest::{Accepted, GuestSocket, Listener, Strangers, VsockListener};
use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;
use nova_daemon::pressure::{AcceptBackoff, Pressure};
use nova_model::Backend;
use nova_proto::ids::PodUid;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

pub(crate) use self::guest::Guest;
use crate::config::Config;
use crate::endpoints::{self, Endpoint};
use crate::journal::Journal;
use crate::judge::{self, Judge, reason};
use crate::refusals::Refusals;
use crate::tally::Tally;

/// Connections of a guest that wait to be greeted. Others stay in the kernel's queue, or are closed on AF_VSOCK, whose queue all share.
const ARRIVING: usize = 8;
/// Whoever connects without being the VMM is looked at this often.
const WRONG_PEER_REST: Duration = Duration::from_millis(100);

/// All guests, as the endpoints file says.
pub(crate) struct Guests {
    config: Config,
    judge: Arc<Judge>,
    log: Log,
    tally: Arc<Tally>,
    pressure: Pressure,
    doors: Mutex<HashMap<PodUid, Door>>,
    /// Of guests that have ended.
    past: Past,
    strangers: Strangers,
}

type Past = Arc<Mutex<Refusals>>;

/// The way in for one guest. Dropping it ends all connections of the guest.
struct Door {
    guest: Arc<Guest>,
    arriving: mpsc::Sender<GuestSocket>,
    /// Of a hybrid guest.
    socket: Option<PathBuf>,
    tasks: Vec<AbortHandle>,
    past: Past,
}

impl Drop for Door {
    fn drop(&mut self) {
        // Removed here and not when a task ends, which is later: by then the path may belong to the next generation.
        if let Some(socket) = &self.socket {
            let _ = std::fs::remove_file(socket);
        }
        self.tasks.iter().for_each(AbortHandle::abort);
        self.guest.journal.finish();
        lock(&self.past).end(&self.guest.endpoint.app, &self.guest.journal);
    }
}

impl Guests {
    /// Nobody yet: the endpoints file is read as a [`Part`].
    pub(crate) fn new(config: &Config, judge: &Arc<Judge>, log: &Log, pressure: &Pressure) -> Arc<Self> {
        let (judge, tally) = (Arc::clone(judge), Arc::default());
        let (config, log, pressure) = (config.clone(), log.clone(), pressure.clone());
        let (doors, past, strangers) = (Mutex::default(), Arc::default(), Strangers::default());
        Arc::new(Self { config, judge, log, tally, pressure, doors, past, strangers })
    }

    /// Those of now.
    pub(crate) fn all(&self) -> Vec<Arc<Guest>> {
        let mut all: Vec<_> = self.doors().values().map(|door| Arc::clone(&door.guest)).collect();
        all.sort_by(|one, other| one.endpoint.pod_uid.cmp(&other.endpoint.pod_uid));
        all
    }

    /// What was refused since the start.
    pub(crate) fn refusals(&self) -> Refusals {
        // Held meanwhile, so that no guest ends and counts twice, or not at all.
        let doors = self.doors();
        let mut refusals = lock(&self.past).clone();
        doors.values().for_each(|door| refusals.add(&door.guest.endpoint.app, &door.guest.journal));
        refusals
    }

    /// Writes what guests have repeated, for ever.
    pub(crate) async fn keep_journals(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.all().iter().for_each(|guest| guest.journal.tick());
        }
    }

    /// Ends all connections, and puts the rest on record.
    pub(crate) fn close(&self) {
        self.doors().clear();
    }

    /// Accepts from all guests with a CID, for ever.
    pub(crate) async fn accept_vsock(self: Arc<Self>, listener: VsockListener) {
        let mut trouble = self.pressure.accept_loop();
        loop {
            let (cid, stream) = trouble.next("vsock guests", || listener.accept()).await;
            let is_caller = |door: &&Door| door.guest.endpoint.guest.backend == Backend::Vsock { cid };
            let caller = self.doors().values().find(is_caller).map(|door| door.arriving.clone());
            match caller {
                // One too many is closed: this must wait for no guest.
                Some(arriving) => drop(arriving.try_send(stream)),
                None => self.strangers.note(cid),
            }
        }
    }

    /// Opens and closes doors until they are those of `endpoints`. What could not be opened, and why.
    fn apply(&self, endpoints: Vec<Endpoint>) -> Vec<String> {
        let wanted: HashMap<PodUid, Endpoint> =
            endpoints.into_iter().map(|endpoint| (endpoint.pod_uid.clone(), endpoint)).collect();
        let mut doors = self.doors();
        doors.retain(|pod, door| wanted.get(pod) == Some(&door.guest.endpoint));
        let mut closed = Vec::new();
        for (pod, endpoint) in wanted {
            if doors.contains_key(&pod) {
                continue;
            }
            match self.open(endpoint) {
                Ok(door) => drop(doors.insert(pod, door)),
                Err(mistake) => closed.push(mistake),
            }
        }
        closed
    }

    fn open(&self, endpoint: Endpoint) -> Result<Door, String> {
        let listener = self.listener(&endpoint)?;
        let journal = Journal::new(&self.log, &self.config.node, &endpoint, self.config.audit.bytes_per_hour);
        let guest = Arc::new(Guest::new(endpoint, journal, &self.judge, &self.tally));
        let (arriving, arrived) = mpsc::channel(ARRIVING);
        let mut tasks = vec![tokio::spawn(Arc::clone(&guest).receive(arrived)).abort_handle()];
        let socket = listener.as_ref().map(|listener| listener.path().to_owned());
        if let Some(listener) = listener {
            let accepting = accept(listener, Arc::clone(&guest), arriving.clone(), self.pressure.accept_loop());
            tasks.push(tokio::spawn(accepting).abort_handle());
        }
        Ok(Door { guest, arriving, socket, tasks, past: Arc::clone(&self.past) })
    }

    /// The socket of a hybrid guest; none for one with a CID, which all share a socket.
    fn listener(&self, endpoint: &Endpoint) -> Result<Option<Listener>, String> {
        let guests = &self.config.guests;
        let (workload, pod) = (&endpoint.app.workload, endpoint.pod_uid.as_str());
        match &endpoint.guest.backend {
            Backend::Vsock { .. } if guests.vsock => Ok(None),
            Backend::Vsock { .. } => {
                Err(format!("endpoint {workload}: its guest has a CID; set [guests] vsock = true"))
            }
            Backend::Hybrid { file, vmm_uid, .. } => {
                // Where nobody says it, this daemon's own user most likely started the VMM.
                let vmm_uid = vmm_uid.unwrap_or_else(|| nix::unistd::getuid().as_raw());
                let path = guests.root.join(pod).join(file);
                let wrong = |error: io::Error| {
                    let remedy = "make its folder, and let this daemon's user write it";
                    format!("endpoint {workload}: {}_{}: {error}; {remedy}", path.display(), guests.port)
                };
                Listener::bind(&path, guests.port, vmm_uid).map(Some).map_err(wrong)
            }
            Backend::Uds { .. } => Err(format!("endpoint {workload}: it has no guest")),
        }
    }

    fn doors(&self) -> MutexGuard<'_, HashMap<PodUid, Door>> {
        lock(&self.doors)
    }
}

fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    // Doors change by one call on the map, and sums can do without one: a panic elsewhere leaves them whole.
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Accepts on the socket of one guest.
async fn accept(
    listener: Listener,
    guest: Arc<Guest>,
    arriving: mpsc::Sender<GuestSocket>,
    mut trouble: AcceptBackoff,
) {
    loop {
        match trouble.next("a guest", || listener.accept()).await {
            Accepted::Guest(stream) => drop(arriving.send(stream).await),
            Accepted::WrongPeer => {
                guest.refuse(reason::WRONG_PEER);
                tokio::time::sleep(WRONG_PEER_REST).await;
            }
        }
    }
}

impl Part for Guests {
    fn name(&self) -> String {
        "endpoints".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        let root = &self.config.guests.root;
        let wrong = |error| format!("{}: {error}; make the folder that [guests] root names", root.display());
        std::fs::read_dir(root).err().map(wrong)
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        if self.judge.records() {
            let warning = "this node records: apps may call what nobody has approved; remove [node] record when they are recorded";
            return vec![warning.to_owned()];
        }
        let missing = |guest: &Arc<Guest>| {
            let app = &guest.endpoint.app;
            self.judge.profile(app).is_none().then(|| judge::missing(app))
        };
        let warnings: HashSet<String> = self.all().iter().filter_map(missing).collect();
        let mut warnings: Vec<_> = warnings.into_iter().collect();
        warnings.sort();
        warnings
    }

    fn measure(&self, sheet: &mut Sheet) {
        let guests = self.all();
        let open = guests.iter().filter(|guest| guest.is_open()).count() as u64;
        sheet.gauge("nova_syscall_guests", "Guests that are connected.", &[], open);
        let mut workloads: HashSet<String> = lock(&self.past).ended().cloned().collect();
        workloads.extend(guests.iter().map(|guest| guest.endpoint.app.workload.to_string()));
        self.tally.measure(sheet, &workloads);
        self.strangers.measure(sheet);
    }

    fn files(&self) -> Versions {
        file_watch::versions([self.config.endpoints.clone()])
    }

    fn reload(&self) -> Result<(), String> {
        let (endpoints, mut mistakes) = endpoints::read(&self.config.endpoints, &self.config.node)?;
        mistakes.extend(self.apply(endpoints));
        if mistakes.is_empty() { Ok(()) } else { Err(mistakes.join("; ")) }
    }
}
