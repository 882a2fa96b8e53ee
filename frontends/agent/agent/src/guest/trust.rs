//! Copies the interception CAs of a Kata pod from its VM to the directory that its containers mount.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_kata::shim::GuestLocation;
use nova_proto::link::TRUST_EXPORT_PORT;
use nova_proto::trust::{HEADER_LEN, parse_header};
use nova_trust_files::install_exported;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{sleep, timeout};

use super::PodDirs;
use crate::children::ManagedProcess;

/// Subdirectory of a pod's private directory that its containers may see. It holds an empty `bin` directory, and
/// `trust` with the interception CAs.
pub const EXPORT_DIR: &str = "export";
/// The path of that `trust` directory as `nova-init` sees it.
pub const SANDBOX_TRUST_DIR: &str = "/run/nova/trust";
/// The node's file system. The agent's container has no root certificates, but shares the node's PID namespace.
const NODE_ROOT: &str = "/proc/1/root";
/// Minimum time between two updates or connections, which bounds the work that a guest can cause.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const INSTALL_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A guest, and the directory that receives its CAs.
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
        ManagedProcess::with_monitor("trust mirror", 0, Path::new("the agent's log"), |stop| async move {
            tokio::select! {
                never = self.run() => match never {},
                _ = stop => "stopped".to_owned(),
            }
        })
    }

    /// Copies the current CAs.
    pub(super) async fn update(&self) -> io::Result<()> {
        let mut stream = self.connect().await?;
        let pem = timeout(FETCH_TIMEOUT, read_update(&mut stream)).await??;
        self.install(&pem)
    }

    async fn run(&self) -> Infallible {
        loop {
            // The connection also ends whenever a pod stops.
            let Err(error) = self.follow().await;
            tracing::debug!(dir = %self.dir.display(), %error, "lost the connection for the interception CAs");
            sleep(UPDATE_INTERVAL).await;
        }
    }

    /// Installs each update until the connection fails.
    async fn follow(&self) -> io::Result<Infallible> {
        let mut stream = self.connect().await?;
        loop {
            let pem = read_update(&mut stream).await?;
            while let Err(error) = self.install(&pem) {
                tracing::warn!("failed to write the interception CAs to {}: {error}", self.dir.display());
                sleep(INSTALL_RETRY_INTERVAL).await;
            }
            sleep(UPDATE_INTERVAL).await;
        }
    }

    async fn connect(&self) -> io::Result<impl AsyncRead + Unpin> {
        let address = self.guest.port(TRUST_EXPORT_PORT);
        let stream = timeout(FETCH_TIMEOUT, nova_daemon::guest::connect(&address)).await??;
        Ok(stream)
    }

    /// Writes the trust files if the CAs have changed.
    ///
    /// The guest is untrusted, but only its own containers read the files.
    fn install(&self, pem: &str) -> io::Result<()> {
        // The bundle is written after `ca.pem`, so it shows whether the last attempt has finished.
        let ca = std::fs::read_to_string(self.dir.join("ca.pem")).unwrap_or_default();
        let bundle = std::fs::read_to_string(self.dir.join("bundle.pem")).unwrap_or_default();
        if ca == pem && bundle.starts_with(pem) {
            return Ok(());
        }

        install_exported(&self.dir, Path::new(SANDBOX_TRUST_DIR), pem, Path::new(NODE_ROOT))
    }
}

async fn read_update(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut header = [0; HEADER_LEN];
    stream.read_exact(&mut header).await?;
    let length = parse_header(header).map_err(io::Error::other)?;

    let mut pem = vec![0; length];
    stream.read_exact(&mut pem).await?;
    String::from_utf8(pem).map_err(io::Error::other)
}
