//! Follows the files of secrets. Supervisors cannot see the user's files, so the daemon copies each new value.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_local::home::Home;
use nova_local::secret::{self, SecretError, SecretValue};
use nova_local_api::{Error, Notes, Secret, WatchedFile, Workload};
use tokio::task::JoinSet;

use super::entry::Entry;
use super::inputs::{self, Snapshot};
use super::node::{Node, blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The state of a watched file.
enum FileState {
    Valid(SecretValue),
    /// It has no valid value, as while a job rewrites it. The previous value stays in use.
    Invalid(SecretError),
    /// It is gone, or its path has become unsafe. The value is withdrawn.
    Unavailable(SecretError),
}

/// Keeps the secrets of active workloads up to date. Each has its own task, since a file system can hang.
pub(super) async fn follow(node: Arc<Node>) -> Infallible {
    let mut tasks = JoinSet::new();
    let mut followers = HashMap::new();

    loop {
        for entry in node.entries().into_iter().filter(|entry| has_watched_file(entry) && entry.is_active()) {
            let id = entry.id.clone();
            followers.entry(id).or_insert_with(|| tasks.spawn(follow_workload(Arc::clone(&node), entry)));
        }

        tokio::time::sleep(2 * POLL_INTERVAL).await;
        while tasks.try_join_next().is_some() {}
        followers.retain(|_, task| !task.is_finished());
    }
}

async fn follow_workload(node: Arc<Node>, entry: Arc<Entry>) {
    let mut logged = Notes::new();
    while entry.is_active() && !entry.workload().is_removed {
        let notes = refresh(&node, &entry).await.unwrap_or_else(|error| vec![error.message]);
        for note in notes.iter().filter(|note| !logged.contains(note)) {
            tracing::warn!(workload = entry.name, "{note}");
        }

        logged = notes;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn has_watched_file(entry: &Entry) -> bool {
    entry.workload().secrets.iter().any(|secret| secret.watched.is_some())
}

/// Stores the current values of the workload's watched files, for the next publication. Returns their problems.
pub(super) async fn refresh(node: &Node, entry: &Entry) -> Result<Notes, Error> {
    let mut notes = Notes::new();
    for secret in &entry.workload().secrets {
        let Some(file) = secret.watched.clone() else { continue };
        let first_read = secret.file.clone();
        let home = node.home.clone();
        let owner = entry.workload();
        let snapshot = node.snapshot();

        let variable = &secret.variable;
        match blocking(move || Ok(read(&home, &file, first_read.as_deref(), &owner, &snapshot))).await? {
            FileState::Valid(value) => store(node, entry, secret, Some(value)).await?,
            FileState::Invalid(error) => notes.push(format!("warning: {variable} keeps its last value: {error}")),
            FileState::Unavailable(error) => {
                store(node, entry, secret, None).await?;
                notes.push(format!("warning: calls to the hosts of {variable} are denied: {error}"));
            }
        }
    }

    Ok(notes)
}

fn read(
    home: &Home,
    file: &WatchedFile,
    first_read: Option<&Path>,
    owner: &Workload,
    snapshot: &Snapshot,
) -> FileState {
    match secret::reopen(home, file, first_read, owner, &snapshot.all()).map(secret::read_value) {
        Ok(Ok(value)) => FileState::Valid(value),
        Ok(Err(error)) => FileState::Invalid(error),
        Err(error) => FileState::Unavailable(error),
    }
}

async fn store(node: &Node, entry: &Entry, secret: &Secret, value: Option<SecretValue>) -> Result<(), Error> {
    // A removal marks the record under this lock before it deletes the secrets, so no value is left behind.
    let _lock = node.record_lock.lock().await;
    let workload = entry.workload();
    if workload.is_removed {
        return Ok(());
    }

    let home = node.home.clone();
    let credential = secret.credential.clone();
    if blocking(move || Ok(inputs::replace_secret(&home, &workload, &credential, value)?)).await? {
        tracing::debug!(workload = entry.name, variable = secret.variable, "the file of a secret has changed");
        entry.publisher.invalidate();
    }
    Ok(())
}
