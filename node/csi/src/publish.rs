//! Puts a pod's folder where its kubelet wants the volume, and takes both away.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nova_proto::ids::PodUid;
use thiserror::Error;

use crate::broker::Broker;
use crate::carrier::{Carrier, CarrierError, failed};
use crate::mounts::{self, Mount, Table};
use crate::volume::{Target, Volume};

/// Why a volume is not there, or has not gone.
#[derive(Debug, Error)]
pub(crate) enum PublishError {
    #[error(transparent)]
    Carrier(#[from] CarrierError),
    #[error("{path} has another file system already; unmount it, or delete the pod", path = .0.display())]
    Foreign(PathBuf),
    #[error("the pod has a volume of this driver at {path} already, and can have one; mount that one in each of its containers", path = .0.display())]
    Second(PathBuf),
}

/// Publishes volumes.
pub(crate) struct Publisher {
    pub(crate) carrier: Carrier,
    /// Has sockets of its own in the folders, on which apps call out.
    pub(crate) broker: Arc<Broker>,
}

impl Publisher {
    /// A kubelet asks again after its restart, and whenever it is not sure: what is there already stays as it is.
    pub(crate) fn publish(&self, volume: &Volume) -> Result<(), PublishError> {
        let Volume { target: Target { pod, path }, gid } = volume;
        let table = read_table(path)?;
        let own = table.at(&self.carrier.folder(pod));
        let there = table.at(path);
        if let Some(there) = there
            && own.is_none_or(|own| own.device != there.device)
        {
            return Err(PublishError::Foreign(path.clone()));
        }
        if there.is_none()
            && let Some(other) = own.and_then(|own| published(&table, own, pod))
        {
            return Err(PublishError::Second(other.place.clone()));
        }
        let folder = self.carrier.make(pod, *gid)?;
        if there.is_some() {
            return Ok(());
        }
        bind(&folder, path).map_err(|error| {
            // Nobody will ask for it to be removed: for the kubelet there is no volume.
            let _ = self.carrier.remove(pod);
            failed("mount the volume at", path)(error).into()
        })
    }

    /// Removes the volume at `target`, if it is there, and with it the folder of the pod.
    pub(crate) fn unpublish(&self, target: &Target) -> Result<(), PublishError> {
        let Target { pod, path } = target;
        mounts::unmount(path).map_err(failed("unmount", path))?;
        mounts::remove_folder(path).map_err(failed("remove", path))?;
        // A kubelet also asks this for a second volume, which was refused: the first one stays.
        let table = read_table(path)?;
        let is_used = table.at(&self.carrier.folder(pod)).is_some_and(|own| published(&table, own, pod).is_some());
        if !is_used {
            // What it keeps open there would keep the folder busy.
            self.broker.forget(pod);
            self.carrier.remove(pod)?;
        }
        Ok(())
    }
}

fn read_table(path: &Path) -> Result<Table, CarrierError> {
    Table::read().map_err(failed("read what is mounted at", path))
}

/// Where the pod has its folder as a volume.
fn published<'t>(table: &'t Table, own: &'t Mount, pod: &PodUid) -> Option<&'t Mount> {
    table.elsewhere(own).find(|other| Target::is_of(&other.place, pod))
}

fn bind(folder: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    rustix::mount::mount_bind(folder, target).map_err(|error| {
        let _ = mounts::remove_folder(target);
        error.into()
    })
}
