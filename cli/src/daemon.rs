//! `nova node`: the background process that keeps the local node running, and the commands that control it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use nova_agent::admin::{AdminRequest, display};

use crate::disk::{self, Space};
use crate::home::Home;
use crate::lifecycle::State;
use crate::workload::Workload;
use crate::{host, lifecycle, node, output, volume};

/// Interval between checks of the daemons.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between renewals. Short, so that the node recovers quickly after a suspend or a change of network.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between checks of the free space.
const SPACE_INTERVAL: Duration = Duration::from_millis(50);
/// Time allowed for measuring a workload's shares, which can be as large as a home directory.
const SHARE_SIZE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(clap::Subcommand)]
pub(crate) enum NodeCommand {
    /// Start the node; other commands do this when they need it
    Start,
    /// Stop all workloads and the node
    Stop,
    /// Show the node agent's view of pods and supervisors
    Status {
        /// Print the status as JSON
        #[arg(long)]
        json: bool,
    },
    /// Run the node in the foreground
    #[command(hide = true)]
    Run,
}

pub(crate) fn run(home: &Home, command: &NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::Start => node::ensure_running(home).map(drop),
        NodeCommand::Stop => stop(home),
        NodeCommand::Status { json } => {
            let status = node::status(home).ok().context("the node is not running: start it with `nova node start`")?;
            if *json { output::print_json(&status) } else { output::print(&(display::format_status(&status) + "\n")) }
        }
        NodeCommand::Run => serve(home),
    }
}

fn stop(home: &Home) -> anyhow::Result<()> {
    // Guests and supervisors outlive a killed agent, and only a new one can find them.
    let has_processes =
        fs::read_dir(home.join("run/state/processes")).is_ok_and(|mut entries| entries.next().is_some());
    if has_processes && node::status(home).is_err() {
        node::ensure_running(home)?;
    }

    let agent = node::status(home).ok().map(|status| status.pid);
    if agent.is_some() {
        // As under Docker, workloads with these policies start again with the node.
        let mut workloads = Workload::list(home)?;
        workloads.retain(|workload| !matches!(workload.guest.restart.as_deref(), Some("always" | "unless-stopped")));
        lifecycle::stop_all(home, &workloads)?;
    }

    let _lock = home.lock()?;
    if let Some(pid) = node::daemon_pid(home) {
        terminate(pid)?;
    }
    if let Some(agent) = agent {
        node::request(home, &AdminRequest::Stop)?;
        node::wait_for_exit(agent)?;
    }

    node::remove_tree(&home.join("node/node.pid"))
}

fn terminate(pid: u32) -> anyhow::Result<()> {
    node::signal(pid, Signal::SIGTERM);
    node::wait_for_exit(pid)
}

/// The node agent, which is restarted whenever it does not respond. A previous `nova node run` may have started it.
#[derive(Default)]
struct AgentProcess {
    child: Option<Child>,
    has_responded: bool,
}

impl AgentProcess {
    /// Fails if the agent exited without ever responding, so that the command that is waiting can report why.
    fn check(&mut self, home: &Home, is_responding: bool) -> anyhow::Result<()> {
        self.has_responded |= is_responding;

        if let Some(child) = &mut self.child {
            let Some(exit) = child.try_wait()? else { return Ok(()) };
            if !self.has_responded {
                bail!("the node agent failed to start ({exit})");
            }
            self.child = None;
        }

        if !is_responding {
            let mut command = node::agent_command(home)?;
            let child = command.spawn().context("failed to start the node agent")?;
            self.child = Some(child);
            self.has_responded = false;
        }

        Ok(())
    }
}

fn serve(home: &Home) -> anyhow::Result<()> {
    detach();

    let path = home.join("node/node.pid");
    let mut pid_file = File::options().create(true).write(true).truncate(false).open(path)?;
    // Clients briefly take the lock to probe it.
    if node::poll(Duration::from_millis(100), || Ok(pid_file.try_lock().ok()))?.is_none() {
        return Ok(());
    }

    pid_file.set_len(0)?;
    pid_file.write_all(std::process::id().to_string().as_bytes())?;

    node::refresh(home, &home.lock()?)?;

    // On its own thread, because it may wait for the daemons that this one restarts.
    let maintained = home.clone();
    thread::spawn(move || maintain_forever(&maintained));
    let guarded = home.clone();
    thread::spawn(move || guard_space_forever(&guarded));

    let mut agent = AgentProcess::default();
    let mut pids = Vec::new();
    while pid_file.metadata()?.nlink() > 0 {
        let status = node::status(home).ok();
        agent.check(home, status.is_some())?;

        if let Some(status) = status {
            let guests = status.pods.iter().flat_map(|pod| &pod.status.pids).map(|(_, pid)| *pid);
            let supervisors = status.supervisors.iter().map(|supervisor| supervisor.pid);
            pids = [status.pid].into_iter().chain(supervisors).chain(guests).collect();
        }

        thread::sleep(if agent.has_responded { CHECK_INTERVAL } else { CHECK_INTERVAL / 10 });
    }

    // The state directory was deleted, so no command can reach these processes any more.
    for pid in pids {
        node::signal(pid, Signal::SIGKILL);
    }

    Ok(())
}

/// Leaves the caller's session and closes the descriptors inherited from it, whose readers would wait forever.
fn detach() {
    let _ = nix::unistd::setsid();
    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let inherited: Vec<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for fd in inherited {
        if fd > 2 {
            let _ = nix::unistd::close(fd);
        }
    }
}

fn maintain_forever(home: &Home) {
    let mut last_logged: Option<Instant> = None;
    loop {
        thread::sleep(MAINTENANCE_INTERVAL);
        let refreshed = home.lock().and_then(|lock| node::refresh(home, &lock));
        let collected = lifecycle::collect_garbage(home);

        for error in [refreshed, collected].into_iter().filter_map(Result::err) {
            if last_logged.is_none_or(|logged| logged.elapsed() > Duration::from_secs(600)) {
                output::note(&format!("nova: maintenance failed: {error:#}"));
                last_logged = Some(Instant::now());
            }
        }
    }
}

/// A measurement of the workloads' storage, in bytes.
struct StorageSample {
    /// The sizes by pod UID.
    sizes: BTreeMap<String, u64>,
    /// The sizes of the writable shares that could be measured, by pod UID.
    share_sizes: BTreeMap<String, u64>,
    /// The free space when they were measured.
    free: u64,
}

impl StorageSample {
    fn measure(home: &Home, workloads: &[Workload], free: u64) -> Self {
        let mut sample = Self { sizes: BTreeMap::new(), share_sizes: BTreeMap::new(), free };
        for workload in workloads {
            sample.sizes.insert(workload.pod_uid.clone(), storage_size(home, workload));
            if let Some(size) = share_size(home, workload) {
                sample.share_sizes.insert(workload.pod_uid.clone(), size);
            }
        }

        sample
    }

    fn growth_since(&self, earlier: &Self, workload: &Workload) -> Option<u64> {
        let id = &workload.pod_uid;
        let growth = |new: Option<&u64>, old: Option<&u64>| new?.checked_sub(*old?);

        let own = growth(self.sizes.get(id), earlier.sizes.get(id));
        let shared = growth(self.share_sizes.get(id), earlier.share_sizes.get(id));
        own.max(shared)
    }
}

/// While free space is below the floor and shrinking, kills the workload whose storage grows the most.
fn guard_space_forever(home: &Home) {
    let mut last: Option<StorageSample> = None;
    loop {
        let space = Space::measure(home);
        // The least growth that counts. It keeps a full but idle disk from being measured over and over.
        let step = space.reserve() / 16;
        if !space.is_low() {
            last = None;
        } else if let Some(last) = &mut last
            && space.free + step > last.free
        {
            last.free = last.free.max(space.free);
        } else {
            let workloads = Workload::list(home).unwrap_or_default();
            let sample = StorageSample::measure(home, &workloads, space.free);

            let growth = |it: &Workload| sample.growth_since(last.as_ref()?, it);
            let growing = workloads.iter().filter(|it| growth(it) >= Some(step / 2) && is_running(home, it));
            if let Some(workload) = growing.max_by_key(|it| growth(it)) {
                lifecycle::kill_for_space(home, workload);
                output::note(&format!("nova: killed {}, which was filling the disk", workload.name));
            }

            last = Some(sample);
        }

        let released = disk::adjust_reserve(home);
        if let Some(last) = &mut last {
            last.free += released;
        }

        thread::sleep(SPACE_INTERVAL);
    }
}

fn is_running(home: &Home, workload: &Workload) -> bool {
    node::status(home).is_ok_and(|status| !State::new(home, &status, workload).is_finished())
}

/// Returns the bytes that a workload's writable layer, log and volumes occupy.
fn storage_size(home: &Home, workload: &Workload) -> u64 {
    // Files of a container can belong to the user's subordinate IDs.
    let Ok(mut du) = host::as_root("du") else { return 0 };
    du.args(["-sxB1", "--"]).arg(home.container_dir(&workload.pod_uid)).args(volume::paths(home, workload));
    let report = du.output().map(|output| output.stdout).unwrap_or_default();
    total_size(&report)
}

/// Returns the bytes in a running workload's writable shares on the node's disk, unless measuring them takes too long.
fn share_size(home: &Home, workload: &Workload) -> Option<u64> {
    let device = fs::metadata(home.dir()).ok()?.dev();
    let mut shares: Vec<_> = workload.writable_shares().collect();
    shares.retain(|path| fs::metadata(path).is_ok_and(|metadata| metadata.dev() == device));
    if shares.is_empty() || !is_running(home, workload) {
        return None;
    }

    let mut du = host::as_root("timeout").ok()?;
    du.arg(SHARE_SIZE_TIMEOUT.as_secs().to_string());
    du.args(["du", "-sxB1", "--exclude"]).arg(home.dir()).arg("--").args(shares);

    // du exits with 1 if it could not read some files.
    let output = du.output().ok()?;
    matches!(output.status.code(), Some(0 | 1)).then(|| total_size(&output.stdout))
}

/// Adds up the lines of a report of du(1).
fn total_size(report: &[u8]) -> u64 {
    String::from_utf8_lossy(report).lines().filter_map(|line| line.split('\t').next()?.parse::<u64>().ok()).sum()
}
