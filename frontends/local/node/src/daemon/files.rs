//! Access to a workload's files. The data does not pass through the daemon.

use std::fs::File;

use nova_daemon::error_chain::format_error_chain;
use nova_local::home::{StateError, create_private_dir};
use nova_local_api::{Console, Error, OpenFiles, State};
use tokio::sync::oneshot;

use super::entry::Entry;
use super::node::{Node, failed_precondition, placement};
use super::{lifecycle, tracker};

/// The result of the call. A guest that was booted for it is stopped once this is dropped.
pub(super) struct Lease {
    pub(super) console: Console,
    _release: Option<oneshot::Sender<()>>,
}

/// Sends a lease to `client`, and returns once no guest is left for it. A stop or a removal ends the lease early.
pub(super) async fn serve(node: &Node, request: &OpenFiles, client: oneshot::Sender<Lease>) -> Result<(), Error> {
    node.defer_if_stopping().await;
    let entry = node.get(&request.id)?;

    loop {
        let operation = entry.unless_removed(entry.operation.lock()).await?;
        if !tracker::refresh(node, &entry).state.is_active() {
            return serve_inactive(node, &entry, client).await;
        }
        drop(operation);

        // This fails if the workload has exited meanwhile.
        if let Ok(console) = entry.unless_removed(lifecycle::wait_for_console(node, &entry)).await? {
            let _ = client.send(Lease { console, _release: None });
            return Ok(());
        }
    }
}

/// Boots a guest for the lease. The caller holds the workload's operation lock.
async fn serve_inactive(node: &Node, entry: &Entry, client: oneshot::Sender<Lease>) -> Result<(), Error> {
    let workload = entry.workload();
    if let Some(damage) = &workload.damage {
        return Err(failed_precondition(damage));
    }

    // The next daemon would otherwise take the writable layer for an interrupted start.
    if entry.status().state == State::Created {
        create_private_dir(&node.home.container_dir(&entry.id))?;
        File::create(node.home.unstarted_marker(&entry.id)).map_err(StateError::Io)?;
    }

    let mut guest = node.agent.file_guest(placement(&workload)?);
    let started = Box::pin(guest.start()).await;

    if let Ok(socket) = &started {
        let (release, released) = oneshot::channel();
        let _ = client.send(Lease { console: Console { socket: socket.clone() }, _release: Some(release) });
        let _ = entry.unless_stopped(released).await;
    }

    guest.stop().await;
    started.map(drop).map_err(|error| failed_precondition(format_error_chain(&error)))
}
