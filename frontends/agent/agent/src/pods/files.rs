//! Access to the files of a pod that is not running. The host never mounts a guest's disk, so this boots a guest.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal::SIGTERM;
use nova_launcher::Role;
use nova_proto::container::Message;
use tokio::time::timeout;

use super::Node;
use crate::children::UidError;
use crate::console::{self, ContainerStatus};
use crate::guest::config::LinkPorts;
use crate::guest::{BootSpec, Guest, GuestError, PodDirs, VolumeClaim};
use crate::host::dirs;
use crate::host::path_watch::PathWatch;
use crate::placement::Placement;

/// Time allowed for the guest to sync and unmount its disks.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// An error starting a [`FileGuest`].
#[derive(Debug, thiserror::Error)]
pub enum FileGuestError {
    #[error("the node has no image store")]
    NoImageStore,
    #[error("the pod has no image")]
    NoImage,
    #[error("with --vsock kernel, only the files of a running pod can be copied")]
    KernelVsock,
    #[error(transparent)]
    User(#[from] UidError),
    #[error(transparent)]
    ConsoleDir(io::Error),
    #[error("failed to generate a boot token: {0}")]
    Token(getrandom::Error),
    #[error(transparent)]
    Guest(#[from] GuestError),
    /// The guest ended before it was ready. `cause` is its own report, or describes the process that exited.
    #[error("{cause}")]
    Exited { cause: String },
}

/// A guest that has a pod's file systems and serves only file sessions. No supervisor knows it, and it ends with the
/// agent. The caller must keep the pod from running until [`Self::stop`] has returned.
#[derive(Debug)]
pub struct FileGuest<'a> {
    node: &'a Node,
    placement: Placement,
    dirs: PodDirs,
    guest: Guest,
    volumes: Option<VolumeClaim>,
}

impl<'a> FileGuest<'a> {
    pub fn new(node: &'a Node, placement: Placement) -> Self {
        // The names are short, because the directories hold sockets.
        let shared = node.run_dir.join("cp-link").join(placement.pod_uid());
        let private = node.run_dir.join("cp").join(placement.pod_uid());

        let dirs = PodDirs { shared, private, gid: None, alias: None };
        Self { node, placement, dirs, guest: Guest::default(), volumes: None }
    }

    /// Boots the guest, and returns its console socket.
    ///
    /// # Errors
    /// Fails if the pod could not boot either, as when another microVM is using one of its volumes.
    pub async fn start(&mut self) -> Result<PathBuf, FileGuestError> {
        let node = self.node;
        let placement = &self.placement;
        let images = node.images.as_ref().ok_or(FileGuestError::NoImageStore)?;
        let launch = placement.guest.image.as_ref().ok_or(FileGuestError::NoImage)?;

        let kind = node.guests.kind_of(placement);
        kind.check_image_support()?;
        if node.guests.needs_cid(kind) {
            return Err(FileGuestError::KernelVsock);
        }

        self.volumes = Some(images.claim_volumes(placement)?);
        let vmm_user = self.allocate_user().await?;
        self.create_dirs(vmm_user)?;
        let container = images.prepare_files_only(placement, launch, &self.console_dir()).await?;

        let mut token = [0; 16];
        getrandom::fill(&mut token).map_err(FileGuestError::Token)?;

        let boot = BootSpec {
            kind,
            placement,
            token,
            ports: &LinkPorts { syscalls: None, ..node.ports.clone() },
            dirs: &self.dirs,
            vmm_user,
            cid: None,
            children: &node.children,
            sandbox: None,
            container: Some(&container),
        };
        self.guest = boot.start().await?;

        self.wait_until_ready().await?;
        Ok(console::socket_path(&self.console_dir()))
    }

    /// Stops the guest and releases its resources. Call this also after a failed or cancelled start.
    pub async fn stop(mut self) {
        if let Ok(mut monitor) = console::connect(&self.console_dir()).await
            && Message::Signal(SIGTERM as u8).write(&mut monitor).await.is_ok()
        {
            let _ = timeout(STOP_TIMEOUT, self.guest.wait_for_exit()).await;
        }

        self.guest.stop().await;
        self.node.children.users.release(&self.user_key()).await;
        self.dirs.remove(false);
    }

    async fn allocate_user(&self) -> Result<Option<u32>, FileGuestError> {
        let kind = self.node.guests.kind_of(&self.placement);
        let own = if kind.takes_vmm_user() { self.node.children.users.allocate(&self.user_key()).await? } else { None };
        Ok(own.or(Role::Vmm.default_user()))
    }

    fn create_dirs(&self, vmm_user: Option<u32>) -> Result<(), FileGuestError> {
        // A killed agent leaves them behind.
        self.dirs.remove(false);

        let kind = self.node.guests.kind_of(&self.placement);
        self.dirs.create(kind, &self.placement.socket_file, vmm_user)?;
        dirs::create(&self.console_dir(), 0o700, None, None).map_err(FileGuestError::ConsoleDir)
    }

    async fn wait_until_ready(&self) -> Result<(), FileGuestError> {
        let dir = self.console_dir();
        let mut files = PathWatch::new(&dir);

        while ContainerStatus::read_or_explain(&dir).started_at.is_none() {
            tokio::select! {
                            () = files.changed() => {}
                            _ = self.guest.wait_for_exit() => {
                                let exit = self.guest.describe_exit().await;
                                let cause = ContainerStatus::read_or_explain(&dir).error.unwrap_or(exit);
            return Err(FileGuestError::Exited { cause });
                            }
                        }
        }
        Ok(())
    }

    fn console_dir(&self) -> PathBuf {
        self.dirs.private.join("console")
    }

    /// Returns the holder of the VMM's user. The pod's own user is released whenever its actor finds it stopped.
    fn user_key(&self) -> String {
        format!("{}/files", self.placement.pod_uid())
    }
}
