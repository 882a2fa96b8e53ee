//! The removal of a workload. It needs no free space, and waits for no publication.
//!
//! The record is first marked as removed, so that the next daemon finishes an interrupted removal. The rules stay in
//! the bundle a little longer, but nothing can use them: a successor with the same name starts after the next one.

use std::path::PathBuf;
use std::sync::Arc;

use nova_agent::pods::Phase;
use nova_local::home::StateError;
use nova_local::{admin, trash, volume};
use nova_local_api::{Error, Notes, Remove, State, Workload};
use nova_local_repo::Workspace;

use super::entry::Entry;
use super::node::{Node, blocking, failed_precondition};
use super::{inputs, tracker};
use crate::ports;
use crate::storage::{StateLock, profiles, records};

pub(super) async fn remove(node: &Arc<Node>, request: Remove) -> Result<Notes, Error> {
    if node.final_status(&request.id).is_some() {
        return Ok(Notes::new());
    }

    let entry = node.get(&request.id)?;
    let was_active = tracker::refresh(node, &entry).state.is_active();
    let must_check = !request.discard && has_workspace(node, &entry);
    if !request.force {
        check_inactive(node, &entry)?;
    }

    if must_check && was_active {
        // The workload keeps running if this fails. It can write more until it is dead, hence the second check.
        check_fetched(node, &entry).await?;
        if node.agent.kill(&entry.id).is_ok() {
            entry.wait_for_pod(|pod| pod.phase == Phase::Stopped).await;
        }
    } else if !must_check && (request.force || request.discard) {
        mark_removed(node, &entry).await?;
    }

    let _operation = entry.operation.lock().await;
    // A start may have come first.
    check_inactive(node, &entry)?;
    if must_check {
        check_fetched(node, &entry).await?;
    }

    let mut notes = finish(node, &entry, request.volumes).await?;

    // The caller may publish the same ports next, and a busy supervisor closes them late.
    if was_active && let Err(error) = ports::wait_until_released(&entry.workload()).await {
        notes.push(format!("warning: {error}"));
    }
    Ok(notes)
}

fn check_inactive(node: &Node, entry: &Entry) -> Result<(), Error> {
    if !entry.workload().is_removed && tracker::refresh(node, entry).state.is_active() {
        return Err(failed_precondition(format!("{} is running: stop it, or use --force", entry.name)));
    }
    Ok(())
}

fn has_workspace(node: &Node, entry: &Entry) -> bool {
    let workload = entry.workload();
    !workload.is_removed && Workspace::new(&node.home, &workload).exists()
}

/// Fails if the workload has unfetched work. If its automatic removal is due, that is cancelled.
async fn check_fetched(node: &Node, entry: &Entry) -> Result<(), Error> {
    if !has_workspace(node, entry) {
        return Ok(());
    }

    let home = node.home.clone();
    let workload = entry.workload();
    let check = blocking(move || Ok(nova_local_repo::check_fetched(&home, &workload)?));
    // A guest can make the check slow. The next daemon repeats it.
    let result = tokio::select! {
        biased;
        () = node.stopping() => return Err(failed_precondition("the node is stopping: repeat this command")),
        result = entry.unless_removed(check) => result,
    };
    let Ok(Err(refusal)) = result else { return Ok(()) };

    if is_due(entry)
        && let Err(error) = node.update(entry, keep).await
    {
        tracing::warn!(workload = entry.name, %error, "failed to record that the workload is kept");
    }
    tracing::debug!(workload = entry.name, "keeping the workload, which may have unfetched work");
    Err(refusal)
}

fn keep(workload: &mut Workload, _all: &[&Workload]) -> Result<(), Error> {
    workload.spec.auto_remove = false;
    workload.was_kept = true;
    Ok(())
}

/// Removes a workload that its creator has abandoned.
pub(super) async fn remove_unless_started(node: &Arc<Node>, id: &str) {
    let Some(entry) = node.find(id) else { return };
    let _operation = entry.operation.lock().await;

    if entry.status().state == State::Created
        && let Err(error) = finish(node, &entry, false).await
    {
        tracing::warn!(workload = entry.name, %error, "failed to remove the workload");
    }
}

/// Returns whether the workload's removal is due, and cannot be cancelled.
pub(super) fn is_certain(node: &Node, entry: &Entry) -> bool {
    is_due(entry) && !has_workspace(node, entry)
}

/// Returns whether the workload is to be removed without a further call, unless it has unfetched work.
fn is_due(entry: &Entry) -> bool {
    let workload = entry.workload();
    workload.is_removed || (workload.auto_remove && entry.status().state.is_finished())
}

/// Removes the workload in the background once that [is due](is_due).
pub(super) fn watch(node: &Arc<Node>, entry: &Arc<Entry>) {
    let workload = entry.workload();
    if workload.is_removed || workload.auto_remove {
        tokio::spawn(remove_when_due(Arc::clone(node), Arc::clone(entry)));
    }
}

async fn remove_when_due(node: Arc<Node>, entry: Arc<Entry>) {
    let mut observed = entry.observed.subscribe();
    while !observed.borrow_and_update().is_gone {
        if let Err(error) = finish_if_due(&node, &entry).await {
            tracing::warn!(workload = entry.name, %error, "failed to remove the workload");
        }
        let _ = observed.changed().await;
    }
}

pub(super) async fn finish_if_due(node: &Arc<Node>, entry: &Entry) -> Result<(), Error> {
    if !is_due(entry) {
        return Ok(());
    }

    let _operation = entry.operation.lock().await;
    // A restart may have come first.
    if is_due(entry) && check_fetched(node, entry).await.is_ok() {
        for note in finish(node, entry, false).await? {
            tracing::warn!(workload = entry.name, "{note}");
        }
    }
    Ok(())
}

/// Durably marks the workload as removed, and has the agent kill it.
async fn mark_removed(node: &Node, entry: &Entry) -> Result<(), Error> {
    let _lock = node.record_lock.lock().await;
    let workload = entry.workload();
    if workload.is_removed {
        return Ok(());
    }

    let removed = Workload { is_removed: true, ..Workload::clone(&workload) };
    let home = node.home.clone();
    blocking(move || Ok(records::set_removed(&home, &workload, true)?)).await?;

    tracing::debug!(workload = entry.name, "marked the record as removed");
    entry.set_workload(removed);
    node.agent.remove(&entry.id);
    Ok(())
}

/// Removes the workload. The caller holds its operation lock.
async fn finish(node: &Arc<Node>, entry: &Entry, with_volumes: bool) -> Result<Notes, Error> {
    if entry.observed.borrow().is_gone {
        return Ok(Notes::new());
    }

    mark_removed(node, entry).await?;
    entry.wait_for_pod(|_| false).await;
    tracker::refresh(node, entry);
    entry.publisher.release().await;

    let storage = node.lock_storage().await?;
    let lock = node.record_lock.lock().await;
    let deleting = Arc::clone(node);
    let workload = entry.workload();
    let trashed = blocking(move || Ok(delete_files(&deleting, storage.state(), &workload, with_volumes)?)).await?;
    node.publish_later(entry);
    node.forget(entry);
    drop(lock);

    match blocking(|| Ok(trash::delete(trashed)?)).await {
        Ok(()) => Ok(Notes::new()),
        Err(error) => Ok(vec![format!("warning: {error}; delete it to free its space")]),
    }
}

/// Deletes the workload's small files and its record. Returns the entries of the trash that hold the rest.
fn delete_files(
    node: &Node,
    lock: &StateLock,
    workload: &Workload,
    with_volumes: bool,
) -> Result<Vec<PathBuf>, StateError> {
    let home = &node.home;
    inputs::remove(home, workload)?;
    profiles::release(home, lock, workload)?;

    if workload.damage.is_some() {
        let entries = node.entries();
        let others: Vec<_> = entries.iter().filter(|it| it.id != workload.pod_uid).map(|it| it.workload()).collect();
        if others.iter().all(|other| other.damage.is_none()) {
            inputs::remove_orphaned_secrets(home, &others)?;
        }
    }

    let mut trashed = Vec::new();
    if workload.is_dedicated {
        // The supervisor of a successor with the same name gets this directory.
        for path in admin::Instance::serving(home, workload).state_except_audit_log() {
            trashed.extend(trash::put(home, &path)?);
        }
    }
    if with_volumes || workload.auto_remove {
        for path in volume::anonymous_paths(home, workload)? {
            trashed.extend(trash::put(home, &path)?);
        }
    }
    trashed.extend(trash::put(home, &home.container_dir(&workload.pod_uid))?);
    trashed.extend(trash::put(home, Workspace::new(home, workload).dir())?);

    records::delete(home, workload)?;
    Ok(trashed)
}
