//! Starts everything in the one order that is safe, and stops it in the reverse.
//!
//! ```text
//! route helper -> privileges dropped -> inputs -> run directory -> sandbox -> audit log -> policy -> slot and operator's socket
//! -> data-plane threads -> control -> answers to operators
//! ```
//! The helper must exist before privileges go, and privileges must go before a thread or a hostile byte comes.

mod calls;
mod data;
mod endings;
mod guests;
mod identities;
mod inputs;
mod instances;
mod migration;
mod parts;
mod plane;
pub mod preflight;
mod sandbox;
mod sockets;
mod stale;
mod start;
mod task;
mod trust;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use nova_daemon::admin::{OperatorSocket, SocketError};
use nova_daemon::part::{Part, Parts};
use nova_daemon::privileges::{self, CapabilitySet};
use nova_daemon::process::Ending;
use nova_daemon::sandbox::{Confinement, SandboxError};
use nova_daemon::watchdog::Watchdog;
use nova_daemon::{clock, sys};
use nova_proto::ids::PodUid;
use tokio::sync::mpsc;

use self::data::{DataService, Shared};
use self::inputs::{Inputs, with_causes};
use self::parts::Stopping;
use crate::admin::{self, AdminHandles};
use crate::audit::{self, AuditSink, Leftovers};
use crate::config::{Config, EndpointSource, RouteConfig};
use crate::control::client::{Client, Introduction};
use crate::control::{Control, PolicyView, Services, Timing};
use crate::identity::{DevCa, IdentityConfig};
use crate::limits::budget::Budget;
use crate::limits::memory;
use crate::net::pair::Pair;
use crate::net::routes::{RouteHelper, Routes, refuse_forwarding};
use crate::net::run_dir::{RunDir, RunDirError};
use crate::net::slot::{Slot, SlotError};
use crate::policy::bundles::{BundleFeed, BundleStore};
use crate::proxy::accept::Workers;

/// Why the supervisor does not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// The route helper.
    #[error("managed routes")]
    Routes(#[from] crate::net::routes::RouteError),
    /// Privileges could not be dropped.
    #[error("dropping privileges")]
    Privileges(#[from] privileges::PrivilegeError),
    /// The sandbox could not be entered.
    #[error("entering the sandbox")]
    Sandbox(#[from] SandboxError),
    /// The run directory.
    #[error(transparent)]
    RunDir(#[from] RunDirError),
    /// Mistakes that would keep the supervisor from serving, found before it changed anything.
    #[error("{}", .0.join("\n"))]
    Mistakes(Vec<String>),
    /// The bundle store.
    #[error("bundle store")]
    Store(#[from] crate::policy::bundles::StoreError),
    /// Another instance has the slot.
    #[error("slot of this instance")]
    Slot(#[from] SlotError),
    /// The operator's socket.
    #[error("operator's socket")]
    Operator(#[from] SocketError),
    /// The audit log.
    #[error("the audit log {path} cannot be opened; create its folder, or correct [audit] file")]
    Audit {
        /// The file.
        path: PathBuf,
        /// What the kernel says.
        #[source]
        source: io::Error,
    },
    /// The supervisor stopped while lines of the audit log could not be written.
    #[error("{lines} lines are missing in the audit log {path}, which could not be written; free space on its disk")]
    Unrecorded {
        /// How many.
        lines: u64,
        /// The file.
        path: PathBuf,
    },
    /// The supervisor stopped while a write to the audit log did not return.
    #[error("the last lines of the audit log {0} may be missing: a write to it did not return")]
    AuditStuck(PathBuf),
    /// An error of the operating system.
    #[error("{0}")]
    System(&'static str, #[source] io::Error),
}

/// Runs the supervisor until SIGTERM, SIGINT or SIGQUIT.
///
/// # Errors
/// [`AppError`] when something that it cannot do without is missing.
pub fn run(config: Config) -> Result<(), AppError> {
    let started = Instant::now();
    sys::give_memory_back();
    crate::protocol::headers::add_identity(&config.identity_headers);
    let files = privileges::raise_file_limit().map_err(system("raising the limit of open files"))?;
    let budget = Budget::of(files, memory::for_connections());
    let unconfined = preflight::unconfined(&config);
    if !unconfined.is_empty() {
        return Err(AppError::Mistakes(unconfined));
    }
    // Handing it to another user takes privileges, and the route helper runs in it. Otherwise a failed start creates nothing.
    if config.node.run_as.is_some() || matches!(config.routes, RouteConfig::Managed { .. }) {
        RunDir::open(&config.run_dir, config.node.run_as)?;
    }
    let routes = Arc::new(routes(&config)?);
    privileges::drop(CapabilitySet::NET_BIND_SERVICE, config.node.run_as)?;
    // Checked after privileges are dropped, as the user who will need the files.
    if !preflight::wrong_files(&config).is_empty() {
        return Err(AppError::Mistakes(preflight::mistakes(&config)));
    }
    let mut certificate = None;
    let dev_ca = || handed_over_ca(&config.identity).inspect(|ca| certificate = Some(ca.certificate_pem()));
    let inputs = Inputs::open(&config, dev_ca).map_err(AppError::Mistakes)?;
    let pair = Pair { slot: config.node.slot, run_dir: RunDir::open(&config.run_dir, None)? };
    let confinement = confine(&config)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("control")
        .enable_all()
        .build()
        .map_err(system("starting the control runtime"))?;
    let outcome =
        runtime.block_on(serve(&config, inputs, certificate, Process { started, budget, routes, pair, confinement }));
    runtime.shutdown_background();
    outcome
}

/// The state that is set up before the first thread starts.
struct Process {
    started: Instant,
    budget: Arc<Budget>,
    routes: Arc<Routes>,
    pair: Pair,
    confinement: Confinement,
}

fn confine(config: &Config) -> Result<Confinement, AppError> {
    // Done first, so that the sandbox need not allow the system's trust store or creating directories.
    let _ = crate::tls::web_roots_warning();
    BundleStore::create(&config.policy.store)?;
    Ok(sandbox::from_config(config).enter()?)
}

async fn serve(config: &Config, inputs: Inputs, dev_ca: Option<String>, process: Process) -> Result<(), AppError> {
    let Process { started, budget, routes, pair, confinement } = process;
    let mut ending = Ending::watch().map_err(system("watching for signals"))?;
    inputs.follow();
    let (presence_news, guests) = mpsc::unbounded_channel();
    let shared = Shared::open(config, inputs, budget, presence_news)?;
    let (credentials, identity) = (Arc::clone(&shared.inputs.credentials), Arc::clone(&shared.inputs.identity));
    tokio::spawn(credentials.follow(Arc::clone(&shared.endpoints), identity));
    let feed = open_feed(config, &shared)?;
    // What else an instance must have for itself, before it opens anything that callers or guests would notice.
    let dedicated = config.node.dedicated.as_ref().map(|workload| workload.as_str());
    let _slot = Slot::take(&pair.run_dir, config.guests.host_port, dedicated)?;
    let operator = OperatorSocket::bind(&config.admin_socket)?;
    // The store is ours now: a second supervisor with the same configuration has ended there, and changed nothing.
    if let (IdentityConfig::Dev { bundle_out: Some(path), .. }, Some(certificate)) = (&config.identity, dev_ca) {
        std::fs::write(path, certificate).map_err(system("writing bundle_out of [identity]"))?;
    }
    // So is the log, and no stream was opened yet.
    let (left, audit) = (Leftovers::of(&config.audit.file), Arc::clone(&shared.audit));
    tokio::task::spawn_blocking(move || left.tell(&audit));
    let (plane, workers) = start_data_plane(config, &shared, pair.clone())?;
    tokio::spawn(hand_over_lines(Arc::clone(&shared.audit)));
    tokio::spawn(instances::follow_log(Arc::clone(&shared.audit), Arc::clone(&shared.policy)));
    tokio::spawn(clock::tell_jumps());
    tokio::spawn(memory::give_back(Arc::clone(shared.endpoints.budget().memory())));
    let strangers = plane.strangers();
    let control = start_control(config, &shared, Arc::clone(&routes), plane, pair, guests);
    let stopping = Arc::new(Stopping::default());
    let pressure = Arc::new(workers.pressure().clone());
    let running: [Arc<dyn Part>; 6] =
        [Arc::clone(&feed) as _, pressure, strangers, routes, Arc::clone(&stopping) as _, Arc::new(confinement)];
    let parts = Parts::new(parts::all(config, &shared, running));
    tokio::spawn(Arc::clone(&parts).follow());
    let handles = operators_view(config, &shared, feed, parts);
    let starting = tokio::spawn(start::tell_time_to_serving(started, Arc::clone(&shared.endpoints)));
    tracing::info!(node = %config.node.id, instance = %config.node.instance, admin = %operator.path().display(), "serving");
    let stopped = async {
        ending.wait().await;
        stopping.begin();
        starting.abort();
        tracing::info!("stopping: endpoints drain");
        control.shutdown().await;
    };
    let served = admin::serve(&operator, handles, stopped).await;
    // Last: what the threads have recorded, and not handed over yet, must reach the file.
    workers.stop().await;
    // If this task panics, the supervisor's log says so; the audit lines of the other threads are safe.
    let _ = tokio::spawn(flush(Arc::clone(&shared.audit))).await;
    let recorded = all_recorded(&shared.audit, &config.audit.file).inspect_err(|error| tracing::error!("{error}"));
    served.map_err(system("serving the operator's socket"))?;
    recorded
}

fn system(doing: &'static str) -> impl FnOnce(io::Error) -> AppError {
    move |error| AppError::System(doing, error)
}

fn routes(config: &Config) -> Result<Routes, AppError> {
    Ok(match &config.routes {
        RouteConfig::Managed { subnets } => {
            Routes::Managed(RouteHelper::spawn(&config.run_dir, config.node.slot, subnets)?)
        }
        RouteConfig::External => {
            refuse_forwarding()?;
            Routes::External
        }
        RouteConfig::None => Routes::None,
    })
}

/// The CA of the dev source: the one that was handed over, or a new one.
fn handed_over_ca(config: &IdentityConfig) -> Result<DevCa, String> {
    let IdentityConfig::Dev { ca_fd: Some(fd), .. } = config else { return DevCa::generate().map_err(with_causes) };
    let fd = sys::take_inherited_fd(*fd).map_err(|error| format!("ca_fd names no inherited descriptor: {error}"))?;
    DevCa::from_fd(fd).map_err(with_causes)
}

/// Whether every line reached the file.
fn all_recorded(audit: &AuditSink, path: &std::path::Path) -> Result<(), AppError> {
    match audit.flush().map(|held| held + audit.lost()) {
        Some(0) => Ok(()),
        Some(lines) => Err(AppError::Unrecorded { lines, path: path.to_owned() }),
        None => Err(AppError::AuditStuck(path.to_owned())),
    }
}

/// Hands over the audit lines of the control thread, which writes some as well: it refuses guests.
async fn hand_over_lines(audit: Arc<AuditSink>) {
    let mut ticks = tokio::time::interval(audit::FLUSH_EVERY);
    loop {
        ticks.tick().await;
        audit.tick();
    }
}

/// Writes the audit lines of the thread that this task runs on.
async fn flush(audit: Arc<AuditSink>) {
    let _ = audit.flush();
}

fn open_feed(config: &Config, shared: &Shared) -> Result<Arc<BundleFeed>, AppError> {
    let (policy, trust) = (Arc::clone(&shared.policy), Arc::clone(&shared.inputs.trust));
    let on_activate = Box::new(move |policy: &_| trust.follow_policy(policy));
    let feed = BundleFeed::open(&config.policy, &config.node.id, policy, on_activate)?;
    let feed = Arc::new(feed.of(config.identity.trust_domain()).dedicated_to(config.node.dedicated.clone()));
    feed.start(SystemTime::now());
    tokio::spawn(Arc::clone(&feed).watch());
    Ok(feed)
}

fn start_data_plane(config: &Config, shared: &Shared, pair: Pair) -> Result<(plane::Plane, Workers), AppError> {
    let for_threads = shared.clone();
    let workers = Workers::start(config.node.workers, move || DataService::new(for_threads.clone()))
        .map_err(system("starting the data plane"))?;
    let plane = plane::Plane::new(workers.clone(), shared, config, pair);
    if config.guests.vsock {
        plane.listen_vsock().map_err(system("listening on AF_VSOCK"))?;
    }
    if let Some(watchdog) = Watchdog::from_environment().map_err(system("reading NOTIFY_SOCKET and WATCHDOG_USEC"))? {
        tokio::spawn(show_life(watchdog, workers.clone()));
    }
    Ok((plane, workers))
}

/// For as long as this thread and all those of the data plane run.
async fn show_life(watchdog: Watchdog, workers: Workers) {
    while workers.are_alive().await {
        watchdog.feed().await;
    }
}

fn start_control(
    config: &Config,
    shared: &Shared,
    routes: Arc<Routes>,
    plane: plane::Plane,
    pair: Pair,
    guests: mpsc::UnboundedReceiver<(PodUid, u64, bool)>,
) -> Control {
    let timing = Timing::default();
    let (control, service) = Control::new(Services {
        plane: Arc::new(plane),
        identity: Arc::clone(&shared.inputs.identity),
        credentials: Arc::clone(&shared.inputs.credentials),
        routes,
        policy: Arc::clone(&shared.policy) as Arc<dyn PolicyView>,
        sockets: Arc::clone(&shared.links.sockets),
        table: Arc::clone(&shared.endpoints),
        pair: pair.clone(),
        timing,
    });
    tokio::spawn(service);
    tokio::spawn(tell_presence(guests, control.clone()));
    match &config.endpoints {
        EndpointSource::Control { socket, novalet_uid } => {
            let client = Client {
                socket: socket.clone(),
                novalet_uid: *novalet_uid,
                introduction: Introduction {
                    instance: config.node.instance.clone(),
                    slot: config.node.slot,
                    dedicated: config.node.dedicated.clone(),
                },
                control: control.clone(),
                policy: Arc::clone(&shared.policy) as Arc<dyn PolicyView>,
                timing,
            };
            tokio::spawn(client.run());
        }
        EndpointSource::File { path } => {
            tokio::spawn(instances::count(pair, path.clone(), control.clone()));
            tokio::spawn(preflight::endpoints_file(config, path).run(control.clone()));
        }
    }
    control
}

async fn tell_presence(mut guests: mpsc::UnboundedReceiver<(PodUid, u64, bool)>, control: Control) {
    while let Some((pod, generation, is_there)) = guests.recv().await {
        if is_there {
            control.presence_back(&pod, generation);
        } else {
            control.presence_lost(&pod, generation);
        }
    }
}

fn operators_view(config: &Config, shared: &Shared, feed: Arc<BundleFeed>, parts: Arc<Parts>) -> AdminHandles {
    AdminHandles {
        node: config.node.id.clone(),
        instance: config.node.instance.clone(),
        endpoints: Arc::clone(&shared.endpoints),
        policy: Arc::clone(&shared.policy),
        feed,
        audit_file: config.audit.file.clone(),
        connections: Arc::clone(&shared.registry),
        sockets: Arc::clone(&shared.links.sockets),
        credentials: Arc::clone(&shared.inputs.credentials),
        identity: Arc::clone(&shared.inputs.identity),
        identity_source: config.identity.name(),
        abilities: shared.inputs.parents.abilities(),
        parts,
    }
}
