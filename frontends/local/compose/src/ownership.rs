//! Keeps a project from using or deleting the workloads and volumes of another.

use std::fs::{self, File};

use nova_local::home::{Home, StateError};
use nova_local::projects::ProjectDirs;
use nova_local::records;
use nova_local::volume::{self, VolumeOwners};
use nova_local_api::{Destination, Workload};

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
    let name = &project.name;
    let dirs = ProjectDirs::load(home)?;
    let Some(owner) = dirs.get(name).filter(|owner| *owner != project.dir) else { return Ok(()) };

    if !project.is_named_by_user && is_in_use(home, name)? {
        return Err(ComposeError::NameInUse { name: name.clone(), owner: owner.to_owned() });
    }
    Ok(())
}

/// Binds the project's name to its directory.
pub(crate) fn claim_name(home: &Home, project: &Project) -> Result<(), ComposeError> {
    let lock = home.lock()?;
    check_name(home, project)?;
    Ok(ProjectDirs::set(home, &lock, &project.name, &project.dir)?)
}

/// Deletes the anonymous volumes of the `removed` workloads, and those of `declared` that the project created.
pub(crate) fn remove_volumes(
    home: &Home,
    project: &str,
    declared: &Volumes,
    removed: &[Workload],
    observer: &dyn Observer,
) -> Result<(), ComposeError> {
    let mounts = removed.iter().flat_map(|workload| &workload.guest.mounts);
    let mounted: Vec<_> = mounts.filter_map(|mount| mount.volume.as_deref()).collect();

    let owners = VolumeOwners::load(home)?;
    for name in owners.of_project(project) {
        let is_deleted = match declared.values().find(|volume| volume.name == name) {
            Some(volume) => !volume.is_external,
            None => volume::is_anonymous(name) && mounted.contains(&name),
        };
        if is_deleted && volume::remove(home, name)? {
            observer.report(Event::VolumeRemoved(name));
        }
    }

    Ok(())
}

/// Returns whether a project has workloads, volumes or callers.
fn is_in_use(home: &Home, project: &str) -> Result<bool, StateError> {
    let is_callee = |to: &Destination| matches!(to, Destination::Workload(to) if to.project(None) == Some(project));
    for workload in records::list(home)? {
        if workload.project.as_deref() == Some(project) || workload.grants.iter().any(|grant| is_callee(&grant.to)) {
            return Ok(true);
        }
    }

    let owners = VolumeOwners::load(home)?;
    Ok(owners.of_project(project).next().is_some())
}
