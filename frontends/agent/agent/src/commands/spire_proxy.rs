//! `nova-agent spire-proxy`: the Delegated Identity API for one dedicated supervisor. See `docs/node/dedicated.md`.

use std::io;
use std::path::PathBuf;

use clap::Args;
use nova_daemon::process::ShutdownSignal;
use nova_daemon::process::watchdog::notify_ready;

use crate::control::dedicated::serve_identity;
use crate::host::sockets::{self, SocketError};

/// Options of `nova-agent spire-proxy`.
#[derive(Debug, Args)]
pub struct SpireProxyOptions {
    /// Admin socket of the SPIRE agent
    #[arg(long, value_name = "PATH")]
    spire_socket: PathBuf,
    /// Socket to create for the supervisor
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// User of the supervisor, the only one that may connect
    #[arg(long)]
    uid: u32,
    /// File with the UIDs of the workload's pods, one per line (watched)
    #[arg(long, value_name = "FILE")]
    pods: PathBuf,
}

/// An error starting the proxy.
#[derive(Debug, thiserror::Error)]
pub enum SpireProxyError {
    /// The supervisor is root or has the proxy's user.
    #[error("user {0} could bypass the proxy: give the supervisor a user of its own")]
    PrivilegedUser(u32),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error("cannot install signal handlers")]
    Signals(#[source] io::Error),
}

/// Serves the supervisor until SIGTERM.
pub async fn run(options: SpireProxyOptions) -> Result<(), SpireProxyError> {
    let SpireProxyOptions { spire_socket, socket, uid, pods } = options;
    if sockets::trusted_uids().contains(&uid) {
        return Err(SpireProxyError::PrivilegedUser(uid));
    }

    let mut shutdown = ShutdownSignal::install().map_err(SpireProxyError::Signals)?;
    sockets::check_direct_path(&socket)?;
    let listener = sockets::listen_for_user(&socket, uid, nix::unistd::getegid().as_raw())?;
    tracing::info!(socket = %socket.display(), uid, "serving the Delegated Identity API");
    notify_ready();

    tokio::select! {
        () = serve_identity(listener, uid, spire_socket, pods) => {}
        () = shutdown.wait() => {}
    }
    Ok(())
}
