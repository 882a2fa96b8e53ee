//! Hides a microVM's hybrid socket until the guest has booted.
//!
//! vhost-device-vsock 0.3 polls the transmit queue on every host-side event. If a client connects after QEMU has sent
//! the memory table but before it has started that queue, the worker thread exits with `IterateQueue`. The process
//! stays alive, but never serves the guest again. Supervisors probe booting guests, so they must not find the socket
//! until then.
//!
//! The only state is the socket's name, so a restarted agent can finish the job.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use nova_proto::link::RELAY_READY;

use super::{PodDirs, wait_for_relay};
use crate::children::ManagedProcess;

/// After this long the guest's driver has almost certainly started, and the console line was lost or garbled.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// The public and hidden names of a pod's hybrid socket, and the console log that signals when to publish it.
pub(super) struct BootSocket {
    socket: PathBuf,
    hidden: PathBuf,
    console: PathBuf,
}

impl BootSocket {
    pub(super) fn new(dirs: &PodDirs, socket_file: &str) -> Self {
        Self {
            socket: dirs.shared.join(socket_file),
            hidden: dirs.shared.join(format!("{socket_file}.booting")),
            console: dirs.console_log(),
        }
    }

    /// Hides the socket. Must be called before QEMU starts.
    pub(super) fn hide(&self) -> io::Result<()> {
        fs::rename(&self.socket, &self.hidden)
    }

    /// Starts a task that restores the socket once the guest's relay listens, unless the socket is not hidden.
    ///
    /// The task ends only when it is stopped or fails, so it is supervised like the guest's processes.
    pub(super) fn publish_when_ready(self) -> Option<ManagedProcess> {
        if fs::symlink_metadata(&self.hidden).is_err() {
            return None;
        }

        let console = self.console.clone();
        Some(ManagedProcess::with_monitor("vsock socket publisher", 0, &console, |stop| async move {
            tokio::select! {
                Err(error) = self.wait_and_publish() => format!("failed to publish {}: {error}", self.socket.display()),
                _ = stop => "stopped".to_owned(),
            }
        }))
    }

    async fn wait_and_publish(&self) -> io::Result<()> {
        match tokio::time::timeout(READY_TIMEOUT, wait_for_relay(&self.console)).await {
            Ok(result) => result?,
            Err(_) => tracing::warn!(
                console = %self.console.display(),
                "guest did not print {RELAY_READY:?} within {READY_TIMEOUT:?}, publishing its socket anyway; \
                 check the console log, and that nova-init is from this release"
            ),
        }

        fs::rename(&self.hidden, &self.socket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn opens_after_timeout() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [socket, hidden, console] = ["v.sock", "hidden", "serial.log"].map(|name| dir.path().join(name));
        fs::write(&hidden, "")?;
        fs::write(&console, "nova-init: relay[ 2.1] kernel message\n ready\n")?;
        let boot_socket = BootSocket { socket, hidden, console };
        let start = tokio::time::Instant::now();
        tokio::time::timeout(READY_TIMEOUT * 2, boot_socket.wait_and_publish()).await??;
        assert!(boot_socket.socket.exists() && start.elapsed() >= READY_TIMEOUT);
        Ok(())
    }
}
