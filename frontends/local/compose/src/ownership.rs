//! Keeps a project from using or deleting the workloads and volumes of another.

use std::fs::{self, File};

use nova_local::home::{Home, StateError};
use nova_local::volume::{self, VolumeOwners};
use nova_local_api::{ClaimProject, RemoveVolume, Workload};
use nova_local_client::LocalNode;

use crate::error::ComposeError;
use crate::event::{Event, Observer};
use crate::project::Project;
use crate::service::mounts::Volumes;

/// The exclusive right to create and replace the services of a project.
pub(crate) struct ProjectLock {
    _file: File,
}

impl ProjectLock {
    /// Waits until no other `nova up` is starting the project.
    pub(crate) fn acquire(home: &Home, project: &Project, observer: &dyn Observer) -> Result<Self, StateError> {
        let dir = home.join("node/project-locks");
        let path = dir.join(&project.name);

        fs::create_dir_all(&dir).map_err(StateError::file("lock", &path))?;
        let file = File::create(&path).map_err(StateError::file("lock", &path))?;

        if file.try_lock().is_err() {
            observer.report(Event::WaitingForLock { project: &project.name });
            file.lock().map_err(StateError::file("lock", &path))?;
        }
        Ok(Self { _file: file })
    }
}

/// Fails if the project's name is in use by another directory, unless the user chose it on the command line.
pub(crate) fn check_name(home: &Home, project: &Project) -> Result<(), ComposeError> {
    Ok(volume::check_claim(home, &claim(project))?)
}

/// Binds the project's name to its directory.
pub(crate) fn claim_name(node: &LocalNode, project: &Project) -> Result<(), ComposeError> {
    Ok(node.client().call(claim(project))?)
}

fn claim(project: &Project) -> ClaimProject {
    ClaimProject { project: project.name.clone(), dir: project.dir.clone(), take_over: project.is_named_by_user }
}

/// Deletes the anonymous volumes of the `removed` workloads, and those of `declared` that the project created.
pub(crate) fn remove_volumes(
    node: &LocalNode,
    project: &str,
    declared: &Volumes,
    removed: &[Workload],
    observer: &dyn Observer,
) -> Result<(), ComposeError> {
    let mounts = removed.iter().flat_map(|workload| &workload.guest.mounts);
    let mounted: Vec<_> = mounts.filter_map(|mount| mount.volume.as_deref()).collect();

    let owners = VolumeOwners::load(node.home())?;
    for name in owners.of_project(project) {
        let is_deleted = match declared.values().find(|volume| volume.name == name) {
            Some(volume) => !volume.is_external,
            None => volume::is_anonymous(name) && mounted.contains(&name),
        };
        if is_deleted && node.client().call(RemoveVolume { name: name.to_owned() })? {
            observer.report(Event::VolumeRemoved(name));
        }
    }

    Ok(())
}
