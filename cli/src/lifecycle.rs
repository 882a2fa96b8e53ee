//! The state of workloads, and the commands that change it: `ps`, `stop`, `start`, `restart` and `rm`.

use std::fs::File;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use nix::sys::signal::Signal;
use nova_agent::admin::{AdminRequest, NodeStatus, PodSummary};
use nova_agent::console::ContainerStatus;
use nova_agent::pods::Phase;
use serde::Serialize;

use crate::home::{Home, StateLock};
use crate::workload::{ExposedPort, PublishedPort, Workload};
use crate::{node, output, profile, volume};

/// Time allowed for a boot or a removal. Both can take minutes under emulation on a loaded host.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(clap::Args)]
pub(crate) struct PsArgs {
    /// Include workloads that have exited
    #[arg(short, long)]
    all: bool,
    /// Print only names
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct Names {
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct RmArgs {
    /// Kill workloads that are running
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    names: Names,
}

/// What a workload is doing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub(crate) enum State {
    Starting,
    Running {
        started_at: u64,
        is_healthy: Option<bool>,
    },
    /// Waiting to be started again by its restart policy.
    Restarting {
        exit_code: Option<u8>,
    },
    /// `error` says why it did not start or was killed.
    Exited {
        exit_code: u8,
        error: Option<String>,
    },
    /// Stopped before the app reported an exit code.
    Stopped,
    /// The guest failed to boot, or was lost.
    Failed {
        error: String,
    },
}

impl State {
    /// Combines the agent's view of the pod with the monitor's view of its container.
    pub(crate) fn of(home: &Home, status: &NodeStatus, workload: &Workload) -> anyhow::Result<Self> {
        let Some(PodSummary { status: pod, .. }) = pod(status, workload) else { return Ok(Self::Starting) };
        let container = ContainerStatus::read(&home.container_dir(&workload.pod_uid))?;
        Ok(match (pod.phase, container.exit_code) {
            // The agent has not acted on the placement yet.
            (Phase::Stopped, None) if pod.generation == 0 && container.started_at.is_none() => Self::Starting,
            (Phase::Failed, _) => {
                let cause = pod.reason.split("; then run `nova-agent").next().unwrap_or_default();
                Self::Failed { error: cause.to_owned() }
            }
            (Phase::Stopped | Phase::Exited, Some(exit_code)) => Self::Exited { exit_code, error: container.error },
            (Phase::Stopped | Phase::Exited, None) => Self::Stopped,
            (Phase::Restarting, exit_code) => Self::Restarting { exit_code },
            _ => match container.started_at {
                Some(started_at) => Self::Running { started_at, is_healthy: container.is_healthy },
                None => Self::Starting,
            },
        })
    }

    /// Returns whether the workload has no guest and will not get one by itself.
    pub(crate) fn is_finished(&self) -> bool {
        matches!(self, Self::Exited { .. } | Self::Stopped | Self::Failed { .. })
    }

    fn describe(&self) -> String {
        match self {
            Self::Starting => "starting".to_owned(),
            Self::Running { started_at, is_healthy } => {
                let health = is_healthy.map_or("", |is_healthy| if is_healthy { " (healthy)" } else { " (unhealthy)" });
                format!("up {}{health}", output::age(*started_at))
            }
            Self::Restarting { exit_code: Some(exit_code) } => format!("restarting ({exit_code})"),
            Self::Restarting { exit_code: None } => "restarting".to_owned(),
            Self::Exited { exit_code, .. } => format!("exited ({exit_code})"),
            Self::Stopped => "stopped".to_owned(),
            Self::Failed { .. } => "failed".to_owned(),
        }
    }
}

fn pod<'a>(status: &'a NodeStatus, workload: &Workload) -> Option<&'a PodSummary> {
    status.pods.iter().find(|pod| pod.status.pod_uid == workload.pod_uid)
}

/// Returns the current state, restarting the node if necessary.
pub(crate) fn state(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    State::of(home, &node::ensure_running(home)?, workload)
}

/// An entry of `nova ps --json`.
#[derive(Serialize)]
struct Listing<'a> {
    name: &'a str,
    id: &'a str,
    image: &'a str,
    image_id: Option<&'a str>,
    isolation: &'a str,
    dedicated: bool,
    project: Option<&'a str>,
    created_at: u64,
    exposed: &'a [ExposedPort],
    published: &'a [PublishedPort],
    #[serde(flatten)]
    state: State,
    /// Why its supervisor does not serve it.
    problem: Option<String>,
}

pub(crate) fn ps(home: &Home, args: &PsArgs) -> anyhow::Result<()> {
    collect_garbage(home)?;
    let (workloads, mut listings) = (Workload::list(home)?, Vec::new());
    let status = (!workloads.is_empty()).then(|| node::ensure_running(home)).transpose()?;
    for (workload, status) in workloads.iter().zip(status.iter().cycle()) {
        listings.push(Listing {
            name: &workload.name,
            id: &workload.pod_uid,
            image: &workload.image_name,
            image_id: workload.guest.image.as_deref(),
            isolation: workload.guest.sandbox.as_deref().unwrap_or("microvm"),
            dedicated: workload.is_dedicated,
            project: workload.project.as_deref(),
            created_at: workload.created_at,
            exposed: &workload.exposed,
            published: &workload.published,
            state: State::of(home, status, workload)?,
            problem: supervisor_problem(status, workload),
        });
    }
    // A failure stays visible until the user removes it.
    listings.retain(|listing| args.all || !matches!(listing.state, State::Exited { .. } | State::Stopped));
    if args.json {
        return output::print_json(&listings);
    }
    if args.quiet {
        return output::print(&listings.iter().map(|listing| format!("{}\n", listing.name)).collect::<String>());
    }
    let rows = listings.iter().map(|listing| {
        let published = listing.published.iter().map(|port| format!("{}->{}", port.listen, port.target));
        let ports: Vec<String> = published.chain(listing.exposed.iter().map(|port| port.port.to_string())).collect();
        [listing.name.to_owned(), listing.image.to_owned(), listing.state.describe(), ports.join(", ")]
    });
    output::print(&output::table(["NAME", "IMAGE", "STATUS", "PORTS"], rows))?;
    for Listing { name, state, problem, .. } in &listings {
        match (state, problem) {
            (State::Failed { error } | State::Exited { error: Some(error), .. }, _) | (_, Some(error)) => {
                output::print(&(output::wrap(&format!("{name}: {error}")) + "\n"))?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the supervisor's reason for rejecting the workload's endpoint, or for failing to open one of its ports.
fn supervisor_problem(status: &NodeStatus, workload: &Workload) -> Option<String> {
    let is_permanent = |phase: &str, reason: &str| phase == "REJECTED" || reason == "bind_failed";
    let ack = pod(status, workload)?.acks.iter().find(|ack| ack.live && is_permanent(&ack.phase, &ack.reason))?;
    Some(format!("{} ({})", ack.message, ack.reason))
}

/// Fails if a workload that has not started yet never will.
pub(crate) fn check_booting(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    let status = node::ensure_running(home)?;
    if pod(&status, workload).is_none() {
        ensure!(workload.path(home).exists(), "{} was removed", workload.name);
        ensure!(status.errors.is_empty(), "the node agent rejected {}: {}", workload.name, status.errors.join("; "));
    }
    match (State::of(home, &status, workload)?, supervisor_problem(&status, workload)) {
        (State::Failed { error }, _) | (_, Some(error)) => bail!("failed to start {}: {error}", workload.name),
        (State::Stopped, _) => bail!("{} was stopped", workload.name),
        (state, None) => Ok(state),
    }
}

/// Waits until the workload's app has started. It may have exited since.
pub(crate) fn wait_until_started(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let started = node::poll(TIMEOUT, || {
        check_booting(home, workload)?;
        match ContainerStatus::read(&home.container_dir(&workload.pod_uid))? {
            ContainerStatus { started_at: Some(_), .. } => Ok(Some(())),
            ContainerStatus { error: Some(error), .. } => bail!("failed to start {}: {error}", workload.name),
            _ => Ok(None),
        }
    })?;
    started.with_context(|| format!("timed out waiting for {} to start: see `nova node status`", workload.name))
}

/// Waits until the workload has no guest, and returns its final state.
pub(crate) fn wait_until_finished(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    let finished = node::poll(TIMEOUT, || Ok(Some(state(home, workload)?).filter(State::is_finished)))?;
    finished.with_context(|| format!("timed out waiting for {} to stop: see `nova node status`", workload.name))
}

/// Fails if a host address of the workload is unavailable. The supervisor would keep retrying instead.
pub(crate) fn check_published_ports(workload: &Workload) -> anyhow::Result<()> {
    let bind = |PublishedPort { listen, .. }: &PublishedPort| {
        TcpListener::bind(listen).map_err(|error| {
            let remedy = match error.kind() {
                ErrorKind::PermissionDenied => "use a host port from 1024 up",
                ErrorKind::AddrInUse => "stop the program that uses it, or choose another host port",
                _ => "use an address of this host",
            };
            anyhow!("failed to publish {listen}: {error}; {remedy}")
        })
    };
    // All are held at once, so that they also conflict with each other.
    workload.published.iter().map(bind).collect::<anyhow::Result<Vec<_>>>().map(drop)
}

pub(crate) fn stop(home: &Home, names: &[String]) -> anyhow::Result<()> {
    let workloads = find_all(home, names)?;
    stop_all(home, &workloads)?;
    collect_garbage(home)?;
    print_names(&workloads)
}

/// Sends each workload its stop signal, and waits until all have exited.
pub(crate) fn stop_all(home: &Home, workloads: &[Workload]) -> anyhow::Result<()> {
    in_parallel(workloads, |workload| {
        if !wait_for_pod(home, workload)?.is_finished() {
            node::request(home, &AdminRequest::Drain { pod_uid: workload.pod_uid.clone() })?;
        }
        Ok(())
    })
}

pub(crate) fn start(home: &Home, names: &[String]) -> anyhow::Result<()> {
    let workloads = find_all(home, names)?;
    in_parallel(&workloads, |workload| start_one(home, workload))?;
    print_names(&workloads)
}

/// Boots a workload that has finished, and waits until its app has started.
pub(crate) fn start_one(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    if wait_for_pod(home, workload)?.is_finished() {
        check_published_ports(workload)?;
        let generation = || anyhow::Ok(pod(&node::status(home)?, workload).map(|pod| pod.status.generation));
        let previous = generation()?;
        let restarted = if profile::enforce(home, &workload.name)? {
            node::poll(TIMEOUT, || Ok((generation()? != previous).then_some(())))?.context("timed out")
        } else {
            node::request(home, &AdminRequest::Restart { pod_uid: workload.pod_uid.clone() })
                .map(drop)
                .map_err(Into::into)
        };
        restarted.with_context(|| format!("failed to start {}", workload.name))?;
    }
    wait_until_started(home, workload)
}

pub(crate) fn restart(home: &Home, names: &[String]) -> anyhow::Result<()> {
    let workloads = find_all(home, names)?;
    let _claims = workloads.iter().map(|workload| claim(home, workload)).collect::<anyhow::Result<Vec<_>>>()?;
    stop_all(home, &workloads)?;
    start(home, names)
}

/// Waits until the agent has read the workload's placement, which an interrupted command may not have published.
fn wait_for_pod(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    let state = node::poll(TIMEOUT, || {
        let status = node::ensure_running(home)?;
        match pod(&status, workload) {
            Some(_) => State::of(home, &status, workload).map(Some),
            None if !status.errors.is_empty() => Ok(Some(State::Stopped)),
            None => {
                Ok((!Workload::list(home)?.iter().any(|w| w.pod_uid == workload.pod_uid)).then_some(State::Stopped))
            }
        }
    })?;
    state.with_context(|| format!("the node agent does not know {}: see `nova node status`", workload.name))
}

pub(crate) fn rm(home: &Home, args: &RmArgs) -> anyhow::Result<()> {
    let workloads = find_all(home, &args.names.names)?;
    for workload in &workloads {
        let name = &workload.name;
        ensure!(args.force || state(home, workload)?.is_finished(), "{name} is running: stop it, or use --force");
    }
    remove(home, &workloads)?;
    print_names(&workloads)
}

/// Kills the workloads, and deletes their rules, secrets, logs and writable layers. Named volumes are kept.
pub(crate) fn remove(home: &Home, workloads: &[Workload]) -> anyhow::Result<()> {
    node::ensure_running(home)?;
    let lock = home.lock()?;
    for current in Workload::all(home)? {
        if workloads.iter().any(|workload| workload.pod_uid == current.pod_uid) {
            Workload { is_removed: true, ..current }.save(home, &lock)?;
        }
    }
    node::apply(home, &lock)?;
    drop(lock);
    let is_gone = node::poll(TIMEOUT, || {
        let status = node::ensure_running(home)?;
        let pods: Vec<&PodSummary> = workloads.iter().filter_map(|workload| pod(&status, workload)).collect();
        // The agent kills a guest whose monitor has exited.
        let monitors = pods.iter().flat_map(|pod| &pod.status.pids).filter(|(name, _)| name == "monitor");
        monitors.for_each(|(_, pid)| node::signal(*pid, Signal::SIGKILL));
        Ok(pods.is_empty().then_some(()))
    })?;
    is_gone.context("timed out waiting for the node agent to remove the workload: see `nova node status`")?;
    let lock = home.lock()?;
    // Another command may have finished the removal and reused the name.
    workloads.iter().filter(|workload| workload.path(home).exists()).try_for_each(|w| delete_files(home, &lock, w))
}

fn delete_files(home: &Home, lock: &StateLock, workload: &Workload) -> anyhow::Result<()> {
    node::remove_secrets(home, workload)?;
    profile::release(home, lock, workload)?;
    volume::remove_anonymous(home, workload)?;
    let paths = [home.container_dir(&workload.pod_uid), claim_path(home, workload), workload.path(home)];
    paths.iter().try_for_each(|path| node::remove_tree(path))
}

/// Finishes interrupted removals, and removes `--rm` workloads that have exited and that no command is waiting for.
pub(crate) fn collect_garbage(home: &Home) -> anyhow::Result<()> {
    let mut garbage = Vec::new();
    for workload in Workload::all(home)? {
        let is_claimed = || File::open(claim_path(home, &workload)).is_ok_and(|file| file.try_lock().is_err());
        if workload.is_removed || (workload.auto_remove && !is_claimed() && state(home, &workload)?.is_finished()) {
            garbage.push(workload);
        }
    }
    if garbage.is_empty() { Ok(()) } else { remove(home, &garbage) }
}

/// Protects a `--rm` workload from [`collect_garbage`] until the result is dropped or this process exits.
pub(crate) fn claim(home: &Home, workload: &Workload) -> anyhow::Result<File> {
    let file = File::create(claim_path(home, workload))?;
    file.lock_shared()?;
    Ok(file)
}

fn claim_path(home: &Home, workload: &Workload) -> PathBuf {
    workload.path(home).with_extension("lock")
}

fn find_all(home: &Home, names: &[String]) -> anyhow::Result<Vec<Workload>> {
    names.iter().map(|name| Workload::find(home, name)).collect()
}

fn in_parallel(workloads: &[Workload], task: impl Fn(&Workload) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> = workloads.iter().map(|workload| scope.spawn(|| task(workload))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn print_names(workloads: &[Workload]) -> anyhow::Result<()> {
    output::print(&workloads.iter().map(|workload| format!("{}\n", workload.name)).collect::<String>())
}
