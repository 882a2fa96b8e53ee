//! Bind-mounts a pod's socket directory at the kubelet's target path, and removes both on unpublish.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nova_daemon::mount_table::{Mount, MountTable};
use nova_proto::ids::PodUid;
use thiserror::Error;

use crate::broker::Broker;
use crate::mounts;
use crate::provisioner::{ProvisionError, VolumeProvisioner, io_error};
use crate::volume::{Target, Volume};

/// An error publishing or unpublishing a volume.
#[derive(Debug, Error)]
pub(crate) enum PublishError {
    #[error(transparent)]
    Provision(#[from] ProvisionError),
    #[error("another file system is already mounted at {path}; unmount it, or delete the pod", path = .0.display())]
    ForeignMount(PathBuf),
    #[error("the pod already has a volume of this driver at {path} and only one is allowed; mount that one in \
         each container", path = .0.display())]
    DuplicateVolume(PathBuf),
}

/// Publishes and unpublishes volumes.
pub(crate) struct Publisher {
    pub(crate) provisioner: VolumeProvisioner,
    /// Holds the egress listeners in the pod directories.
    pub(crate) broker: Arc<Broker>,
}

impl Publisher {
    /// Publishes a volume. This is idempotent, since the kubelet retries after a restart or an uncertain result.
    pub(crate) fn publish(&self, volume: &Volume) -> Result<(), PublishError> {
        let Volume { target: Target { pod, path }, gid } = volume;
        let table = read_table(path)?;
        let pod_mount = table.at(&self.provisioner.dir(pod));
        let target_mount = table.at(path);

        if let Some(target_mount) = target_mount
            && pod_mount.is_none_or(|pod_mount| pod_mount.device != target_mount.device)
        {
            return Err(PublishError::ForeignMount(path.clone()));
        }

        if target_mount.is_none()
            && let Some(other) = pod_mount.and_then(|pod_mount| find_published(&table, pod_mount, pod))
        {
            return Err(PublishError::DuplicateVolume(other.mount_point.clone()));
        }

        let dir = self.provisioner.provision(pod, *gid)?;
        if target_mount.is_some() {
            return Ok(());
        }

        if let Err(error) = bind(&dir, path) {
            // The kubelet will not unpublish a volume that failed to publish, so clean up now.
            let _ = self.provisioner.remove(pod);
            return Err(io_error("mount the volume at", path)(error).into());
        }
        Ok(())
    }

    /// Removes the volume at `target` if present, and the pod's directory once it is unused.
    pub(crate) fn unpublish(&self, target: &Target) -> Result<(), PublishError> {
        let Target { pod, path } = target;
        mounts::unmount(path).map_err(io_error("unmount", path))?;
        mounts::remove_dir(path).map_err(io_error("remove", path))?;

        // The kubelet also unpublishes a rejected second volume, which must not remove the first.
        let table = read_table(path)?;
        let pod_mount = table.at(&self.provisioner.dir(pod));
        if pod_mount.and_then(|pod_mount| find_published(&table, pod_mount, pod)).is_none() {
            // The broker's open listeners would keep the mount busy.
            self.broker.release_pod(pod);
            self.provisioner.remove(pod)?;
        }

        Ok(())
    }
}

fn read_table(path: &Path) -> Result<MountTable, ProvisionError> {
    MountTable::read().map_err(io_error("read the mount table for", path))
}

/// Returns the mount at which the pod's directory is published, if any.
fn find_published<'t>(table: &'t MountTable, pod_mount: &'t Mount, pod: &PodUid) -> Option<&'t Mount> {
    table.other_mounts(pod_mount).find(|other| Target::belongs_to(&other.mount_point, pod))
}

fn bind(dir: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    if let Err(error) = rustix::mount::mount_bind(dir, target) {
        let _ = mounts::remove_dir(target);
        return Err(error.into());
    }
    Ok(())
}
