//! `nova node`: the background process that keeps the local node running, and the commands that control it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use nova_agent::admin::{AdminRequest, display};
use nova_local::home::Home;
use nova_local::{admin, config, records, trash};
use nova_proto::local::Workload;

use crate::{disk_guard, lifecycle, node, output};

/// Interval between checks of the daemons.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between renewals. Short, so that the node recovers quickly after a suspend or a change of network.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(3);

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
            let status =
                admin::status(home).ok().context("the node is not running: start it with `nova node start`")?;
            if *json { output::print_json(&status) } else { output::print(&(display::format_status(&status) + "\n")) }
        }
        NodeCommand::Run => serve(home),
    }
}

fn stop(home: &Home) -> anyhow::Result<()> {
    // Guests and supervisors outlive a killed agent, and only a new one can find them.
    let has_processes =
        fs::read_dir(home.join("run/state/processes")).is_ok_and(|mut entries| entries.next().is_some());
    if has_processes && admin::status(home).is_err() {
        node::ensure_running(home)?;
    }

    let agent = admin::status(home).ok().map(|status| status.pid);
    if agent.is_some() {
        // As under Docker, workloads with these policies start again with the node.
        let mut workloads = records::list(home)?;
        workloads.retain(|workload| !matches!(workload.guest.restart.as_deref(), Some("always" | "unless-stopped")));
        lifecycle::stop_all(home, &workloads)?;
    }

    let _lock = home.lock()?;
    if let Some(pid) = node::daemon_pid(home) {
        terminate(pid)?;
    }
    if let Some(agent) = agent {
        admin::request::<()>(home, &AdminRequest::Stop)?;
        node::wait_for_exit(agent)?;
    }

    trash::remove_tree(&home.join("node/node.pid"))
}

fn terminate(pid: u32) -> anyhow::Result<()> {
    admin::signal(pid, Signal::SIGTERM);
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
            let mut command = config::agent_command(home)?;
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
    if admin::poll(Duration::from_millis(100), || Ok(pid_file.try_lock().ok()))?.is_none() {
        return Ok(());
    }

    pid_file.set_len(0)?;
    pid_file.write_all(std::process::id().to_string().as_bytes())?;

    node::refresh(home, &home.lock()?)?;

    // On its own thread, because it may wait for the daemons that this one restarts.
    let maintained = home.clone();
    thread::spawn(move || maintain_forever(&maintained));
    let guarded = home.clone();
    thread::spawn(move || disk_guard::run(&guarded));

    let mut agent = AgentProcess::default();
    let mut pids = Vec::new();
    while pid_file.metadata()?.nlink() > 0 {
        let status = admin::status(home).ok();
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
        admin::signal(pid, Signal::SIGKILL);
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
