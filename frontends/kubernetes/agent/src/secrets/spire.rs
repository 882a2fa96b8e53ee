//! Forwards connections to SPIRE's Delegated Identity API.

use std::path::Path;

use nova_daemon::net::unix::{UnixListener, UnixStream};

/// Connects the shared supervisors and the proxy to SPIRE's admin socket. SPIRE attests the agent's pod as its delegate;
/// it could not attest the supervisors, which run outside any pod.
pub(super) async fn forward(listener: UnixListener, spire: &Path, supervisor_uid: u32) {
    let uids = vec![nix::unistd::geteuid().as_raw(), supervisor_uid];
    nova_agent::host::sockets::serve(listener, uids, "use the supervisor's own socket", |mut client| {
        let spire = spire.to_owned();
        async move {
            match UnixStream::connect(&spire).await {
                Ok(mut server) => drop(tokio::io::copy_bidirectional(&mut client, &mut server).await),
                Err(error) => tracing::warn!(%error, "failed to connect to SPIRE at {}", spire.display()),
            }
        }
    })
    .await;
}
