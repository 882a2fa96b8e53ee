//! Startup, main loop and shutdown of the node agent.

mod error;
mod isolation;
mod workloads;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::stat::{Mode, umask};
use nova_daemon::file_watch::{self, FileWatcher};
use nova_daemon::process::watchdog;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;

pub use self::error::RunError;
pub use self::isolation::IsolationError;
use self::workloads::WorkloadSource;
pub use self::workloads::WorkloadTableError;
use crate::agent::Agent;
use crate::children::{ChildRegistry, RecordStore};
use crate::cli::{RouteMode, RunOptions, SupervisorOptions};
use crate::control::server;
use crate::control::table::EndpointTable;
use crate::guest::config::LinkPorts;
use crate::guest::{DriverOptions, GuestDrivers, ImageHost, JailedTools, ProcessGuests};
use crate::history::{History, now_ms};
use crate::host::{dirs, sockets};
use crate::net::flows::FlowManager;
use crate::net::ipam::Ipam;
use crate::net::routes::Routes;
use crate::placement::Placement;
use crate::placement::load::{load_placements, print_diagnostics};
use crate::pods::{self, DesiredState, Node, SocketDelivery};
use crate::supervisors::{self, DedicatedSupervisors, SupervisorLauncher, SupervisorRecord, Supervisors};
use crate::syscalls::SyscallIntegration;
use crate::{admin, capability, controller};

/// Interval at which the progress of a stop request is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed at shutdown for supervisors to apply the last removals.
const LAST_UPDATE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed at shutdown for the admin server, which polls the pods, to answer a stop request.
const SHUTDOWN_LINGER: Duration = Duration::from_millis(50);

/// The store of supervisor records, and the records left in it by a previous agent.
struct SupervisorState {
    records: RecordStore<SupervisorRecord>,
    previous: BTreeMap<String, SupervisorRecord>,
}

/// A node that has adopted its guests, but accepts no connections yet.
struct StartedNode {
    node: Arc<Node>,
    /// The pods of the previous agent.
    previous: Vec<DesiredState>,
    /// The contents of the placements file, if there is one.
    placements: Option<Vec<Placement>>,
    watcher: FileWatcher,
}

/// Runs the agent until it is stopped. If startup fails, anything already started is cleaned up.
pub async fn run(options: RunOptions) -> Result<(), RunError> {
    run_with(options, async |_| Ok(JoinSet::new())).await
}

/// Like [`run`], for a program that supplies the placements itself.
///
/// `source` is called once the previous agent's pods have been adopted, and before shared supervisors can connect. The
/// tasks that it returns run until the agent stops. Pods stay as they are until it calls [`pods::Pods::reconcile`].
pub async fn run_with<E: From<RunError>>(
    mut options: RunOptions,
    source: impl AsyncFnOnce(&Arc<Agent>) -> Result<JoinSet<Infallible>, E>,
) -> Result<(), E> {
    let (_lock, started) = start(&mut options).await?;

    let result = serve(&options, started, source).await;
    clean_up(&options);
    result
}

/// Builds the node and adopts the previous agent's guests. Also returns the lock on the run directory.
async fn start(options: &mut RunOptions) -> Result<(fs::File, StartedNode), RunError> {
    options.make_absolute().map_err(RunError::Paths)?;
    options.supervisors.resolve_trust_domain();
    isolation::check(options)?;

    // Restrict sockets created by children to owner and group. The setgid directory assigns the supervisor's group.
    umask(Mode::from_bits_truncate(0o007));
    nova_daemon::process::check_files_on_hangup().map_err(RunError::Signals)?;

    // Each process of a guest takes a descriptor.
    nova_daemon::process::privileges::raise_file_limit().map_err(RunError::FileLimit)?;

    // Start watching before the first read, so that no change is missed.
    let mut watcher = FileWatcher::default();
    watcher.next(|| file_watch::versions(options.placements.clone())).await;
    let placements = match &options.placements {
        Some(path) => Some(initial_placements(path, options)?),
        None => None,
    };

    let lock = create_dirs(options)?;
    let (children, previous) = ChildRegistry::open(&options.run_dir, &options.children, helper_program(options)?)
        .map_err(RunError::PreviousState)?;
    let (records, orphans) = RecordStore::open(&options.run_dir.join("state/supervisors"), options.children.keep)
        .map_err(RunError::PreviousState)?;
    let supervisors = SupervisorState { records, previous: orphans };

    let placed_ips = placements.iter().flatten().map(|placement| placement.endpoint.ip);
    let networks = supervisors::adoptable_networks(&supervisors.previous, options.switch.dedicated_ip);
    let retained_ips = placed_ips.chain(pods::adoptable_addresses(&previous)).chain(networks).collect();
    let flows = FlowManager::open(&options.switch, options.supervisor_netns.as_deref(), &retained_ips).await?;
    let flows = flows.map(Arc::new);

    let node = Arc::new(build_node(options, children, supervisors, flows)?);
    let previous = node.adopt_all(previous).await;

    Ok((lock, StartedNode { node, previous, placements, watcher }))
}

fn initial_placements(path: &Path, options: &RunOptions) -> Result<Vec<Placement>, RunError> {
    load_placements(path, options.node.as_deref(), options.supervisors.trust_domain.as_deref()).map_err(|report| {
        print_diagnostics(&report, "nothing was started");
        RunError::InvalidPlacements { count: report.problems.len(), path: path.to_owned() }
    })
}

async fn serve<E: From<RunError>>(
    options: &RunOptions,
    started: StartedNode,
    source: impl AsyncFnOnce(&Arc<Agent>) -> Result<JoinSet<Infallible>, E>,
) -> Result<(), E> {
    let StartedNode { node, previous, placements, watcher } = started;
    let workloads = WorkloadSource::open(options, &node.table).await.map_err(RunError::WorkloadTable)?;
    let own_uid = nix::unistd::geteuid().as_raw();
    let mut uids = options.supervisor_uid.clone();
    uids.push(own_uid);

    let listener = sockets::listen(&options.control_socket, 0o660, options.supervisor_gid).map_err(RunError::Socket)?;
    let admin_listener =
        sockets::listen(&options.run_dir.join(admin::SOCKET_NAME), 0o600, None).map_err(RunError::Socket)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(RunError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(RunError::Signals)?;

    node.supervisors.start_shared();
    node.supervisors.stop_orphans().await;

    let agent = Arc::new(Agent::new(Arc::clone(&node)));
    agent.pods().resume(previous);

    // Reconcile immediately, so that resumed pods that are no longer placed here do not start. A controller sends its
    // placements later.
    if let Some(placements) = placements {
        agent.pods().reconcile(placements);
    }

    let mut source_tasks = source(&agent).await?;
    node.table.publish_addresses();

    let mut servers = JoinSet::new();
    servers.spawn(server::serve(listener, uids, Arc::clone(&node.table)));
    let mut background = spawn_background_tasks(&agent, Arc::clone(&node), options, watcher);
    if let Some(workloads) = workloads {
        background.spawn(workloads.run());
    }
    let admin_server = tokio::spawn(admin::server::serve(admin_listener, Arc::clone(&agent)));

    tracing::info!(socket = %options.control_socket.display(), "ready for supervisor connections");
    watchdog::notify_ready();

    tokio::select! {
        () = wait_for_stop(&agent, &mut terminate, &mut interrupt) => {}
        Some(Err(error)) = source_tasks.join_next() => return Err(RunError::Source(error).into()),
    }

    watchdog::notify_stopping();
    source_tasks.shutdown().await;
    background.shutdown().await;

    if options.children.keep && !agent.is_shutting_down() {
        tracing::info!("leaving guests and supervisors running for the next agent with this run directory to adopt");
        return Ok(());
    }

    let tasks = agent.pods().stop_all(false);
    for task in tasks {
        let _ = task.await;
    }

    let _ = tokio::time::timeout(LAST_UPDATE_TIMEOUT, node.table.until_applied()).await;
    tokio::join!(node.supervisors.stop(), tokio::time::sleep(SHUTDOWN_LINGER));

    if !options.children.keep {
        // Supervisors adopted from a previous agent have been stopped too.
        let _ = nova_daemon::files::remove_tree(&options.run_dir.join("state/supervisors"));
    }

    admin_server.abort();
    servers.shutdown().await;
    Ok(())
}

/// Spawns the OVS flow reconciler, the capability monitor and the source of placements.
fn spawn_background_tasks(
    agent: &Arc<Agent>,
    node: Arc<Node>,
    options: &RunOptions,
    watcher: FileWatcher,
) -> JoinSet<Infallible> {
    let mut tasks = JoinSet::new();
    if let Some(flows) = &node.flows {
        tasks.spawn(Arc::clone(flows).reconcile_forever());
    }
    tasks.spawn(capability::monitor(node, agent.missing_capabilities().clone(), options.healthy_check_interval));

    if let (Some(socket), Some(name)) = (options.controller_options.controller.clone(), options.node.clone()) {
        tasks.spawn(controller::run(Arc::clone(agent), socket, name, options.controller_options.clone()));
    }
    if let Some(path) = options.placements.clone() {
        tasks.spawn(reload_on_change(Arc::clone(agent), path, options.clone(), watcher));
    }

    tasks
}

/// Reloads the placements file whenever it changes. A missing file is ignored, because editors remove it briefly.
async fn reload_on_change(
    agent: Arc<Agent>,
    path: PathBuf,
    options: RunOptions,
    mut watcher: FileWatcher,
) -> Infallible {
    loop {
        watcher.next(|| file_watch::versions([path.clone()])).await;
        if path.exists() && !agent.is_shutting_down() {
            agent.reload(&path, options.node.as_deref(), options.supervisors.trust_domain.as_deref());
        }
    }
}

/// Returns on a signal, or once all pods have drained after a stop request.
async fn wait_for_stop(agent: &Agent, terminate: &mut Signal, interrupt: &mut Signal) {
    let drained = async {
        agent.shutdown_requested().await;
        while !agent.pods().is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    tokio::select! {
        () = drained => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

fn build_node(
    options: &RunOptions,
    children: ChildRegistry,
    supervisors: SupervisorState,
    flows: Option<Arc<FlowManager>>,
) -> Result<Node, RunError> {
    // If guests survive a restart, keep the syscall supervisor's existing state so that it never sees them disappear.
    let syscalls = match &options.syscalls {
        Some(config) if options.children.keep => Some(SyscallIntegration::open(config, options.syscalls_optional)?),
        Some(config) => Some(SyscallIntegration::new(config, options.syscalls_optional)?),
        None => None,
    };

    let table = Arc::new(EndpointTable::new(now_ms()));
    let self_exe = helper_program(options)?;
    let bin_dir = options.guest_bin_dir.clone().unwrap_or_else(|| self_exe.with_file_name(""));
    let process = ProcessGuests { self_exe, bin_dir, hide: options.hidden_dirs() };

    let supervisors = build_supervisors(options, supervisors, &table, flows.as_ref())?;
    let tools = JailedTools { launcher: process.self_exe.clone() };
    let guests = GuestDrivers::prepare(DriverOptions {
        mode: options.guests,
        process,
        microvm: &options.microvm,
        kata: &options.kata,
        run_dir: &options.run_dir,
        runs_images: options.images.state_dir.is_some(),
        supervises_syscalls: options.syscalls.is_some(),
    })?;
    let images = match &options.images.state_dir {
        Some(dir) => Some(ImageHost::open(dir, &options.images, tools, options.private_dirs())?),
        None => None,
    };

    let routes = build_routes(options);
    let cooldown = Duration::from_millis(options.ip_cooldown_ms);
    let ipam = Ipam::open(cooldown, &options.run_dir.join("state/addresses")).map_err(RunError::Cooldowns)?;

    Ok(Node {
        supervisors,
        table,
        guests,
        images,
        routes,
        flows,
        ipam,
        history: History::default(),
        ports: LinkPorts {
            host: options.host_port.clone(),
            guest: options.guest_port,
            syscalls: syscalls.as_ref().map(SyscallIntegration::port),
        },
        syscalls,
        delivery: SocketDelivery::new(options.uds_root.clone()),
        guest_root: options.guest_root.clone(),
        run_dir: options.run_dir.clone(),
        gid: options.supervisor_gid,
        drain_margin: Duration::from_millis(options.drain_margin_ms),
        generations: Mutex::default(),
        children,
        adopted: Mutex::default(),
    })
}

fn build_routes(options: &RunOptions) -> Routes {
    let is_external = match options.routes {
        Some(mode) => mode == RouteMode::External,
        None => options.supervisors.has_external_routes(),
    };
    if is_external { Routes::External(options.supervisor_netns.clone()) } else { Routes::Managed }
}

fn build_supervisors(
    options: &RunOptions,
    state: SupervisorState,
    table: &Arc<EndpointTable>,
    flows: Option<&Arc<FlowManager>>,
) -> Result<Supervisors, RunError> {
    let SupervisorState { records, previous } = state;
    let config = &options.supervisors;
    let dedicated = match (&config.dedicated_config, &config.dedicated_dir) {
        (Some(template), Some(dir)) => Some(DedicatedSupervisors {
            template: template.clone(),
            dir: dir.clone(),
            users: config.dedicated_users,
            audit_gid: config.dedicated_audit_group,
            first_port: config.dedicated_port,
            switch: flows.cloned().zip(options.switch.dedicated_ip),
            guest_root: options.guest_root.clone(),
            is_jailed: config.jail_supervisors,
            spire: options.spire_socket.clone(),
            secrets: config.dedicated_secrets.clone(),
            table: Arc::clone(table),
            state: Mutex::default(),
            allocation_lock: tokio::sync::Mutex::default(),
        }),
        _ => None,
    };

    let launcher = SupervisorLauncher {
        self_exe: helper_program(options)?,
        program: supervisor_program(config)?,
        namespace: options.supervisor_netns.clone(),
        run_dir: options.run_dir.clone(),
        is_jailed: config.jail_supervisors,
        system_roots: config.system_roots.clone(),
        drain_timeout: config.drain_timeout,
        records,
    };
    Ok(Supervisors::new(launcher, config.supervisor.clone(), config.syscall_supervisor.clone(), dedicated, previous))
}

/// Returns the canonical path of the helper program.
fn helper_program(options: &RunOptions) -> Result<PathBuf, RunError> {
    match &options.helper {
        Some(path) => path.canonicalize().map_err(|error| RunError::Helper(path.clone(), error)),
        None => std::env::current_exe().map_err(RunError::CurrentExe),
    }
}

/// Returns the path of the supervisor binary, which must exist if the agent has supervisors to start.
fn supervisor_program(options: &SupervisorOptions) -> Result<PathBuf, RunError> {
    let program = match &options.supervisor_program {
        Some(path) => path.clone(),
        None => std::env::current_exe().map_err(RunError::CurrentExe)?.with_file_name("nova-supervisor"),
    };

    let is_needed = !options.supervisor.is_empty() || options.dedicated_config.is_some();
    if is_needed && !program.exists() {
        return Err(RunError::MissingSupervisor(program));
    }
    Ok(program)
}

/// Creates the run directory and guest root, and locks the run directory. The lock is released when the process exits.
fn create_dirs(options: &RunOptions) -> Result<fs::File, RunError> {
    let run = &options.run_dir;
    if fs::metadata(run).is_ok_and(|meta| meta.uid() != nix::unistd::geteuid().as_raw()) {
        return Err(RunError::ForeignRunDir(run.clone()));
    }

    create_dir(run, 0o700, None, None)?;

    let lock = fs::File::create(run.join("lock")).map_err(RunError::LockFile)?;
    if lock.try_lock().is_err() {
        return Err(RunError::AlreadyRunning(run.clone()));
    }

    // Dedicated supervisors share no group, so let others traverse the root. Each can open only its own pods' directories.
    let has_other_users = options.supervisors.dedicated_users.is_some();
    let guest_root_mode = if has_other_users { 0o751 } else { 0o750 };
    create_dir(&options.guest_root, guest_root_mode, None, options.supervisor_gid)?;

    if let [uid] = options.supervisor_uid[..]
        && nix::unistd::geteuid().is_root()
    {
        // The default `[node] run_dir`, which supervisors that start unprivileged cannot create in the guest root.
        let path = options.guest_root.join(".supervisor");
        if !path.exists() {
            create_dir(&path, 0o700, Some(uid), None)?;
        }
    }

    let pods = run.join("pods");
    if !options.children.keep {
        // Remove leftovers from an agent that was killed.
        let _ = nova_daemon::files::remove_tree(&pods);
    }
    create_dir(&pods, 0o700, None, None)?;

    Ok(lock)
}

fn create_dir(path: &Path, mode: u32, uid: Option<u32>, gid: Option<u32>) -> Result<(), RunError> {
    dirs::create(path, mode, uid, gid).map_err(|error| RunError::CreateDir(path.to_owned(), error))
}

/// Removes this run's sockets and temporary files. Keeps pod logs for debugging, and the state that the next agent
/// needs.
fn clean_up(options: &RunOptions) {
    let _ = fs::remove_file(&options.control_socket);
    for file in [admin::SOCKET_NAME, "base.cpio", "kernel", "lock"] {
        let _ = fs::remove_file(options.run_dir.join(file));
    }
}
