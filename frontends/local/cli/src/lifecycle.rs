//! `nova stop`, `start`, `restart`, `kill`, `wait` and `rm`, and the calls that other commands share with them.

use std::thread;

use anyhow::{Context, bail, ensure};
use nova_local::home::Home;
use nova_local::{disk, offline, records, volume};
use nova_local_api::{
    Error, ErrorCode, Inspect, LabelSelector, List, Remove, Restart, Signal, Start, State, Stop, Wait, WaitCondition,
    Workload, WorkloadInfo, WorkloadStatus,
};

use crate::{emulation, limits, node, output};

/// Each call needs a descriptor, and the usual limit is 1024.
const MAX_PARALLEL_CALLS: usize = 256;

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
    /// Also delete work that `nova fetch` has not fetched
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    names: Names,
}

#[derive(clap::Args)]
pub(crate) struct KillArgs {
    /// Name or number of the signal
    #[arg(short, long, default_value = "KILL", value_parser = nova_model::parse_signal)]
    signal: u8,
    #[command(flatten)]
    names: Names,
}

/// Returns the selected workloads, oldest first. It does not start a node that the user has stopped.
pub(crate) fn list(home: &Home, labels: &LabelSelector) -> anyhow::Result<Vec<WorkloadInfo>> {
    match node::client(home).call_unless_stopped(List { labels: labels.clone() }) {
        Ok(Some(workloads)) => return Ok(workloads),
        Ok(None) => {}
        // The user needs the names to free space.
        Err(error) if is_disk_full(home, &error) => {}
        Err(error) => return Err(error.into()),
    }

    let selected = records::list(home)?.into_iter().filter(|workload| labels.matches(&workload.labels));
    Ok(selected.map(|workload| WorkloadInfo { status: offline::status(home, &workload), workload }).collect())
}

/// Returns the status of a workload, which counts as stopped once it has been removed.
pub(crate) fn status(home: &Home, workload: &Workload) -> anyhow::Result<WorkloadStatus> {
    let inspected = node::client(home).call_unless_stopped(Inspect { id: workload.pod_uid.clone() });
    status_or_fallback(home, workload, inspected.map(|info| info.map(|info| info.status)))
}

/// Waits for a condition, or until the workload is removed or the node is stopped.
pub(crate) fn wait_until(home: &Home, workload: &Workload, until: WaitCondition) -> anyhow::Result<WorkloadStatus> {
    let waited = node::client(home).call_unless_stopped(Wait { id: workload.pod_uid.clone(), until, generation: None });
    status_or_fallback(home, workload, waited)
}

/// Waits until the boot `generation` has finished, or until another command has restarted the workload.
pub(crate) fn wait_for_exit(home: &Home, workload: &Workload, generation: u64) -> anyhow::Result<WorkloadStatus> {
    let wait = Wait { id: workload.pod_uid.clone(), until: WaitCondition::Finished, generation: Some(generation) };
    status_or_fallback(home, workload, node::client(home).call_unless_stopped(wait))
}

fn status_or_fallback(
    home: &Home,
    workload: &Workload,
    response: Result<Option<WorkloadStatus>, Error>,
) -> anyhow::Result<WorkloadStatus> {
    match response {
        Ok(Some(status)) => Ok(status),
        Ok(None) => Ok(offline::status(home, workload)),
        Err(error) if error.code == ErrorCode::NotFound => {
            Ok(WorkloadStatus { state: State::Stopped, ..WorkloadStatus::default() })
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns whether the workload is running or about to run.
pub(crate) fn is_active(home: &Home, workload: &Workload) -> anyhow::Result<bool> {
    Ok(status(home, workload)?.state.is_active())
}

/// Fails if `status` shows that a started workload has not come up, and will not.
pub(crate) fn check_boot(workload: &Workload, status: &WorkloadStatus) -> anyhow::Result<()> {
    let name = &workload.name;
    match (&status.state, &status.problem) {
        (State::Failed { error }, _) | (_, Some(error)) => bail!("failed to start {name}: {error}"),
        (State::Exited { error: Some(error), .. }, _) if !status.has_started => {
            bail!("failed to start {name}: {error}")
        }
        (State::Created | State::Stopped, _) => bail!("{name} was stopped"),
        _ => Ok(()),
    }
}

pub(crate) fn stop(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| stop_one(home, workload))
}

/// Sends each workload its stop signal, and waits until all have exited.
pub(crate) fn stop_all(home: &Home, workloads: &[Workload]) -> anyhow::Result<()> {
    in_parallel(workloads, |workload| stop_one(home, workload)).into_iter().collect()
}

pub(crate) fn stop_one(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let stopped = node::client(home).call(Stop { id: workload.pod_uid.clone() });
    stopped.with_context(|| format!("failed to stop {}", workload.name))
}

pub(crate) fn start(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| start_one(home, workload))
}

/// Boots a workload unless it is active, and waits until its app has started.
pub(crate) fn start_one(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let status = prepare_start(home, workload)?;
    if !status.state.is_active() {
        boot(home, workload, status.generation)?;
    }

    wait_until_started(home, workload)
}

/// Starts the node, and returns the workload's status. Fails if it is inactive and this host cannot boot it.
pub(crate) fn prepare_start(home: &Home, workload: &Workload) -> anyhow::Result<WorkloadStatus> {
    let status = node::client(home).call(Inspect { id: workload.pod_uid.clone() })?.status;
    if !status.state.is_active() {
        emulation::check(home, workload)?;
        limits::check(home, workload)?;
    }

    Ok(status)
}

/// Begins the boot that follows `generation`, which is 0 for a new workload.
pub(crate) fn boot(home: &Home, workload: &Workload, generation: u64) -> anyhow::Result<()> {
    call_start(home, workload, Start { id: workload.pod_uid.clone(), generation: Some(generation), attach: false })
}

/// Like [`boot`], but the command waits for the caller to attach.
pub(crate) fn boot_attached(home: &Home, workload: &Workload, generation: u64) -> anyhow::Result<()> {
    call_start(home, workload, Start { id: workload.pod_uid.clone(), generation: Some(generation), attach: true })
}

fn call_start(home: &Home, workload: &Workload, call: Start) -> anyhow::Result<()> {
    let started = node::client(home).call(call);
    node::print_notes(started.with_context(|| format!("failed to start {}", workload.name))?);
    Ok(())
}

fn wait_until_started(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    check_boot(workload, &wait_until(home, workload, WaitCondition::Started)?)
}

pub(crate) fn restart(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| restart_one(home, workload))
}

fn restart_one(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    emulation::check(home, workload)?;
    limits::check(home, workload)?;

    let client = node::client(home);
    let status = client.call(Inspect { id: workload.pod_uid.clone() })?.status;

    let restarted = client.call(Restart { id: workload.pod_uid.clone(), generation: Some(status.generation) });
    node::print_notes(restarted.with_context(|| format!("failed to start {}", workload.name))?);
    wait_until_started(home, workload)
}

pub(crate) fn kill(home: &Home, args: &KillArgs) -> anyhow::Result<()> {
    for_each_name(home, &args.names.names, |workload| {
        Ok(node::client(home).call(Signal { id: workload.pod_uid.clone(), signal: args.signal })?)
    })
}

pub(crate) fn wait(home: &Home, names: &[String]) -> anyhow::Result<()> {
    // A workload with --rm loses its name when it exits.
    let workloads = names.iter().map(|name| records::find(home, name)).collect::<anyhow::Result<Vec<_>>>()?;

    let statuses = in_parallel(&workloads, |workload| wait_until(home, workload, WaitCondition::Finished));
    for (workload, status) in workloads.iter().zip(statuses) {
        match status?.state {
            State::Exited { exit_code, .. } => output::print(&format!("{exit_code}\n"))?,
            State::Failed { error } => bail!("{} failed: {error}", workload.name),
            _ => bail!("{} was stopped before it reported an exit code", workload.name),
        }
    }
    Ok(())
}

pub(crate) fn rm(home: &Home, args: &RmArgs) -> anyhow::Result<()> {
    let all = records::list(home)?;
    let mut names = Vec::new();
    for name in &args.names.names {
        if records::select_nearby(home, &all, name)?.is_some() {
            names.push(name.clone());
        } else if let Ok(Some(service)) = records::select(home, &all, name) {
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
    let call = Remove { id: workload.pod_uid.clone(), force: args.force, volumes: args.volumes, discard: args.discard };
    match node::client(home).call(call.clone()) {
        Ok(notes) => node::print_notes(notes),
        Err(error) if is_disk_full(home, &error) => {
            let may_be_running = matches!(offline::status(home, workload).state, State::Failed { .. });
            ensure!(args.force || !may_be_running, "{} may be running: use --force", workload.name);
            nova_local_node::offline::remove(home, workload, &call)?;
        }
        Err(error) => return Err(error.into()),
    }

    let Some(project) = &workload.project else { return Ok(()) };
    match volume::release(home, project, Some(workload.short_name())) {
        Err(_) if disk::is_low(home) => Ok(()),
        released => released.map(drop),
    }
}

/// Kills and removes a workload. Its anonymous volumes are kept unless `volumes` or `--rm` is set.
pub(crate) fn remove(home: &Home, workload: &Workload, volumes: bool) -> anyhow::Result<()> {
    call_remove(home, workload, Remove { id: workload.pod_uid.clone(), force: true, volumes, discard: false })
}

/// Waits until a `--rm` workload that has exited is gone, unless it was restarted or has unfetched work.
pub(crate) fn finish_auto_removal(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    call_remove(home, workload, Remove { id: workload.pod_uid.clone(), force: false, volumes: true, discard: false })
}

fn call_remove(home: &Home, workload: &Workload, call: Remove) -> anyhow::Result<()> {
    match node::client(home).call_unless_stopped(call) {
        Ok(notes) => node::print_notes(notes.unwrap_or_default()),
        Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::FailedPrecondition) => {}
        Err(error) => bail!("failed to remove {}: {error}", workload.name),
    }
    Ok(())
}

/// Returns whether the node is probably down for lack of space.
fn is_disk_full(home: &Home, error: &Error) -> bool {
    error.code == ErrorCode::Unavailable && disk::is_low(home)
}

/// Runs `task` for all named workloads, prints those for which it succeeds, and reports every failure.
fn for_each_name(
    home: &Home,
    names: &[String],
    task: impl Fn(&Workload) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    let all = records::list(home)?;
    let workloads: Vec<_> = names.iter().map(|name| records::find_in(home, &all, name)).collect();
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
    items.chunks(MAX_PARALLEL_CALLS).flat_map(|chunk| in_threads(chunk, &task)).collect()
}

fn in_threads<T: Sync, R: Send>(items: &[T], task: impl Fn(&T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| task(item))).collect();
        threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
