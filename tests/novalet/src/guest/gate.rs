//! Hides a microVM's hybrid socket until the guest has booted.
//!
//! vhost-device-vsock 0.3 polls the transmit queue on every host-side event. If a client connects after QEMU has sent the memory
//! table but before it has started that queue, the worker thread exits with `IterateQueue`. The process stays alive, but never
//! serves the guest again. Supervisors probe booting guests, so they must not find the socket until then.
//!
//! The only state is the socket's name, so a restarted agent can finish the job.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use nova_proto::link::RELAY_READY;

use super::PodFolders;
use crate::children::Owned;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Only the kernel and nova-init write to the console before [`RELAY_READY`].
const MAX_CONSOLE_BYTES: u64 = 1 << 20;

/// The two names of a pod's hybrid socket, and the console log that says when to switch.
pub(super) struct SocketGate {
    socket: PathBuf,
    hidden: PathBuf,
    console: PathBuf,
}

impl SocketGate {
    pub(super) fn new(folders: &PodFolders, socket_file: &str) -> Self {
        Self {
            socket: folders.shared.join(socket_file),
            hidden: folders.shared.join(format!("{socket_file}.booting")),
            console: folders.console(),
        }
    }

    /// Hides the socket. Must be called before QEMU starts.
    pub(super) fn close(&self) -> io::Result<()> {
        fs::rename(&self.socket, &self.hidden)
    }

    /// Starts a task that restores the socket once the guest's relay listens, unless the socket is not hidden.
    ///
    /// The task ends only when it is stopped or fails, so it is supervised like the guest's processes.
    pub(super) fn open_when_ready(self) -> Option<Owned> {
        fs::symlink_metadata(&self.hidden).ok()?;
        let console = self.console.clone();
        Some(Owned::watched("vsock socket gate", 0, &console, |stop| async move {
            tokio::select! {
                Err(error) = self.wait_and_open() => format!("failed to publish {}: {error}", self.socket.display()),
                _ = stop => "stopped".to_owned(),
            }
        }))
    }

    async fn wait_and_open(&self) -> io::Result<()> {
        while !self.is_guest_ready()? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        fs::rename(&self.hidden, &self.socket)
    }

    fn is_guest_ready(&self) -> io::Result<bool> {
        let mut console = Vec::new();
        File::open(&self.console)?.take(MAX_CONSOLE_BYTES).read_to_end(&mut console)?;
        Ok(String::from_utf8_lossy(&console).contains(RELAY_READY))
    }
}
