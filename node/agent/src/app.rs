//! The agent as a whole: makes its folders, starts its servers, follows the placements file, and leaves nothing behind.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::stat::{Mode, umask};
use nova_images::ImageSpec;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::agent::Agent;
use crate::children::{Children, Records};
use crate::cli::{GuestKind, RouteMode, RunOptions};
use crate::dedicated::{self, Instance, Sources};
use crate::delivery::Delivery;
use crate::guest::config::LinkPorts;
use crate::guest::{Guests, Microvm, MicrovmOptions, ProcessGuests};
use crate::history::{History, now_ms};
use crate::load::{load, tell_mistakes};
use crate::net::flows::Flows;
use crate::net::ipam::Ipam;
use crate::net::routes::Routes;
use crate::placement::Placement;
use crate::pods::{self, Node, Wanted};
use crate::supervisors::{self, Own, Start, SupervisorRecord, Supervisors};
use crate::syscalls::Syscalls;
use crate::table::Table;
use crate::watch::FileWatch;
use crate::{admin, apart, capability, controller, folders, server, sockets};

/// What is written down of supervisors, and what an agent before us wrote.
type LeftSupervisors = (Records<SupervisorRecord>, BTreeMap<String, SupervisorRecord>);

/// How often the placements file is looked at.
const LOOK: Duration = Duration::from_millis(200);
/// Time that operators and supervisors get to read the last answer.
const FAREWELL: Duration = Duration::from_millis(500);

/// Runs the agent until it is told to stop.
///
/// # Errors
/// When it cannot start; what it started is gone again then.
pub async fn run(mut options: RunOptions) -> anyhow::Result<()> {
    options.make_absolute()?;
    options.supervisors.find_trust_domain();
    Instance::check_apart(&options.dedicated, &options.supervisor_uid, options.supervisor_gid)
        .map_err(anyhow::Error::msg)?;
    apart::check(&options).map_err(anyhow::Error::msg)?;
    // Sockets that children make are for owner and group; the group is the supervisor's through the set-gid folder.
    umask(Mode::from_bits_truncate(0o007));
    // Before it is read: what changes from now on is read again.
    let watch = options.placements.as_deref().map(FileWatch::new);
    let first = |path: &Path| first_placements(path, &options);
    let placements = options.placements.as_deref().map(first).transpose()?;
    let _lock = make_folders(&options)?;
    let (children, left) = Children::open(&options.run_dir, &options.children).context("cannot read what is left")?;
    let placed = placements.iter().flatten().map(|placement| placement.endpoint.ip);
    let supervisors: LeftSupervisors =
        Records::open(&options.run_dir.join("state/supervisors"), options.children.keep)?;
    let networks = supervisors::networks(&supervisors.1, options.switch.dedicated_ip);
    let kept = placed.chain(pods::addresses(&left)).chain(networks).collect();
    let flows = Flows::open(&options.switch, options.supervisor_netns.as_deref(), &kept).await?.map(Arc::new);
    let node = Arc::new(make_node(&options, children, supervisors, flows)?);
    let left = node.take_over(left).await;
    let result = serve(&options, node, left, placements, watch).await;
    clean(&options);
    result
}

fn first_placements(path: &Path, options: &RunOptions) -> anyhow::Result<Vec<Placement>> {
    load(path, options.node.as_deref(), options.supervisors.trust_domain.as_deref()).map_err(|mistakes| {
        tell_mistakes(&mistakes, "nothing was started");
        anyhow::anyhow!("{} mistakes in {}", mistakes.len(), path.display())
    })
}

async fn serve(
    options: &RunOptions,
    node: Arc<Node>,
    left: Vec<Wanted>,
    placements: Option<Vec<Placement>>,
    watch: Option<FileWatch>,
) -> anyhow::Result<()> {
    let own_uid = nix::unistd::geteuid().as_raw();
    let mut uids = options.supervisor_uid.clone();
    uids.push(own_uid);
    let listener = sockets::listen(&options.control_socket, 0o660, options.supervisor_gid)?;
    let operators = sockets::listen(&options.run_dir.join(admin::SOCKET), 0o600, None)?;
    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    let mut servers = serve_dedicated(options, &node.table)?;
    servers.spawn(server::serve(listener, uids, Arc::clone(&node.table)));
    node.supervisors.start_shared();
    node.supervisors.end_left().await;
    let agent = Arc::new(Agent::new(Arc::clone(&node)));
    agent.pods().resume(left);
    // At once, so that nothing starts as it was and is not placed any more. A controller says that later.
    if let Some(placements) = placements {
        agent.pods().place(placements);
    }
    let mut outside = follow_outside(&agent, Arc::clone(&node), options);
    let operators = tokio::spawn(admin::server::serve(operators, Arc::clone(&agent)));
    tracing::info!(socket = %options.control_socket.display(), "ready: supervisors may connect");
    follow(&agent, options, watch, &mut signals).await;
    outside.shutdown().await;
    if options.children.keep && !agent.stops_gently() {
        tracing::info!("guests and supervisors go on; the next agent with this run dir takes them over");
        return Ok(());
    }
    let tasks = agent.pods().end(false);
    for task in tasks {
        let _ = task.await;
    }
    tokio::time::sleep(FAREWELL).await;
    node.supervisors.stop().await;
    if !options.children.keep {
        // Those that an agent before us had kept have ended too.
        let _ = fs::remove_dir_all(options.run_dir.join("state/supervisors"));
    }
    operators.abort();
    servers.shutdown().await;
    Ok(())
}

/// Looks after the switch, after what the node can do, and after whoever places pods here.
fn follow_outside(agent: &Arc<Agent>, node: Arc<Node>, options: &RunOptions) -> JoinSet<Infallible> {
    let mut tasks: JoinSet<Infallible> = node.flows.iter().map(|flows| Arc::clone(flows).follow()).collect();
    tasks.spawn(capability::follow(node, agent.lacks().clone()));
    if let (Some(socket), Some(name)) = (options.upward.controller.clone(), options.node.clone()) {
        tasks.spawn(controller::follow(Arc::clone(agent), socket, name, options.upward.clone()));
    }
    tasks
}

/// A socket and a task for the supervisor of each workload that has its own.
fn serve_dedicated(options: &RunOptions, table: &Arc<Table>) -> anyhow::Result<JoinSet<()>> {
    let mut servers = JoinSet::new();
    for instance in &options.dedicated {
        let listener = sockets::listen_for(&instance.socket, instance.uid, instance.gid)?;
        servers.spawn(dedicated::serve(listener, instance.clone(), sources(options), Arc::clone(table)));
    }
    Ok(servers)
}

/// Follows the file until somebody stops us: a signal at once, an operator when everything has drained.
async fn follow(
    agent: &Agent,
    options: &RunOptions,
    mut watch: Option<FileWatch>,
    signals: &mut [tokio::signal::unix::Signal; 2],
) {
    let mut ticks = tokio::time::interval(LOOK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let [terminate, interrupt] = signals;
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = terminate.recv() => return,
            _ = interrupt.recv() => return,
        }
        if agent.stops_gently() {
            if agent.pods().is_empty() {
                return;
            }
        } else if let (Some(path), Some(watch)) = (&options.placements, &mut watch)
            && watch.look()
        {
            agent.reload(path, options.node.as_deref(), options.supervisors.trust_domain.as_deref());
        }
    }
}

fn make_node(
    options: &RunOptions,
    children: Children,
    supervisors: LeftSupervisors,
    flows: Option<Arc<Flows>>,
) -> anyhow::Result<Node> {
    // While guests go on, their supervisor is told of no time without them.
    let open = if options.children.keep { Syscalls::open } else { Syscalls::new };
    let syscalls = options.syscalls.as_deref().map(|config| open(config, options.syscalls_optional));
    let syscalls = syscalls.transpose().map_err(anyhow::Error::msg)?;
    let table = Arc::new(Table::new(now_ms()));
    Ok(Node {
        supervisors: make_supervisors(options, supervisors, &table, flows.as_ref())?,
        table,
        guests: make_guests(options)?,
        routes: match options.routes {
            RouteMode::Managed => Routes::Managed,
            RouteMode::External => Routes::External(options.supervisor_netns.clone()),
        },
        flows,
        ipam: Ipam::open(Duration::from_millis(options.ip_cooldown_ms), &options.run_dir.join("state/addresses"))
            .context("cannot read which addresses rest")?,
        history: History::default(),
        ports: LinkPorts {
            host: options.host_port.clone(),
            guest: options.guest_port,
            syscalls: syscalls.as_ref().map(Syscalls::port),
        },
        syscalls,
        delivery: Delivery::new(options.uds_root.clone()),
        guest_root: options.guest_root.clone(),
        run_dir: options.run_dir.clone(),
        gid: options.supervisor_gid,
        dedicated: options.dedicated.clone(),
        drain_margin: Duration::from_millis(options.drain_margin_ms),
        generations: Mutex::new(BTreeMap::new()),
        children,
        adopted: Mutex::default(),
    })
}

fn make_supervisors(
    options: &RunOptions,
    (records, left): LeftSupervisors,
    table: &Arc<Table>,
    flows: Option<&Arc<Flows>>,
) -> anyhow::Result<Supervisors> {
    let wanted = &options.supervisors;
    let own = wanted.dedicated_config.clone().zip(wanted.dedicated_dir.clone()).map(|(template, dir)| Own {
        template,
        dir,
        users: wanted.dedicated_users,
        first_port: wanted.dedicated_port,
        switch: flows.cloned().zip(options.switch.dedicated_ip),
        guest_root: options.guest_root.clone(),
        sources: sources(options),
        table: Arc::clone(table),
        state: Mutex::default(),
        turn: tokio::sync::RwLock::default(),
    });
    let start = Start {
        self_exe: std::env::current_exe().context("cannot find our own program")?,
        program: wanted.program()?,
        namespace: options.supervisor_netns.clone(),
        run_dir: options.run_dir.clone(),
        records,
    };
    Ok(Supervisors::new(start, wanted.supervisor.clone(), own, left))
}

/// Where the SVIDs and credentials of dedicated pods come from.
fn sources(options: &RunOptions) -> Sources {
    Sources { spire: options.spire_socket.clone(), credentials: options.credentials_dir.clone() }
}

fn make_guests(options: &RunOptions) -> anyhow::Result<Guests> {
    let self_exe = std::env::current_exe().context("cannot find our own program")?;
    let bin_dir =
        || options.guest_bin_dir.clone().context("name the folder of nova-init and nova-relay with --guest-bin-dir");
    Ok(match options.guests {
        GuestKind::None => Guests::None,
        GuestKind::Kata if options.syscalls.is_some() => {
            bail!("--syscalls is for apps that this agent starts: with --guests kata the container runtime does that")
        }
        GuestKind::Kata => Guests::Kata(options.kata.guests()?),
        GuestKind::Process => {
            let bin_dir = bin_dir()?;
            for program in
                ["nova-init", "nova-relay"].into_iter().chain(options.syscalls.is_some().then_some("nova-shim"))
            {
                if !bin_dir.join(program).exists() {
                    bail!("{} is missing: build the guest programs", bin_dir.join(program).display());
                }
            }
            let ours = [options.guest_root.clone(), options.run_dir.clone()];
            let hide = ours.into_iter().chain(options.hide.iter().cloned()).collect();
            Guests::Process(ProcessGuests { self_exe, bin_dir, hide })
        }
        GuestKind::Microvm => {
            let vm = &options.microvm;
            let image = ImageSpec {
                bin_dir: bin_dir()?,
                busybox: vm.busybox.clone(),
                curl: vm.curl.exists().then(|| vm.curl.clone()),
                ping: vm.ping.exists().then(|| vm.ping.clone()),
                modules: vm.modules()?,
                machine: vm.machine,
                extra_modules: vm.extra_module.clone(),
                extra_files: vm.extra_file.clone(),
            };
            let options_vm = MicrovmOptions {
                self_exe,
                qemu: vm.qemu.clone(),
                vsock: vm.vsock()?,
                kernel: vm.kernel()?,
                machine: vm.machine,
                accel: vm.accel,
            };
            Guests::Microvm(Box::new(Microvm::prepare(options_vm, &image, &options.run_dir)?))
        }
    })
}

/// Makes run dir and guest root, and takes the run dir for us: the lock goes with the process.
fn make_folders(options: &RunOptions) -> anyhow::Result<fs::File> {
    let run = &options.run_dir;
    let make = |path: &Path, mode: u32, gid: Option<u32>| {
        folders::make(path, mode, None, gid).with_context(|| format!("cannot make {}", path.display()))
    };
    if fs::metadata(run).is_ok_and(|meta| meta.uid() != nix::unistd::geteuid().as_raw()) {
        bail!("{} belongs to another user: choose a folder of your own with --run-dir", run.display());
    }
    // VMMs with users of their own pass through it to what was given to them; all else in it is closed to them.
    let mode = if options.children.vmm_users.is_some() { 0o711 } else { 0o700 };
    make(run, mode, None)?;
    let lock = fs::File::create(run.join("lock")).context("cannot make the lock file")?;
    if lock.try_lock().is_err() {
        bail!("another nova-agent runs in {}: stop it with `nova-agent stop --run-dir {0}`", run.display());
    }
    // Supervisors of one workload and VMMs are in no common group: they may pass, and see only their own pods' folders.
    let has_strangers = !options.dedicated.is_empty()
        || options.supervisors.dedicated_users.is_some()
        || options.children.vmm_users.is_some();
    make(&options.guest_root, if has_strangers { 0o751 } else { 0o750 }, options.supervisor_gid)?;
    if let [uid] = options.supervisor_uid[..]
        && nix::unistd::geteuid().is_root()
    {
        // The default `[node] run_dir`, which supervisors that start unprivileged cannot create in the guest root.
        let path = options.guest_root.join(".supervisor");
        if !path.exists() {
            folders::make(&path, 0o700, Some(uid), None).with_context(|| format!("cannot make {}", path.display()))?;
        }
    }
    let pods = run.join("pods");
    if !options.children.keep {
        // What an agent that was killed left behind.
        let _ = fs::remove_dir_all(&pods);
    }
    make(&pods, mode, None)?;
    Ok(lock)
}

/// Removes what this run made. Logs of the pods stay, so that a failed run can be understood, and so does what the next agent must know.
fn clean(options: &RunOptions) {
    for socket in options.dedicated.iter().map(|instance| &instance.socket).chain([&options.control_socket]) {
        let _ = fs::remove_file(socket);
    }
    for file in [admin::SOCKET, "base.cpio", "kernel", "lock"] {
        let _ = fs::remove_file(options.run_dir.join(file));
    }
}
