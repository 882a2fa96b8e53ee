//! Puts a pod's folder where its kubelet wants the volume, and takes both away.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nova_proto::ids::PodUid;
use thiserror::Error;

use crate::broker::Broker;
use crate::carrier::{VolumeProvisioner, ProvisionError, io_error};
use crate::mounts::{self, Mount, MountTable};
use crate::volume::{Target, Volume};

/// Why a volume is not there, or has not gone.
#[derive(Debug, Error)]
pub(crate) enum PublishError {
    #[error(transparent)]
    Provision(#[from] ProvisionError),
    #[error("{path} has another file system already; unmount it, or delete the pod", path = .0.display())]
    ForeignMount(PathBuf),
    #[error("the pod has a volume of this driver at {path} already, and can have one; mount that one in each of its containers", path = .0.display())]
    DuplicateVolume(PathBuf),
}

/// Publishes volumes.
pub(crate) struct Publisher {
    pub(crate) provisioner: VolumeProvisioner,
    /// Has sockets of its own in the folders, on which apps call out.
    pub(crate) broker: Arc<Broker>,
}

impl Publisher {
    /// A kubelet asks again after its restart, and whenever it is not sure: what is there already stays as it is.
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
        bind(&dir, path).map_err(|error| {
            // Nobody will ask for it to be removed: for the kubelet there is no volume.
            let _ = self.provisioner.remove(pod);
            io_error("mount the volume at", path)(error).into()
        })
    }

    /// Removes the volume at `target`, if it is there, and with it the folder of the pod.
    pub(crate) fn unpublish(&self, target: &Target) -> Result<(), PublishError> {
        let Target { pod, path } = target;
        mounts::unmount(path).map_err(io_error("unmount", path))?;
        mounts::remove_dir(path).map_err(io_error("remove", path))?;
        // A kubelet also asks this for a second volume, which was refused: the first one stays.
        let table = read_table(path)?;
        let is_used = table.at(&self.provisioner.dir(pod)).is_some_and(|pod_mount| find_published(&table, pod_mount, pod).is_some());
        if !is_used {
            // What it keeps open there would keep the folder busy.
            self.broker.release_pod(pod);
            self.provisioner.remove(pod)?;
        }
        Ok(())
    }
}

fn read_table(path: &Path) -> Result<MountTable, ProvisionError> {
    MountTable::read().map_err(io_error("read what is mounted at", path))
}

/// Where the pod has its folder as a volume.
fn find_published<'t>(table: &'t MountTable, pod_mount: &'t Mount, pod: &PodUid) -> Option<&'t Mount> {
    table.other_mounts(pod_mount).find(|other| Target::belongs_to(&other.mount_point, pod))
}

fn bind(dir: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    rustix::mount::mount_bind(dir, target).map_err(|error| {
        let _ = mounts::remove_dir(target);
        error.into()
    })
}
