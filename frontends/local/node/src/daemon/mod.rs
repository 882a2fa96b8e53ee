//! The daemon: the only writer of the workload records, and the embedded node agent's source of placements.
//!
//! ```text
//! server --> create, lifecycle, remove, grants --> records on disk
//!                         |                  \---> publishers --> bundles and SVIDs --> supervisors
//!                         v
//!                    node agent --> tracker --> statuses and events
//! ```
//!
//! All tasks share the agent's thread, and file operations run on blocking threads. No lock that two workloads share is
//! held while waiting for a supervisor or a guest. Guests and supervisors outlive the daemon, and the next one adopts
//! them.

mod agent;
mod create;
mod disk_guard;
mod entry;
mod files;
mod grants;
mod inputs;
mod lifecycle;
mod maintenance;
mod node;
mod publisher;
mod remove;
mod secrets;
mod server;
#[cfg(test)]
mod tests;
mod tracker;

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::sync::Arc;

use nova_agent::Agent;
use nova_agent::host::sockets::SocketError;
use nova_daemon::logging::LoggingError;
use nova_daemon::net::unix::UnixListener;
use nova_local::home::{Home, StateError};
use nova_local::{pid_file, records};
use nova_local_api::Workload;
use tokio::task::JoinSet;

use self::node::Node;
use crate::config::{self, Allocation, ConfigError};
use crate::pki::{self, PkiError};
use crate::session;

/// The failure that has ended the daemon, or has kept it from starting.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct NodeError(RunError);

/// The cause of a [`NodeError`].
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error("failed to read the workload records: {cause}")]
    Records { cause: StateError },
    #[error(transparent)]
    Agent(#[from] nova_agent::app::RunError),
    #[error(transparent)]
    Logging(#[from] LoggingError),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Runs the daemon on the main thread until it is stopped. Returns at once if another one is running.
pub fn run(home: &Home) -> Result<(), NodeError> {
    run_detached(home).map_err(NodeError)
}

fn run_detached(home: &Home) -> Result<(), RunError> {
    session::detach();
    let Some(pid_file) = pid_file::acquire(home)? else { return Ok(()) };
    nova_daemon::logging::init()?;

    let mut builder = tokio::runtime::Builder::new_current_thread();
    // Secrets and keys also pass through the blocking threads.
    let runtime = builder.enable_all().on_thread_start(nova_alloc::enable_wipe_on_free).build()?;
    let result = runtime.block_on(Box::pin(serve(home, &pid_file)));

    // A blocking thread may be emptying the trash, which the next daemon resumes.
    runtime.shutdown_background();
    result
}

async fn serve(home: &Home, pid_file: &File) -> Result<(), RunError> {
    // Clients wait in the backlog until the node is ready.
    let listener = nova_agent::host::sockets::listen(&home.api_socket(), 0o600, None)?;

    let allocation = Allocation::load(home)?;
    config::write(home, &allocation)?;
    pki::create(home)?;
    let options = config::agent_options(home, &allocation)?;

    let mut embedded = None;
    let source = async |agent: &Arc<Agent>| {
        embedded = Some(Arc::clone(agent));
        let node = Arc::new(Node::new(home, allocation, Arc::<Agent>::clone(agent)));

        let tasks = start(&node, listener, pid_file.try_clone()?)?;
        disk_guard::spawn(&node)?;
        Ok::<_, RunError>(tasks)
    };
    nova_agent::app::run_with(options, source).await?;

    if embedded.is_some_and(|agent| agent.is_shutting_down()) {
        pid_file::remove(home)?;
    }
    Ok(())
}

/// Restores the workloads and starts the daemon's tasks. It does not yield, so no pod boots before its rules exist.
fn start(node: &Arc<Node>, listener: UnixListener, pid_file: File) -> Result<JoinSet<Infallible>, RunError> {
    for workload in records::all(&node.home).map_err(|cause| RunError::Records { cause })? {
        restore(node, workload);
    }
    for pod in node.agent.pod_statuses() {
        if node.find(&pod.pod_uid).is_none() {
            tracing::debug!(pod_uid = pod.pod_uid, "removing a pod that has no record");
            node.agent.remove(&pod.pod_uid);
        }
    }

    node.write_initial_inputs();

    let mut tasks = JoinSet::new();
    tasks.spawn(maintenance::run(Arc::clone(node), pid_file));
    tasks.spawn(secrets::follow(Arc::clone(node)));
    tasks.spawn(server::serve(Arc::clone(node), listener));
    Ok(tasks)
}

fn restore(node: &Arc<Node>, workload: Workload) {
    let id = workload.pod_uid.clone();
    let entry = node.insert(workload);
    let workload = entry.workload();

    // A power failure can lose the agent's record of a pod, and a stored placement can have the ports of forwards.
    let was_started = node.agent.watch(&id).is_some() || node.home.was_started(&id);
    let is_damaged = workload.damage.is_some();
    tracing::debug!(workload = workload.name, was_started, is_removed = workload.is_removed, is_damaged, "restoring");

    if workload.is_removed {
        node.agent.remove(&id);
    } else if was_started
        && !is_damaged
        && let Err(error) = node.place(&entry)
    {
        tracing::warn!(workload = workload.name, %error, "failed to restore the workload");
    }

    tracker::track(node, &entry);
    remove::watch(node, &entry);
}
