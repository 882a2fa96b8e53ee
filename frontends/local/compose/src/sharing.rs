//! Volumes that several services mount.

use nova_local::home::{Home, StateError};
use nova_local::volume;
use nova_local_api::WorkloadSpec;

use crate::service::mounts::{VolumeSource, has_same_target};
use crate::service::{Condition, Service};

/// Adds the host paths and named volumes of each service's `volumes_from`. Sources precede their users in `services`.
pub(crate) fn copy_declared(services: &mut [Service]) {
    for index in 0..services.len() {
        let (earlier, rest) = services.split_at_mut(index);
        let service = &mut rest[0];

        for source in &service.volumes_from {
            for mount in earlier.iter().filter(|other| other.key == source.service).flat_map(|other| &other.mounts) {
                let is_named = mount.host_path.is_some() || mount.volume.as_ref().is_some_and(|name| !name.is_empty());
                if is_named && !service.mounts.iter().any(|own| has_same_target(own, mount)) {
                    service.mounts.push(source.copy(mount));
                }
            }
        }
    }
}

/// Adds the anonymous volumes of `lender`, which have their final names only once it has been created.
pub(crate) fn copy_anonymous(workload: &mut WorkloadSpec, source: &VolumeSource, lender: &WorkloadSpec) {
    let mounts = &mut workload.guest.mounts;
    for mount in lender.guest.mounts.iter().filter(|mount| mount.volume.as_deref().is_some_and(volume::is_anonymous)) {
        match mounts.iter_mut().find(|own| has_same_target(own, mount)) {
            Some(own) if own.volume.as_deref().is_some_and(volume::is_anonymous) => *own = source.copy(mount),
            Some(_) => {}
            None => mounts.push(source.copy(mount)),
        }
    }
}

/// Marks the named volumes that several services mount. The `omitted` ones count, since they may be started later.
pub(crate) fn mark_shared(home: &Home, selected: &mut [Service], omitted: &[Service]) -> Result<(), StateError> {
    let disks: Vec<_> = volume::list(home)?.into_iter().filter(|volume| volume.size_bytes.is_some()).collect();

    let mut shared = Vec::new();
    for service in &*selected {
        for name in service.volume_names() {
            let is_user = |other: &&Service| other.key != service.key && other.volume_names().any(|it| it == name);
            // An existing disk cannot be shared, but keeps serving services that take turns.
            let is_shared = if disks.iter().any(|disk| disk.name == name) {
                selected.iter().filter(is_user).any(|other| !follows(service, other) && !follows(other, service))
            } else {
                selected.iter().chain(omitted).any(|other| is_user(&other) || other.borrows_from(&service.key))
            };

            if is_shared {
                shared.push(name.to_owned());
            }
        }
    }

    for mount in selected.iter_mut().flat_map(|service| &mut service.mounts) {
        mount.shared = mount.volume.as_ref().is_some_and(|name| shared.contains(name));
    }
    Ok(())
}

fn follows(later: &Service, earlier: &Service) -> bool {
    later.condition(&earlier.key) == Some(Condition::Completed)
}
