//! Startup, main loop and shutdown of the node agent.

mod isolation;
mod replicas;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::stat::{Mode, umask};
use nova_daemon::file_watch::{self, FileWatcher};
use nova_daemon::watchdog;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use self::replicas::ReplicaSource;
use crate::agent::Agent;
use crate::children::{ChildRegistry, RecordStore};
use crate::cli::{GuestKind, RouteMode, RunOptions};
use crate::control::server;
use crate::control::table::EndpointTable;
use crate::guest::config::LinkPorts;
use crate::guest::{GuestDriver, ImageHost, JailedTools, Microvm, ProcessGuests};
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

/// The store of supervisor records, and the records left in it by a previous agent.
type SupervisorState = (RecordStore<SupervisorRecord>, BTreeMap<String, SupervisorRecord>);

/// Interval at which the progress of a stop request is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed at shutdown for supervisors to apply the last removals.
const LAST_UPDATE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed at shutdown for the admin server, which polls the pods, to answer a stop request.
const SHUTDOWN_LINGER: Duration = Duration::from_millis(50);

/// Runs the agent until it is stopped. If startup fails, anything already started is cleaned up.
pub async fn run(options: RunOptions) -> anyhow::Result<()> {
    run_with(options, async |_| Ok(JoinSet::new())).await
}

/// Like [`run`], for a program that supplies the placements itself.
///
/// `source` is called once the previous agent's pods have been adopted, and before shared supervisors can connect. The
/// tasks that it returns run until the agent stops. Pods stay as they are until it calls [`pods::Pods::reconcile`].
pub async fn run_with(
    mut options: RunOptions,
    source: impl AsyncFnOnce(&Arc<Agent>) -> anyhow::Result<JoinSet<Infallible>>,
) -> anyhow::Result<()> {
    options.make_absolute()?;
    options.supervisors.resolve_trust_domain();
    isolation::check(&options)?;

    // Restrict sockets created by children to owner and group. The setgid directory assigns the supervisor's group.
    umask(Mode::from_bits_truncate(0o007));
    nova_daemon::process::check_files_on_hangup()?;

    // Each process of a guest takes a descriptor.
    nova_daemon::privileges::raise_file_limit().context("failed to raise the open file limit")?;

    // Start watching before the first read, so that no change is missed.
    let mut watcher = FileWatcher::default();
    watcher.next(|| file_watch::versions(options.placements.clone())).await;
    let placements = match &options.placements {
        Some(path) => Some(initial_placements(path, &options)?),
        None => None,
    };

    let _lock = create_dirs(&options)?;
    let (children, previous) = ChildRegistry::open(&options.run_dir, &options.children, options.helper()?)
        .context("failed to read the previous agent's state")?;
    let supervisors: SupervisorState =
        RecordStore::open(&options.run_dir.join("state/supervisors"), options.children.keep)?;

    let placed_ips = placements.iter().flatten().map(|placement| placement.endpoint.ip);
    let networks = supervisors::adoptable_networks(&supervisors.1, options.switch.dedicated_ip);
    let retained_ips = placed_ips.chain(pods::adoptable_addresses(&previous)).chain(networks).collect();
    let flows = FlowManager::open(&options.switch, options.supervisor_netns.as_deref(), &retained_ips).await?;
    let flows = flows.map(Arc::new);

    let node = Arc::new(build_node(&options, children, supervisors, flows)?);
    let previous = node.adopt_all(previous).await;

    let result = serve(&options, node, previous, placements, watcher, source).await;
    clean_up(&options);
    result
}

fn initial_placements(path: &Path, options: &RunOptions) -> anyhow::Result<Vec<Placement>> {
    load_placements(path, options.node.as_deref(), options.supervisors.trust_domain.as_deref()).map_err(|report| {
        print_diagnostics(&report, "nothing was started");
        anyhow::anyhow!("found {} error(s) in {}", report.problems.len(), path.display())
    })
}

async fn serve(
    options: &RunOptions,
    node: Arc<Node>,
    previous: Vec<DesiredState>,
    placements: Option<Vec<Placement>>,
    watcher: FileWatcher,
    source: impl AsyncFnOnce(&Arc<Agent>) -> anyhow::Result<JoinSet<Infallible>>,
) -> anyhow::Result<()> {
    let replicas = ReplicaSource::open(options, &node.table).await?;
    let own_uid = nix::unistd::geteuid().as_raw();
    let mut uids = options.supervisor_uid.clone();
    uids.push(own_uid);

    let listener = sockets::listen(&options.control_socket, 0o660, options.supervisor_gid)?;
    let admin_listener = sockets::listen(&options.run_dir.join(admin::SOCKET_NAME), 0o600, None)?;
    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];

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
    let mut servers = JoinSet::new();
    servers.spawn(server::serve(listener, uids, Arc::clone(&node.table)));
    let mut background = spawn_background_tasks(&agent, Arc::clone(&node), options, watcher);
    if let Some(replicas) = replicas {
        background.spawn(replicas.run());
    }
    let admin_server = tokio::spawn(admin::server::serve(admin_listener, Arc::clone(&agent)));

    tracing::info!(socket = %options.control_socket.display(), "ready for supervisor connections");
    watchdog::notify_ready();

    tokio::select! {
        () = wait_for_stop(&agent, &mut signals) => {}
        Some(Err(error)) = source_tasks.join_next() => return Err(error).context("the source of placements failed"),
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
async fn wait_for_stop(agent: &Agent, [terminate, interrupt]: &mut [tokio::signal::unix::Signal; 2]) {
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
) -> anyhow::Result<Node> {
    // If guests survive a restart, keep the syscall supervisor's existing state so that it never sees them disappear.
    let syscalls = match &options.syscalls {
        Some(config) if options.children.keep => Some(SyscallIntegration::open(config, options.syscalls_optional)?),
        Some(config) => Some(SyscallIntegration::new(config, options.syscalls_optional)?),
        None => None,
    };

    let table = Arc::new(EndpointTable::new(now_ms()));
    let self_exe = options.helper()?;
    let bin_dir = options.guest_bin_dir.clone().unwrap_or_else(|| self_exe.with_file_name(""));
    let process = ProcessGuests { self_exe, bin_dir, hide: options.hidden_dirs() };

    let supervisors = build_supervisors(options, supervisors, &table, flows.as_ref())?;
    let guests = build_guests(options, process.clone())?;
    let images = match &options.images.state_dir {
        Some(dir) => {
            let tools = JailedTools { launcher: process.self_exe.clone() };
            let containers = GuestDriver::Process(process);
            Some(ImageHost::open(dir, &options.images, containers, tools, options.private_dirs())?)
        }
        None => None,
    };

    let routes = build_routes(options);
    let cooldown = Duration::from_millis(options.ip_cooldown_ms);
    let ipam =
        Ipam::open(cooldown, &options.run_dir.join("state/addresses")).context("failed to read IP cooldown state")?;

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
        generations: Mutex::new(BTreeMap::new()),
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
    (records, previous): SupervisorState,
    table: &Arc<EndpointTable>,
    flows: Option<&Arc<FlowManager>>,
) -> anyhow::Result<Supervisors> {
    let config = &options.supervisors;
    let dedicated = match (&config.dedicated_config, &config.dedicated_dir) {
        (Some(template), Some(dir)) => Some(DedicatedSupervisors {
            template: template.clone(),
            dir: dir.clone(),
            users: config.dedicated_users,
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
        self_exe: options.helper()?,
        program: config.program()?,
        namespace: options.supervisor_netns.clone(),
        run_dir: options.run_dir.clone(),
        is_jailed: config.jail_supervisors,
        system_roots: config.system_roots.clone(),
        drain_timeout: config.drain_timeout,
        records,
    };
    Ok(Supervisors::new(launcher, config.supervisor.clone(), config.syscall_supervisor.clone(), dedicated, previous))
}

fn build_guests(options: &RunOptions, process: ProcessGuests) -> anyhow::Result<GuestDriver> {
    Ok(match options.guests {
        GuestKind::None => GuestDriver::None,
        GuestKind::Kata => GuestDriver::Kata(options.kata.build(process)?),
        GuestKind::Process => {
            require_guest_program(&process.bin_dir, "nova-init")?;
            require_guest_program(&process.bin_dir, "nova-relay")?;
            if options.syscalls.is_some() {
                require_guest_program(&process.bin_dir, "nova-shim")?;
            }
            GuestDriver::Process(process)
        }
        GuestKind::Microvm => {
            let image = options.microvm.image(process.bin_dir)?;
            let backend = options.microvm.backend(process.self_exe)?;
            let runs_images = options.images.state_dir.is_some();
            let microvm = Microvm::prepare(backend, image, &options.run_dir, runs_images)?;
            GuestDriver::Microvm(Box::new(microvm))
        }
    })
}

fn require_guest_program(bin_dir: &Path, name: &str) -> anyhow::Result<()> {
    let path = bin_dir.join(name);
    if !path.exists() {
        bail!("{} is missing: build the guest programs, or set --guest-bin-dir", path.display());
    }
    Ok(())
}

/// Creates the run directory and guest root, and locks the run directory. The lock is released when the process exits.
fn create_dirs(options: &RunOptions) -> anyhow::Result<fs::File> {
    let run = &options.run_dir;
    if fs::metadata(run).is_ok_and(|meta| meta.uid() != nix::unistd::geteuid().as_raw()) {
        bail!("{} is owned by another user: set --run-dir to a directory that you own", run.display());
    }

    create_dir(run, 0o700, None, None)?;

    let lock = fs::File::create(run.join("lock")).context("failed to create the lock file")?;
    if lock.try_lock().is_err() {
        bail!("another nova-agent is running in {}: stop it with `nova-agent stop --run-dir {0}`", run.display());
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

fn create_dir(path: &Path, mode: u32, uid: Option<u32>, gid: Option<u32>) -> anyhow::Result<()> {
    dirs::create(path, mode, uid, gid).with_context(|| format!("failed to create {}", path.display()))
}

/// Removes this run's sockets and temporary files. Keeps pod logs for debugging, and the state that the next agent
/// needs.
fn clean_up(options: &RunOptions) {
    let _ = fs::remove_file(&options.control_socket);
    for file in [admin::SOCKET_NAME, "base.cpio", "kernel", "lock"] {
        let _ = fs::remove_file(options.run_dir.join(file));
    }
}
