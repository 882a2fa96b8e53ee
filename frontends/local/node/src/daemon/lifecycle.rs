//! The calls that start, observe, signal and stop a workload.

use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use nix::sys::signal::Signal::SIGKILL;
use nova_agent::console;
use nova_agent::host::path_watch::PathWatch;
use nova_agent::pods::Phase;
use nova_local::{host, trash, volume};
use nova_local_api::{
    Attach, Console, EndRecordings, Error, ErrorCode, List, Notes, Restart, Signal, Start, State, Stop, Wait,
    WaitCondition, Workload, WorkloadInfo, WorkloadStatus,
};
use nova_model::RestartPolicy;
use nova_proto::container::{Message, MessageReader};
use nova_proto::spec::Runtime;
use tokio::time::timeout;

use super::entry::{Entry, Observation};
use super::node::{Node, SUPERVISOR_TIMEOUT, blocking, failed_precondition, internal, invalid};
use super::{remove, secrets, tracker};
use crate::ports;
use crate::storage::profiles;

/// Linux's `SIGRTMAX`.
const MAX_SIGNAL: u8 = 64;

pub(super) async fn start(node: &Arc<Node>, request: Start) -> Result<Notes, Error> {
    node.defer_if_stopping().await;
    let entry = node.get(&request.id)?;
    let _operation = entry.operation.lock().await;

    let status = tracker::refresh(node, &entry);
    if status.state.is_active() || has_booted_since(request.generation, &status) {
        return Ok(Notes::new());
    }

    // A first boot takes this setting from the record.
    if request.attach && status.state == State::Created && !entry.workload().guest.attach {
        node.update(&entry, enable_attach).await?;
    }

    boot(node, &entry, request.attach).await
}

fn enable_attach(workload: &mut Workload, _all: &[&Workload]) -> Result<(), Error> {
    workload.spec.guest.attach = true;
    Ok(())
}

pub(super) async fn restart(node: &Arc<Node>, request: Restart) -> Result<Notes, Error> {
    node.defer_if_stopping().await;
    let entry = node.get(&request.id)?;
    let _operation = entry.operation.lock().await;

    if has_booted_since(request.generation, &tracker::refresh(node, &entry)) {
        return Ok(Notes::new());
    }

    drain(node, &entry).await;
    boot(node, &entry, false).await
}

fn has_booted_since(generation: Option<u64>, status: &WorkloadStatus) -> bool {
    generation.is_some_and(|generation| generation < status.generation)
}

pub(super) async fn stop(node: &Arc<Node>, request: Stop) -> Result<(), Error> {
    if node.final_status(&request.id).is_some() {
        return Ok(());
    }

    let entry = node.get(&request.id)?;
    stop_entry(node, &entry).await
}

async fn stop_entry(node: &Arc<Node>, entry: &Arc<Entry>) -> Result<(), Error> {
    entry.waiting_stops.send_modify(|count| *count += 1);
    let operation = entry.operation.lock().await;
    entry.waiting_stops.send_modify(|count| *count -= 1);

    drain(node, entry).await;
    drop(operation);

    remove::finish_if_due(node, entry).await
}

/// Stops an active workload. A concurrent removal cuts its grace period short.
async fn drain(node: &Node, entry: &Entry) {
    let is_active = tracker::refresh(node, entry).state.is_active();
    if !is_active || entry.workload().is_removed || node.agent.is_shutting_down() {
        return;
    }

    tracing::debug!(workload = entry.name, "stopping the workload");
    if node.agent.drain(&entry.id).is_ok() {
        entry.wait_for_pod(|pod| pod.phase == Phase::Stopped).await;
    }
    tracker::refresh(node, entry);
}

/// Publishes the rules of an inactive workload, and returns once the agent has begun to boot it.
async fn boot(node: &Arc<Node>, entry: &Arc<Entry>, wait_for_attach: bool) -> Result<Notes, Error> {
    if let Some(damage) = &entry.workload().damage {
        return Err(failed_precondition(damage));
    }
    ports::check_published(&entry.workload())?;
    apply_profile(node, entry).await?;

    let mut notes = start_warnings(node, &entry.workload());
    notes.extend(secrets::refresh(node, entry).await?);

    let previous = entry.status();
    entry.observed.send_modify(|observed| observed.is_start_pending = true);
    tracker::refresh(node, entry);

    let result = publish_and_place(node, entry, wait_for_attach).await;
    entry.observed.send_modify(|observed| {
        observed.is_start_pending = false;
        // Otherwise the previous boot would be announced again.
        if result.is_err() {
            observed.status = previous;
        }
    });
    if result.is_err() {
        node.publish_later(entry);
    }
    tracker::refresh(node, entry);

    notes.extend(result?);
    Ok(notes)
}

async fn publish_and_place(node: &Arc<Node>, entry: &Arc<Entry>, wait_for_attach: bool) -> Result<Notes, Error> {
    tracing::debug!(workload = entry.name, "publishing the rules before the boot");
    // Rules and identities come first, so that a guest never runs without them.
    let notes = entry.unless_stopped(node.publish(entry)).await??;
    if node.agent.is_shutting_down() {
        return Err(Error::new(ErrorCode::Unavailable, "the node is stopping: repeat this command"));
    }

    trash::remove_tree(&tracker::disk_full_marker(node, entry))?;
    trash::remove_tree(&node.home.unstarted_marker(&entry.id))?;
    if let Some(guard) = node.disk_guard.get() {
        guard.unpark();
    }

    let generation = entry.status().generation;
    node.place(entry)?;
    if entry.pod.get().is_some() {
        node.agent.restart(&entry.id, wait_for_attach).map_err(internal)?;
    }

    tracker::track(node, entry);
    entry.wait_for_pod(|pod| pod.generation > generation).await;
    Ok(notes)
}

/// Applies a profile that was approved after the workload was created, and has the syscall supervisor load it.
async fn apply_profile(node: &Node, entry: &Entry) -> Result<(), Error> {
    if profiles::may_change(&node.home, &entry.workload()) {
        let home = node.home.clone();
        let storage = entry.unless_stopped(node.lock_storage()).await??;
        let updated = node.update(entry, move |workload, _| Ok(profiles::enforce(&home, storage.state(), workload)?));
        updated.await?;
    }

    if entry.workload().is_supervised {
        entry.unless_stopped(reload_syscall_supervisor(node)).await??;
    }
    Ok(())
}

async fn reload_syscall_supervisor(node: &Node) -> Result<(), Error> {
    let home = node.home.clone();
    blocking(move || Ok(profiles::reload(&home)?)).await
}

pub(super) async fn end_recordings(node: &Node, request: EndRecordings) -> Result<(), Error> {
    for entry in node.entries() {
        let workload = entry.workload();
        let is_recording = workload.guest.record_syscalls && workload.damage.is_none() && !workload.is_removed;
        if is_recording && workload.has_image(&request.image) {
            node.update(&entry, approve_recording).await?;
        }
    }

    Ok(())
}

fn approve_recording(workload: &mut Workload, _all: &[&Workload]) -> Result<(), Error> {
    workload.is_recording_approved = true;
    Ok(())
}

fn start_warnings(node: &Node, workload: &Workload) -> Notes {
    let mut notes = Notes::new();
    let is_container = workload.runtime() == Runtime::Container;

    // Apps would report no more than `EINVAL`.
    if is_container && host::maps_only_root() {
        notes.push(
            "warning: the node has no subordinate IDs (/etc/subuid, /etc/subgid), so a container cannot switch users \
             or chown files: add them as `nova doctor` shows, then run `nova node stop`"
                .to_owned(),
        );
    }

    // virtiofs keeps locks inside a microVM.
    for other in node.snapshot().active() {
        let share_kernel = is_container && other.runtime() == Runtime::Container;
        if !share_kernel && let Some(path) = overlapping_share(workload, other) {
            notes.push(format!(
                "warning: {} and {} can both write to {path:?}, but file locks do not leave a microVM, so a database \
                 there can be corrupted: keep it in a volume, or share the path with :ro",
                workload.name, other.name
            ));
        }
        if !share_kernel && let Some(name) = common_volume(node, workload, other) {
            notes.push(format!(
                "warning: {} and {} share the volume {name}, but file locks do not leave a microVM, so a database \
                 that both open can be corrupted",
                workload.name, other.name
            ));
        }
    }

    notes
}

/// Returns a shared volume that both workloads mount, and that at least one can write to.
fn common_volume<'a>(node: &Node, left: &'a Workload, right: &Workload) -> Option<&'a str> {
    left.guest.mounts.iter().find_map(|mount| {
        let name = mount.volume.as_deref()?;
        let has_writer = volume::mounts_of(right, name).any(|other| !other.read_only || !mount.read_only);
        (has_writer && !volume::is_disk(&node.home, name)).then_some(name)
    })
}

fn overlapping_share<'a>(left: &'a Workload, right: &'a Workload) -> Option<&'a Path> {
    left.writable_shares().chain(right.writable_shares()).find(|path| can_write(left, path) && can_write(right, path))
}

fn can_write(workload: &Workload, path: &Path) -> bool {
    workload.writable_shares().any(|share| path.starts_with(share))
}

pub(super) async fn wait(node: &Node, request: Wait) -> Result<WorkloadStatus, Error> {
    if let Some(status) = node.final_status(&request.id) {
        return Ok(status);
    }

    let entry = node.get(&request.id)?;
    tracker::refresh(node, &entry);

    let mut observed = entry.observed.subscribe();
    let observation = observed.wait_for(|observation| is_met(&request, observation)).await.map_err(internal)?;
    Ok(observation.status.clone())
}

fn is_met(request: &Wait, Observation { status, is_gone, .. }: &Observation) -> bool {
    match request.until {
        _ if *is_gone || has_booted_since(request.generation, status) => true,
        WaitCondition::Started => !matches!(status.state, State::Created | State::Starting) || status.problem.is_some(),
        WaitCondition::Finished => status.state.is_finished(),
        WaitCondition::Removed => false,
    }
}

pub(super) async fn attach(node: &Node, request: Attach) -> Result<Console, Error> {
    let entry = node.get(&request.id)?;
    entry.unless_removed(wait_for_console(node, &entry)).await?
}

pub(super) async fn wait_for_console(node: &Node, entry: &Entry) -> Result<Console, Error> {
    let mut observed = entry.observed.subscribe();
    let _ = observed.wait_for(|observation| observation.status.state != State::Created).await;

    let dir = node.home.container_dir(&entry.id);
    let mut files = PathWatch::new(&dir);
    while entry.is_active() {
        // Until the agent has recorded a boot, the next daemon would replace it, along with its console.
        let mut pod = entry.pod.get().cloned();
        let is_recorded = pod.as_mut().is_some_and(|pod| pod.borrow_and_update().phase != Phase::Starting);
        if is_recorded && console::connect(&dir).await.is_ok() {
            return Ok(Console { socket: console::socket_path(&dir) });
        }

        tokio::select! {
            () = files.changed() => {}
            Ok(()) = observed.changed() => {}
            Some(()) = async { pod?.changed().await.ok() } => {}
        }
    }

    Err(entry.not_running())
}

pub(super) async fn signal(node: &Arc<Node>, request: Signal) -> Result<(), Error> {
    if !(1..=MAX_SIGNAL).contains(&request.signal) {
        return Err(invalid(format!("invalid signal {}: use a number from 1 to {MAX_SIGNAL}", request.signal)));
    }

    let entry = node.get(&request.id)?;
    let is_kill = request.signal == SIGKILL as u8;
    match tracker::refresh(node, &entry).state {
        State::Running { .. } => send_signal(node, &entry, request.signal).await?,
        State::Starting | State::Restarting { .. } if is_kill => {}
        State::Starting | State::Restarting { .. } => {
            return Err(failed_precondition(format!("{} is starting: wait until it is up, or stop it", entry.name)));
        }
        _ => return Err(entry.not_running()),
    }

    if is_kill { stop_entry(node, &entry).await } else { Ok(()) }
}

async fn send_signal(node: &Node, entry: &Entry, signal: u8) -> Result<(), Error> {
    let mut monitor = console::connect(&node.home.container_dir(&entry.id)).await.map_err(|_| entry.not_running())?;
    Message::Signal(signal).write(&mut monitor).await.map_err(|_| entry.not_running())?;

    // The monitor closes the session once the guest has the signal.
    match timeout(SUPERVISOR_TIMEOUT, MessageReader::new(monitor).next()).await {
        Ok(_closed) => Ok(()),
        Err(_) => Err(Error::new(ErrorCode::Unavailable, format!("{} is not responding: stop it", entry.name))),
    }
}

pub(super) fn inspect(node: &Node, entry: &Entry) -> WorkloadInfo {
    WorkloadInfo { status: tracker::refresh(node, entry), workload: Workload::clone(&entry.workload()) }
}

pub(super) fn list(node: &Node, request: &List) -> Vec<WorkloadInfo> {
    let mut entries = node.entries();
    entries.retain(|entry| !remove::is_certain(node, entry) && request.labels.matches(&entry.workload().labels));
    entries.iter().map(|entry| inspect(node, entry)).collect()
}

pub(super) async fn ready(node: &Node) -> Result<(), Error> {
    node.defer_if_stopping().await;
    node.shared.probe(|| node.snapshot(), SUPERVISOR_TIMEOUT).await?;
    reload_syscall_supervisor(node).await
}

/// Prepares the exit of the agent, by stopping the workloads that must not start with the next one.
pub(super) async fn shut_down(node: &Arc<Node>) {
    node.is_stopping.send_replace(true);

    let mut entries = node.entries();
    entries.retain(|entry| !starts_with_node(&entry.workload()));
    for result in join_all(entries.iter().map(|entry| stop_entry(node, entry))).await {
        if let Err(error) = result {
            tracing::warn!(%error, "failed to remove a stopped workload");
        }
    }
}

/// Returns whether the agent must stop the workload itself, so that it starts with the next one, as under Docker.
fn starts_with_node(workload: &Workload) -> bool {
    let policy = workload.guest.restart.as_deref().and_then(|policy| policy.parse().ok());
    matches!(policy, Some(RestartPolicy::Always | RestartPolicy::UnlessStopped))
}
