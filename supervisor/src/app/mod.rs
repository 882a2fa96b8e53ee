//! Startup and shutdown. Components start in the following order and stop in reverse:
//!
//! ```text
//! route helper -> drop privileges -> inputs -> run directory -> sandbox -> audit log
//!   -> policy -> slot lock and admin socket -> data-plane threads -> control -> admin API
//! ```
//!
//! The route helper must be spawned before privileges are dropped, and privileges must be dropped before any thread
//! starts or any untrusted input is read.

mod components;
mod credential_failover;
mod data_plane;
mod egress_sockets;
mod guests;
mod inputs;
mod instances;
mod monitors;
pub mod preflight;
mod sandbox;
mod startup_time;
mod task;
mod traffic_metrics;
mod trust;
mod worker;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use nova_daemon::admin::{AdminSocket, AdminSocketError};
use nova_daemon::component::{Component, ComponentRegistry};
use nova_daemon::process::ShutdownSignal;
use nova_daemon::process::privileges::{self, CapabilitySet};
use nova_daemon::process::watchdog::{self, Watchdog};
use nova_daemon::sandbox::{Confinement, SandboxError};
use nova_daemon::{clock, file_watch, sys};
use nova_identity::{DevCa, IdentityError};
use nova_proto::ids::PodUid;
use nova_supervisor_config::{Config, EndpointSource, IdentityConfig, RouteConfig};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::components::ShutdownFlag;
use self::data_plane::NodeDataPlane;
use self::inputs::Inputs;
use self::traffic_metrics::TrafficMetrics;
use self::worker::{SharedState, WorkerService};
use crate::admin::{self, AdminState};
use crate::audit::{self, AuditSink, LostStreamScan};
use crate::control::client::{AgentClient, InstanceInfo};
use crate::control::{ControlHandle, PolicyView, Services, Timing};
use crate::endpoint::table::EndpointTable;
use crate::limits::budget::ConnectionBudget;
use crate::limits::memory;
use crate::net::pair::InstancePair;
use crate::net::routes::{RouteHelper, Routes, ensure_forwarding_disabled};
use crate::net::run_dir::{RunDir, RunDirError};
use crate::net::slot::{SlotError, SlotLock};
use crate::policy::bundles::{BundleFeed, BundleStore};
use crate::proxy::accept::Workers;

/// A fatal error during startup or shutdown.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    #[error("failed to set up managed routes")]
    Routes(#[from] crate::net::routes::RouteError),
    #[error("failed to drop privileges")]
    Privileges(#[from] privileges::PrivilegeError),
    #[error("failed to enter the sandbox")]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    RunDir(#[from] RunDirError),
    /// Preflight checks failed, before the supervisor changed anything.
    #[error("{}", .0.join("\n"))]
    Diagnostics(Vec<String>),
    #[error("failed to open the bundle store")]
    Store(#[from] crate::policy::bundles::StoreError),
    /// The slot could not be locked, typically because another instance holds it.
    #[error("failed to acquire this instance's slot")]
    Slot(#[from] SlotError),
    #[error("failed to open the admin socket")]
    AdminSocket(#[from] AdminSocketError),
    #[error("failed to open the audit log {path}; create its directory, or correct [audit] file")]
    Audit { path: PathBuf, source: io::Error },
    /// The supervisor stopped with audit records that could not be written.
    #[error("{lines} records could not be written to the audit log {path}; free space on its disk")]
    AuditRecordsLost { lines: u64, path: PathBuf },
    /// The supervisor stopped while a write to the audit log was blocked.
    #[error("the last records of the audit log {0} may be missing: a write to it did not return")]
    AuditStuck(PathBuf),
    /// An operating system error, with a description of the failed operation.
    #[error("{0}")]
    System(&'static str, #[source] io::Error),
}

/// Runs the supervisor until SIGTERM, SIGINT or SIGQUIT.
///
/// # Errors
/// Fails if a startup step fails, or if audit records were lost at shutdown.
pub fn run(config: Config) -> Result<(), AppError> {
    let started = Instant::now();
    sys::pin_trim_threshold();
    if let Some(interval) = config.file_poll_interval {
        file_watch::set_idle_interval(interval);
    }

    crate::protocol::headers::register_identity_headers(&config.identity_headers);
    let max_open_files = privileges::raise_file_limit().map_err(system_error("failed to raise the open file limit"))?;
    let budget = ConnectionBudget::from_limits(max_open_files, memory::connection_memory_limit());

    let unconfined = preflight::check_confinement(&config);
    if !unconfined.is_empty() {
        return Err(AppError::Diagnostics(unconfined));
    }

    // Create the run directory early only if necessary: changing its owner needs privileges, and the route helper runs
    // in it. Otherwise a failed start leaves nothing behind.
    if config.node.run_as.is_some() || matches!(config.routes, RouteConfig::Managed { .. }) {
        RunDir::open(&config.run_dir, config.node.run_as)?;
    }

    let routes = Arc::new(setup_routes(&config)?);
    privileges::drop(CapabilitySet::NET_BIND_SERVICE, config.node.run_as)?;

    // Check file access after dropping privileges, as the user that will open the files.
    if !preflight::check_files(&config).is_empty() {
        return Err(AppError::Diagnostics(preflight::diagnostics(&config)));
    }

    let mut certificate = None;
    let dev_ca = || load_dev_ca(&config.identity).inspect(|ca| certificate = Some(ca.certificate_pem()));
    let inputs = Inputs::open(&config, dev_ca)
        .map_err(|errors| AppError::Diagnostics(errors.iter().map(ToString::to_string).collect()))?;
    let pair = InstancePair { slot: config.node.slot, run_dir: RunDir::open(&config.run_dir, None)? };
    let confinement = confine(&config)?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("control")
        .enable_all()
        .build()
        .map_err(system_error("failed to start the control runtime"))?;

    let process = ProcessState { started, budget, routes, pair, confinement };
    let result = runtime.block_on(serve(&config, inputs, certificate, process));
    runtime.shutdown_background();
    result
}

/// The state that is set up before the first thread starts.
struct ProcessState {
    started: Instant,
    budget: Arc<ConnectionBudget>,
    routes: Arc<Routes>,
    pair: InstancePair,
    confinement: Confinement,
}

fn confine(config: &Config) -> Result<Confinement, AppError> {
    // Done first, so that the sandbox need not allow the system's trust store or creating directories.
    let _ = crate::tls::web_roots_warning();
    BundleStore::create(&config.policy.store)?;
    Ok(sandbox::from_config(config).enter()?)
}

async fn serve(config: &Config, inputs: Inputs, dev_ca: Option<String>, process: ProcessState) -> Result<(), AppError> {
    let ProcessState { started, budget, routes, pair, confinement } = process;
    let mut shutdown_signal = ShutdownSignal::install().map_err(system_error("failed to install signal handlers"))?;
    inputs.spawn_watchers();
    let (presence_tx, presence_rx) = mpsc::unbounded_channel();
    let shared = SharedState::open(config, inputs, budget, presence_tx)?;
    let credentials = Arc::clone(&shared.inputs.credentials);
    let identity = Arc::clone(&shared.inputs.identity);
    tokio::spawn(credentials.run_refresh(Arc::clone(&shared.endpoints), Arc::clone(&shared.policy), identity));
    let feed = open_feed(config, &shared)?;

    // Acquire this instance's exclusive resources before opening anything that clients or guests could notice.
    let dedicated = config.node.dedicated.as_ref().map(ToString::to_string);
    let _slot = SlotLock::acquire(&pair.run_dir, config.guests.host_port, dedicated.as_deref())?;
    let admin_socket = AdminSocket::bind(&config.admin_socket)?;

    // A second supervisor with the same configuration would have failed by now, without side effects, so the store is
    // ours.
    if let (IdentityConfig::Dev { bundle_out: Some(path), .. }, Some(certificate)) = (&config.identity, dev_ca) {
        std::fs::write(path, certificate).map_err(system_error("failed to write [identity] bundle_out"))?;
    }

    // The audit log is ours too, and no stream has been opened yet.
    let leftovers = LostStreamScan::new(&config.audit.file);
    let audit = Arc::clone(&shared.audit);
    tokio::task::spawn_blocking(move || leftovers.write_lost_records(&audit));
    let (plane, workers) = start_data_plane(config, &shared, pair.clone())?;
    tokio::spawn(tick_audit_sink(Arc::clone(&shared.audit), Arc::clone(&shared.endpoints)));
    tokio::spawn(forget_old_name_servers(shared.clone()));
    tokio::spawn(instances::watch_audit_log(Arc::clone(&shared.audit), Arc::clone(&shared.policy)));
    tokio::spawn(clock::log_clock_jumps());
    tokio::spawn(memory::trim_periodically(Arc::clone(shared.endpoints.budget().memory())));
    let unknown_cids = plane.unknown_cids();
    let control = start_control(&shared, Arc::clone(&routes), plane, pair.clone(), presence_rx);
    let stopping = Arc::new(ShutdownFlag::default());
    let pressure = Arc::new(workers.pressure().clone());
    let running: [Arc<dyn Component>; 6] =
        [Arc::clone(&feed) as _, pressure, unknown_cids, routes, Arc::clone(&stopping) as _, Arc::new(confinement)];

    let metrics = components::metrics_server(config, &shared, &workers);
    let running = running.into_iter().chain(metrics.clone().map(|server| server as _));
    let components = ComponentRegistry::new(components::all(config, &shared, &workers, running));
    if let Some(server) = metrics {
        tokio::spawn(server.run(Arc::clone(&components)));
    }

    tokio::spawn(Arc::clone(&components).watch());
    tokio::spawn(TrafficMetrics::new(&shared).merge_periodically());

    let address_handover = start_address_handover(config, &shared, pair.clone());

    // All file watchers exist by now, so the node agent's first reload request covers them.
    start_endpoint_source(config, &shared, &control, &feed, pair);

    let admin_state = build_admin_state(config, &shared, &workers, feed, components);
    let startup_timer = tokio::spawn(startup_time::log_time_to_serving(started, Arc::clone(&shared.endpoints)));
    tracing::info!(node = %config.node.id, instance = %config.node.instance, admin = %admin_socket.path().display(), "serving");

    let stopped = async {
        watchdog::notify_ready();
        shutdown_signal.wait().await;
        watchdog::notify_stopping();
        stopping.begin();
        startup_timer.abort();
        // The other instance must take over even if it has no address table yet.
        drop(address_handover);
        tracing::info!("shutting down: draining endpoints");
        control.shutdown().await;
    };

    let serve_result = admin::serve(&admin_socket, admin_state, stopped).await;

    // Stop the workers last, so that their buffered audit records reach the file.
    workers.stop().await;

    // Flush the control thread's records. A panic in this task is logged, and does not affect those of other threads.
    let audit = Arc::clone(&shared.audit);
    let _ = tokio::spawn(async move { audit.flush() }).await;
    let audit_result =
        ensure_audit_flushed(&shared.audit, &config.audit.file).inspect_err(|error| tracing::error!("{error}"));
    serve_result.map_err(system_error("failed to serve the admin socket"))?;
    audit_result
}

fn system_error(context: &'static str) -> impl FnOnce(io::Error) -> AppError {
    move |error| AppError::System(context, error)
}

fn setup_routes(config: &Config) -> Result<Routes, AppError> {
    Ok(match &config.routes {
        RouteConfig::Managed { subnets } => {
            Routes::Managed(RouteHelper::spawn(&config.run_dir, config.node.slot, subnets)?)
        }
        RouteConfig::External => {
            ensure_forwarding_disabled()?;
            Routes::External
        }
        RouteConfig::Loopback { .. } | RouteConfig::None => Routes::None,
    })
}

/// Returns the CA of the dev identity source: the inherited one if `ca_fd` is set, or a new one.
fn load_dev_ca(config: &IdentityConfig) -> Result<DevCa, IdentityError> {
    let IdentityConfig::Dev { ca_fd: Some(fd), .. } = config else { return DevCa::generate() };
    DevCa::from_fd(sys::take_inherited_fd(*fd).map_err(IdentityError::DevCaFd)?)
}

/// Flushes the audit log, and fails if any record did not reach the file.
fn ensure_audit_flushed(audit: &AuditSink, path: &std::path::Path) -> Result<(), AppError> {
    match audit.flush().map(|pending| pending + audit.lost()) {
        Some(0) => Ok(()),
        Some(lines) => Err(AppError::AuditRecordsLost { lines, path: path.to_owned() }),
        None => Err(AppError::AuditStuck(path.to_owned())),
    }
}

/// Periodically submits the control thread's audit records, which it writes when it rejects guest connections.
async fn tick_audit_sink(audit: Arc<AuditSink>, endpoints: Arc<EndpointTable>) {
    loop {
        let delay = if endpoints.load().is_empty() { file_watch::idle_delay() } else { audit::FLUSH_INTERVAL };
        tokio::time::sleep(delay).await;
        audit.tick();
    }
}

/// Clears the DNS caches whenever the name servers change, since those of a VPN may give other answers.
async fn forget_old_name_servers(shared: SharedState) {
    let mut servers = shared.inputs.name_servers.subscribe();
    while servers.changed().await.is_ok() {
        shared.inputs.dns_health.reset();
        for endpoint in shared.endpoints.load().iter() {
            endpoint.dns_cache.clear();
        }
    }
}

fn open_feed(config: &Config, shared: &SharedState) -> Result<Arc<BundleFeed>, AppError> {
    let policy = Arc::clone(&shared.policy);
    let trust = Arc::clone(&shared.inputs.trust);
    let on_activate = Box::new(move |policy: &_| trust.apply_policy(policy));
    let feed = BundleFeed::open(&config.policy, &config.node.id, policy, on_activate)?;
    let feed =
        Arc::new(feed.with_trust_domain(config.identity.trust_domain()).dedicated_to(config.node.dedicated.clone()));
    feed.start(SystemTime::now());

    let watch = Arc::clone(&feed).watch().map_err(system_error("failed to start the thread that loads bundles"))?;
    tokio::spawn(watch);
    Ok(feed)
}

fn start_data_plane(
    config: &Config,
    shared: &SharedState,
    pair: InstancePair,
) -> Result<(NodeDataPlane, Workers), AppError> {
    let worker_state = shared.clone();
    let workers = Workers::start(config.node.workers, move || Ok(WorkerService::new(worker_state.clone())))
        .map_err(system_error("failed to start the data plane"))?;
    let plane = NodeDataPlane::new(workers.clone(), shared, config, pair);
    if config.guests.vsock {
        plane.listen_vsock().map_err(system_error("failed to listen on AF_VSOCK"))?;
    }

    let watchdog = Watchdog::from_environment();
    if let Some(watchdog) = watchdog.map_err(system_error("failed to read NOTIFY_SOCKET and WATCHDOG_USEC"))? {
        tokio::spawn(feed_watchdog(watchdog, workers.clone()));
    }

    Ok((plane, workers))
}

/// Feeds the systemd watchdog while this thread and all data-plane threads are responsive.
async fn feed_watchdog(watchdog: Watchdog, workers: Workers) {
    while workers.are_alive().await {
        watchdog.feed().await;
    }
}

fn start_control(
    shared: &SharedState,
    routes: Arc<Routes>,
    plane: NodeDataPlane,
    pair: InstancePair,
    presence_rx: mpsc::UnboundedReceiver<(PodUid, u64, bool)>,
) -> ControlHandle {
    let (control, service) = ControlHandle::new(Services {
        plane: Arc::new(plane),
        identity: Arc::clone(&shared.inputs.identity),
        credentials: Arc::clone(&shared.inputs.credentials),
        routes,
        policy: Arc::clone(&shared.policy) as Arc<dyn PolicyView>,
        sockets: Arc::clone(&shared.links.sockets),
        addressing: shared.addressing,
        table: Arc::clone(&shared.endpoints),
        pair,
        timing: Timing::default(),
    });

    tokio::spawn(service);
    tokio::spawn(forward_presence(presence_rx, control.clone()));
    control
}

/// Awaits the node agent's address table, and tells the other instance about it until the returned set is dropped.
fn start_address_handover(config: &Config, shared: &SharedState, pair: InstancePair) -> JoinSet<()> {
    let mut task = JoinSet::new();
    if let EndpointSource::Control { socket, .. } = &config.endpoints {
        // Until the agent's first snapshot says otherwise.
        shared.endpoints.addresses().expect_table();

        let endpoints = Arc::clone(&shared.endpoints);
        task.spawn(instances::defer_until_addresses(pair, socket.clone(), endpoints, Arc::clone(&shared.policy)));
    }

    task
}

fn start_endpoint_source(
    config: &Config,
    shared: &SharedState,
    control: &ControlHandle,
    feed: &Arc<BundleFeed>,
    pair: InstancePair,
) {
    let (EndpointSource::Control { socket: source, .. } | EndpointSource::File { path: source }) = &config.endpoints;
    tokio::spawn(instances::watch_instance_count(pair, source.clone(), control.clone()));

    match &config.endpoints {
        EndpointSource::Control { socket, novalet_uid } => {
            let client = AgentClient {
                socket: socket.clone(),
                agent_uid: *novalet_uid,
                instance_info: InstanceInfo {
                    instance: config.node.instance.clone(),
                    slot: config.node.slot,
                    dedicated: config.node.dedicated.clone().map(Into::into),
                },
                control: control.clone(),
                policy: Arc::clone(&shared.policy) as Arc<dyn PolicyView>,
                feed: Some(Arc::clone(feed)),
                timing: Timing::default(),
            };
            tokio::spawn(client.run());
        }
        EndpointSource::File { path } => {
            tokio::spawn(preflight::endpoints_file(config, path).run(control.clone()));
        }
    }
}

async fn forward_presence(mut presence_rx: mpsc::UnboundedReceiver<(PodUid, u64, bool)>, control: ControlHandle) {
    while let Some((pod, generation, is_present)) = presence_rx.recv().await {
        if is_present {
            control.presence_restored(&pod, generation);
        } else {
            control.presence_lost(&pod, generation);
        }
    }
}

fn build_admin_state(
    config: &Config,
    shared: &SharedState,
    workers: &Workers,
    feed: Arc<BundleFeed>,
    components: Arc<ComponentRegistry>,
) -> AdminState {
    AdminState {
        node: config.node.id.clone(),
        instance: config.node.instance.clone(),
        endpoints: Arc::clone(&shared.endpoints),
        policy: Arc::clone(&shared.policy),
        feed,
        audit_file: config.audit.file.clone(),
        audit: Arc::downgrade(&shared.audit),
        workers: workers.clone(),
        connections: Arc::clone(&shared.registry),
        sockets: Arc::clone(&shared.links.sockets),
        credentials: Arc::clone(&shared.inputs.credentials),
        identity: Arc::clone(&shared.inputs.identity),
        identity_source: config.identity.name(),
        components,
    }
}
