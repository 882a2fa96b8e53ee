//! Copies the interception CAs of a Kata pod from its VM to the directory that its containers mount.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_kata::shim::GuestLocation;
use nova_proto::trust::{HEADER_LEN, parse_header};
use nova_relay::init::trust::{EXPORT_PORT, install_exported};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::PodDirs;
use crate::children::ManagedProcess;

/// Subdirectory of a pod's private directory that its containers may see. It holds an empty `bin` directory, and
/// `trust` with the interception CAs.
pub const EXPORT_DIR: &str = "export";
/// The path of that `trust` directory as `nova-init` sees it.
pub const SANDBOX_TRUST_DIR: &str = "/run/nova/trust";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A guest, and the directory that receives its CAs.
#[derive(Clone)]
pub(super) struct TrustMirror {
    guest: GuestLocation,
    dir: PathBuf,
}

impl TrustMirror {
    pub(super) fn new(guest: GuestLocation, dirs: &PodDirs) -> Self {
        Self { guest, dir: dirs.private.join(EXPORT_DIR).join("trust") }
    }

    /// Starts a task that keeps the directory up to date until it is stopped.
    pub(super) fn spawn(self) -> ManagedProcess {
        ManagedProcess::with_monitor("trust mirror", 0, Path::new("the agent's log"), |mut stop| async move {
            while timeout(POLL_INTERVAL, &mut stop).await.is_err() {
                // The guest does not listen until it has been configured.
                let _ = self.update().await;
            }
            "stopped".to_owned()
        })
    }

    /// Copies the CAs if they have changed. The guest is untrusted, but only its own containers read the files.
    pub(super) async fn update(&self) -> io::Result<()> {
        let pem = timeout(FETCH_TIMEOUT, self.fetch()).await??;
        let is_current = std::fs::read_to_string(self.dir.join("ca.pem")).unwrap_or_default() == pem;
        if is_current { Ok(()) } else { install_exported(&self.dir, Path::new(SANDBOX_TRUST_DIR), &pem) }
    }

    async fn fetch(&self) -> io::Result<String> {
        let mut stream = nova_daemon::guest::connect(&self.guest.port(EXPORT_PORT)).await?;
        let mut header = [0; HEADER_LEN];
        stream.read_exact(&mut header).await?;
        let length = parse_header(header).map_err(io::Error::other)?;

        let mut pem = vec![0; length];
        stream.read_exact(&mut pem).await?;
        String::from_utf8(pem).map_err(io::Error::other)
    }
}
