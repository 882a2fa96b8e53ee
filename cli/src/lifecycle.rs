//! The state of workloads, and the commands that change it: `stop`, `start`, `restart` and `rm`.

use std::fs::File;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use nix::sys::signal::Signal;
use nova_agent::admin::{AdminRequest, NodeStatus, PodSummary};
use nova_agent::console::ContainerStatus;
use nova_agent::guest::Accel;
use nova_agent::pods::Phase;
use nova_local::home::{Home, StateLock};
use nova_local::{admin, disk, records, trash, volume};
use nova_proto::local::Workload;
use nova_proto::spec::Runtime;
use serde::Serialize;

use crate::{emulation, node, output, profile};

/// Time allowed for a boot or a removal. Both can take minutes under emulation on a loaded host.
const TIMEOUT: Duration = Duration::from_secs(600);
/// An empty file in the directory of a container that was killed for filling the disk.
const DISK_FULL_MARKER: &str = "disk-full";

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
    /// Also delete their anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    names: Names,
}

/// The lifecycle state of a workload.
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
    pub(crate) fn new(home: &Home, status: &NodeStatus, workload: &Workload) -> Self {
        let Some(PodSummary { status: pod, .. }) = pod(status, workload) else {
            return workload.damage.clone().map_or(Self::Starting, |error| Self::Failed { error });
        };

        // The file may be from another boot than `status`, so it only adds details.
        let container = container_status(home, workload);
        match (pod.phase, pod.exit_code) {
            (Phase::WaitingForIp | Phase::Starting, _) => Self::Starting,
            (Phase::Failed, _) => {
                let cause = pod.reason.split("; then run `nova-agent").next().unwrap_or_default();
                Self::Failed { error: cause.to_owned() }
            }
            (Phase::Stopped, _) if disk_full_marker(home, workload).exists() => {
                Self::Failed { error: "killed because it was filling the disk".to_owned() }
            }
            (Phase::Stopped | Phase::Exited, Some(exit_code)) => Self::Exited { exit_code, error: container.error },
            (Phase::Stopped | Phase::Exited, None) => Self::Stopped,
            (Phase::Restarting, exit_code) => Self::Restarting { exit_code },
            _ => match container.started_at {
                Some(started_at) => Self::Running { started_at, is_healthy: container.is_healthy },
                None => Self::Starting,
            },
        }
    }

    /// Returns whether the workload has no guest and will not get one by itself.
    pub(crate) fn is_finished(&self) -> bool {
        matches!(self, Self::Exited { .. } | Self::Stopped | Self::Failed { .. })
    }
}

pub(crate) fn container_status(home: &Home, workload: &Workload) -> ContainerStatus {
    ContainerStatus::read_or_explain(&home.container_dir(&workload.pod_uid))
}

/// Returns the number of restarts by the workload's restart policy since it was last started by hand.
pub(crate) fn restart_count(status: &NodeStatus, workload: &Workload) -> u32 {
    pod(status, workload).map_or(0, |pod| pod.status.restart_count)
}

/// Returns the accelerator of the workload's microVM, while it has one.
pub(crate) fn accel(status: &NodeStatus, workload: &Workload) -> Option<Accel> {
    pod(status, workload)?.status.accel
}

pub(crate) fn pod<'a>(status: &'a NodeStatus, workload: &Workload) -> Option<&'a PodSummary> {
    status.pods.iter().find(|pod| pod.status.pod_uid == workload.pod_uid)
}

/// Returns the current state, restarting the node if necessary.
pub(crate) fn state(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    let status = node::ensure_running(home)?;
    Ok(State::new(home, &status, workload))
}

/// Returns whether the workload is running or about to run.
pub(crate) fn is_active(home: &Home, workload: &Workload) -> anyhow::Result<bool> {
    Ok(records::path(home, workload).exists() && !state(home, workload)?.is_finished())
}

/// Returns the supervisor's reason for rejecting the workload's endpoint, or for failing to open one of its ports.
pub(crate) fn supervisor_problem(status: &NodeStatus, workload: &Workload) -> Option<String> {
    let is_permanent = |phase: &str, reason: &str| phase == "REJECTED" || reason == "bind_failed";
    let ack = pod(status, workload)?
        .acks
        .iter()
        .find(|ack| ack.live && is_permanent(ack.phase.as_str(), ack.reason.as_str()))?;
    Some(format!("{} ({})", ack.message, ack.reason))
}

/// Fails if a workload that has not started yet never will.
pub(crate) fn check_booting(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    let status = node::ensure_running(home)?;
    if pod(&status, workload).is_none() {
        ensure!(records::path(home, workload).exists(), "{} was removed", workload.name);
        ensure!(status.errors.is_empty(), "the node agent rejected {}: {}", workload.name, status.errors.join("; "));
    }

    match (State::new(home, &status, workload), supervisor_problem(&status, workload)) {
        (State::Failed { error }, _) | (_, Some(error)) => bail!("failed to start {}: {error}", workload.name),
        (State::Stopped, _) => bail!("{} was stopped", workload.name),
        (state, None) => Ok(state),
    }
}

/// Waits until the workload's app has started. It may have exited since.
pub(crate) fn wait_until_started(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let started = admin::poll(TIMEOUT, || {
        check_booting(home, workload)?;
        match container_status(home, workload) {
            ContainerStatus { started_at: Some(_), .. } => Ok(Some(())),
            ContainerStatus { error: Some(error), .. } => bail!("failed to start {}: {error}", workload.name),
            _ => Ok(None),
        }
    })?;
    started.with_context(|| format!("timed out waiting for {} to start: see `nova node status`", workload.name))
}

/// Waits until the workload has no guest, and returns its final state.
pub(crate) fn wait_until_finished(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    let finished = admin::poll(TIMEOUT, || {
        let state = state(home, workload)?;
        Ok(state.is_finished().then_some(state))
    })?;
    finished.with_context(|| format!("timed out waiting for {} to stop: see `nova node status`", workload.name))
}

/// Fails if a host address of the workload is unavailable. The supervisor would keep retrying instead.
pub(crate) fn check_published_ports(workload: &Workload) -> anyhow::Result<()> {
    // All are held at once, so that they also conflict with each other.
    let mut listeners = Vec::new();
    for port in &workload.published {
        listeners.push(listen(port.listen)?);
    }

    Ok(())
}

/// Warns if `workload` and a running one can write to the same host files without seeing each other's locks, which
/// virtiofs keeps inside a microVM.
pub(crate) fn warn_of_overlapping_shares(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    for other in records::list(home)?.iter().filter(|other| other.pod_uid != workload.pod_uid) {
        let share_kernel = workload.runtime() == Runtime::Container && other.runtime() == Runtime::Container;
        if !share_kernel
            && let Some(path) = overlapping_share(workload, other)
            && is_active(home, other)?
        {
            output::note(&format!(
                "nova: warning: {} and {} can both write to {path:?}, but file locks do not leave a microVM, so a \
                 database there can be corrupted: keep it in a volume, or share the path with :ro",
                workload.name, other.name
            ));
        }
    }

    Ok(())
}

fn overlapping_share<'a>(left: &'a Workload, right: &'a Workload) -> Option<&'a Path> {
    let can_write = |workload: &Workload, path: &Path| workload.writable_shares().any(|share| path.starts_with(share));
    left.writable_shares().chain(right.writable_shares()).find(|path| can_write(left, path) && can_write(right, path))
}

/// Listens on a host address that the user chose.
pub(crate) fn listen(addr: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(addr).map_err(|error| {
        let remedy = match error.kind() {
            ErrorKind::PermissionDenied => "use a host port from 1024 up",
            ErrorKind::AddrInUse => "stop the program that uses it, or choose another host port",
            _ => "use an address of this host",
        };
        anyhow!("failed to listen on {addr}: {error}; {remedy}")
    })
}

pub(crate) fn stop(home: &Home, names: &[String]) -> anyhow::Result<()> {
    let stopped = for_each_name(home, names, |workload| stop_one(home, workload));
    collect_garbage_or_warn(home);
    stopped
}

/// Sends each workload its stop signal, and waits until all have exited.
pub(crate) fn stop_all(home: &Home, workloads: &[Workload]) -> anyhow::Result<()> {
    in_parallel(workloads, |workload| stop_one(home, workload)).into_iter().collect()
}

pub(crate) fn stop_one(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    if !wait_for_pod(home, workload)?.is_finished() {
        let drained = admin::request::<nova_agent::pods::PodStatus>(
            home,
            &AdminRequest::Drain { pod_uid: workload.pod_uid.clone() },
        );
        drained.with_context(|| format!("failed to stop {}", workload.name))?;
    }
    Ok(())
}

/// Kills a workload, and records why for [`State::new`].
pub(crate) fn kill_for_space(home: &Home, workload: &Workload) {
    let _ = disk::create_marker(home, &disk_full_marker(home, workload));
    kill(home, workload);
}

/// Stops a workload without a grace period, if the agent is running. This needs no free space.
fn kill(home: &Home, workload: &Workload) {
    thread::scope(|scope| {
        let drain = scope.spawn(|| {
            admin::request::<nova_agent::pods::PodStatus>(
                home,
                &AdminRequest::Drain { pod_uid: workload.pod_uid.clone() },
            )
        });
        let _ = admin::poll(TIMEOUT, || {
            let status = admin::status(home)?;
            kill_guest(&status, workload);
            Ok(drain.is_finished().then_some(()))
        });
    });
}

/// Kills the workload's monitor, upon which the agent kills its guest.
fn kill_guest(status: &NodeStatus, workload: &Workload) {
    let Some(pod) = pod(status, workload) else { return };
    for (name, pid) in &pod.status.pids {
        if name == "monitor" {
            admin::signal(*pid, Signal::SIGKILL);
        }
    }
}

fn disk_full_marker(home: &Home, workload: &Workload) -> PathBuf {
    home.container_dir(&workload.pod_uid).join(DISK_FULL_MARKER)
}

pub(crate) fn start(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| start_one(home, workload))
}

/// Boots a workload that has finished, and waits until its app has started.
pub(crate) fn start_one(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    if wait_for_pod(home, workload)?.is_finished() {
        if let Some(damage) = &workload.damage {
            bail!("failed to start {}: {damage}", workload.name);
        }

        emulation::check(home, workload)?;
        check_published_ports(workload)?;
        warn_of_overlapping_shares(home, workload)?;
        trash::remove_tree(&disk_full_marker(home, workload))?;

        let previous = generation(home, workload)?;
        let restarted = if profile::enforce(home, &workload.pod_uid)? {
            let changed = admin::poll(TIMEOUT, || {
                let current = generation(home, workload)?;
                Ok((current != previous).then_some(()))
            })?;
            changed.context("timed out")
        } else {
            admin::request::<nova_agent::pods::PodStatus>(
                home,
                &AdminRequest::Restart { pod_uid: workload.pod_uid.clone() },
            )
            .map(drop)
        };
        restarted.with_context(|| format!("failed to start {}", workload.name))?;
    }

    wait_until_started(home, workload)
}

fn generation(home: &Home, workload: &Workload) -> anyhow::Result<Option<u64>> {
    let status = admin::status(home)?;
    Ok(pod(&status, workload).map(|pod| pod.status.generation))
}

pub(crate) fn restart(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| {
        emulation::check(home, workload)?;

        let _claim = claim(home, workload)?;
        stop_one(home, workload)?;
        start_one(home, workload)
    })
}

/// Waits until the agent has read the workload's placement, which an interrupted command may not have published.
fn wait_for_pod(home: &Home, workload: &Workload) -> anyhow::Result<State> {
    let state = admin::poll(TIMEOUT, || {
        let status = node::ensure_running(home)?;
        match pod(&status, workload) {
            Some(_) => Ok(Some(State::new(home, &status, workload))),
            None if !status.errors.is_empty() || workload.damage.is_some() => Ok(Some(State::Stopped)),
            None if !records::path(home, workload).exists() => Ok(Some(State::Stopped)),
            None => Ok(None),
        }
    })?;
    state.with_context(|| format!("the node agent does not know {}: see `nova node status`", workload.name))
}

pub(crate) fn rm(home: &Home, args: &RmArgs) -> anyhow::Result<()> {
    let mut names = Vec::new();
    for name in &args.names.names {
        if records::lookup_nearby(home, name)?.is_some() {
            names.push(name.clone());
        } else if let Ok(Some(service)) = records::lookup(home, name) {
            // Scripts run `nova rm -f db` before `nova run --name db`.
            let message = format!("no workload {name:?}: to remove the service of that name, use {}", service.name);
            ensure!(args.force, message);
            output::note(&format!("nova: {message}"));
        } else if !args.force {
            // As under Docker, a missing workload is an error only without --force.
            names.push(name.clone());
        }
    }

    for_each_name(home, &names, |workload| rm_one(home, workload, args))
}

fn rm_one(home: &Home, workload: &Workload, args: &RmArgs) -> anyhow::Result<()> {
    let name = &workload.name;
    ensure!(args.force || has_finished(home, workload)?, "{name} is running: stop it, or use --force");
    remove(home, std::slice::from_ref(workload))?;

    if args.volumes {
        for path in volume::anonymous_paths(home, workload)? {
            trash::put(home, &path)?;
        }
        trash::empty(home)?;
    }

    let Some(project) = &workload.project else { return Ok(()) };
    match volume::release(home, project, Some(workload.short_name())) {
        Err(_) if disk::is_low(home) => Ok(()),
        released => released.map(drop),
    }
}

fn has_finished(home: &Home, workload: &Workload) -> anyhow::Result<bool> {
    match state(home, workload) {
        Ok(state) => Ok(state.is_finished()),
        // The node may be unable to start.
        Err(_) if disk::is_low(home) && container_status(home, workload).exit_code.is_some() => Ok(true),
        Err(error) => Err(error),
    }
}

/// Kills the workloads, and deletes their rules, secrets, logs and writable layers. Volumes are kept, except the
/// anonymous ones of `--rm`. If the disk stays full, their rules and secrets are left to [`collect_garbage`].
pub(crate) fn remove(home: &Home, workloads: &[Workload]) -> anyhow::Result<()> {
    let lock = home.lock()?;
    for workload in workloads {
        records::set_removed(home, &workload, true)?;
    }
    drop(lock);

    if disk::is_low(home) {
        // Publishing needs space.
        for workload in workloads {
            kill(home, workload);
            delete_storage(home, workload)?;
        }
        trash::empty(home)?;
    }

    match withdraw(home, workloads) {
        Err(_) if disk::is_low(home) => return Ok(()),
        withdrawn => withdrawn?,
    }

    let lock = home.lock()?;
    for workload in workloads {
        // Another command may have finished the removal and reused the name.
        if records::removed_path(home, workload).exists() {
            delete_files(home, &lock, workload)?;
        }
    }
    drop(lock);

    trash::empty(home)?;
    Ok(())
}

/// Publishes the removal of the workloads, and waits until their guests are gone.
fn withdraw(home: &Home, workloads: &[Workload]) -> anyhow::Result<()> {
    node::ensure_running(home)?;
    node::apply(home, &home.lock()?)?;

    let is_gone = admin::poll(TIMEOUT, || {
        let status = node::ensure_running(home)?;
        for workload in workloads {
            kill_guest(&status, workload);
        }

        let are_gone = workloads.iter().all(|workload| pod(&status, workload).is_none());
        Ok(are_gone.then_some(()))
    })?;
    is_gone.context("timed out waiting for the node agent to remove the workload: see `nova node status`")
}

fn delete_storage(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    if workload.auto_remove {
        for path in volume::anonymous_paths(home, workload)? {
            trash::put(home, &path)?;
        }
    }

    trash::put(home, &home.container_dir(&workload.pod_uid)).map(drop)
}

fn delete_files(home: &Home, lock: &StateLock, workload: &Workload) -> anyhow::Result<()> {
    node::remove_secrets(home, workload)?;
    nova_local::profile::release(home, lock, workload)?;
    delete_storage(home, workload)?;
    trash::remove_tree(&claim_path(home, workload))?;
    trash::remove_tree(&records::removed_path(home, workload))
}

/// Finishes interrupted removals, and removes `--rm` workloads that have exited and that no command is waiting for.
pub(crate) fn collect_garbage(home: &Home) -> anyhow::Result<()> {
    let mut garbage = Vec::new();
    for workload in records::all(home)? {
        let is_garbage = if workload.is_removed {
            // A new record is also marked as removed, but only while its creator holds the lock.
            let _lock = home.lock()?;
            records::removed_path(home, &workload).exists()
        } else {
            workload.auto_remove && !is_claimed(home, &workload) && state(home, &workload)?.is_finished()
        };
        if is_garbage {
            garbage.push(workload);
        }
    }

    if garbage.is_empty() { Ok(()) } else { remove(home, &garbage) }
}

/// Like [`collect_garbage`], for a command that must work even if another workload cannot be removed.
pub(crate) fn collect_garbage_or_warn(home: &Home) {
    if let Err(error) = collect_garbage(home) {
        output::note(&format!("nova: warning: failed to finish an earlier removal: {error:#}"));
    }
}

/// Protects a `--rm` workload from [`collect_garbage`] until the result is dropped or this process exits.
pub(crate) fn claim(home: &Home, workload: &Workload) -> anyhow::Result<File> {
    let file = File::create(claim_path(home, workload))?;
    file.lock_shared()?;
    Ok(file)
}

fn is_claimed(home: &Home, workload: &Workload) -> bool {
    File::open(claim_path(home, workload)).is_ok_and(|file| file.try_lock().is_err())
}

fn claim_path(home: &Home, workload: &Workload) -> PathBuf {
    records::path(home, workload).with_extension("lock")
}

/// Runs `task` for all named workloads, prints those for which it succeeds, and reports every failure.
fn for_each_name(
    home: &Home,
    names: &[String],
    task: impl Fn(&Workload) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    let workloads: Vec<_> = names.iter().map(|name| records::find(home, name)).collect();
    let results = in_parallel(&workloads, |found| -> Result<String, String> {
        let workload = found.as_ref().map_err(|error| format!("{error:#}"))?;
        task(workload).map_err(|error| format!("{error:#}"))?;
        Ok(format!("{}\n", workload.name))
    });

    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(line) => output::print(&line)?,
            Err(error) => errors.push(error),
        }
    }

    ensure!(errors.is_empty(), errors.join("\nnova: "));
    Ok(())
}

fn in_parallel<T: Sync, R: Send>(items: &[T], task: impl Fn(&T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| task(item))).collect();
        threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
