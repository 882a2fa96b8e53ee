//! Supervision of pods whose containers are started by a container runtime, each under the profile of its own image.
//!
//! The agent only runs the forwarder in such a pod. The program that embeds it must start each container through
//! `nova-shim exec --pod`, with a ticket from [`SyscallIntegration::ticket`].

use std::path::Path;

use nova_model::Backend;
use nova_proto::ids::{BootToken, ImageDigest};
use nova_proto::syscalls::ticket::Ticket;
use rustix::fs::{XattrFlags, lsetxattr};

use super::{SyscallError, SyscallIntegration, endpoint_entry, ready};
use crate::lock;
use crate::placement::Placement;

/// The image of a container that starts through the shim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerImage {
    /// The image's profile must be active.
    Confined(ImageDigest),
    /// The image is one of the pod's `recorded_images`.
    Recorded(ImageDigest),
}

impl SyscallIntegration {
    /// Registers this boot of a pod that has `container_profiles`. `dir` is the directory of its sockets.
    pub(crate) fn admit_containers(
        &self,
        placement: &Placement,
        generation: u64,
        token: &[u8; 16],
        backend: &Backend,
        dir: &Path,
    ) -> Result<(), SyscallError> {
        if let Some((uid, _)) = self.config()?.run_as {
            grant_access(dir, uid).map_err(|error| SyscallError::Acl(dir.to_owned(), error.into()))?;
        }

        let row = endpoint_entry(placement, generation, token, backend);
        self.update(|rows| {
            rows.insert(placement.pod_uid().to_owned(), row);
        })
    }

    /// Publishes a change to the `recorded_images` of a running pod.
    pub(crate) fn update_recorded_images(&self, placement: &Placement) {
        let images = &placement.spec().recorded_images;
        match lock(&self.rows).get_mut(placement.pod_uid()) {
            Some(row) if row.recorded_images != *images => row.recorded_images.clone_from(images),
            _ => return,
        }
        self.publish();
    }

    /// Returns the ticket for a container of `image` in a running pod.
    ///
    /// # Errors
    /// Fails unless the syscall supervisor knows how to treat the image, and has a connection from the pod's forwarder.
    pub async fn ticket(&self, pod_uid: &str, image: ContainerImage) -> Result<Ticket, SyscallError> {
        let needs_profile = matches!(image, ContainerImage::Confined(_));
        let (ContainerImage::Confined(image) | ContainerImage::Recorded(image)) = image;
        let token = self.boot_token(pod_uid).ok_or(SyscallError::NoForwarder)?;

        let socket = self.config()?.socket;
        let rows = ready::profiles(&socket).await.map_err(|error| SyscallError::Unavailable(socket, error))?;
        let row = rows.iter().find(|row| row.pod_uid == pod_uid && row.image.as_ref() == Some(&image));
        match row.filter(|row| row.profile.is_some() || !needs_profile) {
            Some(row) if row.connected => Ok(Ticket::derive(token, image)),
            Some(_) => Err(SyscallError::Pending("connection from the pod")),
            None => Err(SyscallError::Pending("valid profile for the image")),
        }
    }

    /// Returns the boot token of a registered pod.
    fn boot_token(&self, pod_uid: &str) -> Option<BootToken> {
        Some(lock(&self.rows).get(pod_uid)?.boot_token())
    }

    /// Makes the syscall supervisor read its files now, without waiting for the result.
    pub async fn reload(&self) {
        if let Ok(config) = self.config() {
            ready::request_reload(config.socket).await;
        }
    }
}

/// Fails if the way in which a pod selects its profiles would have no effect. `is_external` tells whether another
/// program starts its apps.
pub(crate) fn check_selection(
    placement: &Placement,
    is_supervised: bool,
    is_external: bool,
) -> Result<(), SyscallError> {
    let id = || placement.endpoint.workload.id.clone();
    if placement.container_profiles && !(is_supervised && is_external) {
        return Err(SyscallError::NoContainers(id()));
    }
    if placement.endpoint.image_digest.is_some() && is_supervised && is_external {
        return Err(SyscallError::ExternalApp(id()));
    }

    Ok(())
}

/// Lets `uid` create its socket in `dir`, which has mode 0770 (`acl(5)`). A group would not do, because each dedicated
/// supervisor has its own, and would open the directories of pods without profiles too.
fn grant_access(dir: &Path, uid: u32) -> rustix::io::Result<()> {
    const VERSION: u32 = 2;
    // The tags and permissions of the owner, the named user, the group, the mask and others. Only the second uses the ID.
    const ENTRIES: [[u16; 2]; 5] = [[0x01, 7], [0x02, 7], [0x04, 7], [0x10, 7], [0x20, 0]];

    let mut acl = VERSION.to_le_bytes().to_vec();
    for [tag, permissions] in ENTRIES {
        acl.extend(tag.to_le_bytes());
        acl.extend(permissions.to_le_bytes());
        acl.extend(uid.to_le_bytes());
    }

    lsetxattr(dir, "system.posix_acl_access", &acl, XattrFlags::empty())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{image, pod};
    use super::*;

    #[test]
    fn rejects_profile_selection_without_effect() {
        let containers = pod(", container_profiles: true");
        let single = pod(&image("1"));
        for (is_supervised, is_external) in [(true, true), (true, false), (false, true)] {
            let is_accepted = |pod| check_selection(pod, is_supervised, is_external).is_ok();
            assert_eq!(is_accepted(&containers), is_supervised && is_external);
            assert_eq!(is_accepted(&single), !(is_supervised && is_external));
            assert!(check_selection(&pod(""), is_supervised, is_external).is_ok());
        }

        assert!(!pod("").needs_restart(&containers), "a new profile must not restart a running guest");
    }
}
