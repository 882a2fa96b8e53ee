//! Creates and deletes volumes, and records the projects that own them.

use nova_local::home::{Home, StateError, create_private_dir, write_private};
use nova_local::projects::{self, ProjectDirs};
use nova_local::volume::{self, DECLARED_DIR, VolumeError, VolumeOwners};
use nova_local::{hints, trash};
use nova_local_api::{ClaimProject, CreateVolume, Notes, ReleaseVolumes, RemoveVolume, Workload};

use super::lock::StateLock;

pub(super) fn create(home: &Home, CreateVolume { name }: CreateVolume) -> Result<(), VolumeError> {
    if let Err(cause) = nova_model::parse_volume_name(&name) {
        return Err(VolumeError::InvalidName { name, cause });
    }

    let lock = StateLock::acquire(home)?;
    if volume::exists(home, &name)? {
        return Ok(());
    }

    // This drops the owner of any deleted volume that had the same name.
    save_owners(&lock, &VolumeOwners::load(home)?)?;

    let dir = home.join(DECLARED_DIR);
    create_private_dir(&dir)?;
    write_private(&dir.join(name), b"")?;
    Ok(())
}

pub(super) fn remove(home: &Home, RemoveVolume { name }: RemoveVolume) -> Result<bool, VolumeError> {
    let lock = StateLock::acquire(home)?;
    let Some(volume) = volume::list(home)?.into_iter().find(|volume| volume.name == name) else { return Ok(false) };
    if let Some(user) = volume.used_by.first() {
        return Err(VolumeError::InUse { name, user: user.clone(), remedy: hints::remove_first(user) });
    }

    let trashed = trash::put(home, &volume.path)?;
    trash::remove_tree(&home.join(DECLARED_DIR).join(name))?;
    drop(lock);

    trash::delete(trashed)?;
    Ok(true)
}

pub(super) fn release(home: &Home, call: ReleaseVolumes) -> Result<Vec<String>, StateError> {
    let lock = StateLock::acquire(home)?;
    let mut owners = VolumeOwners::load(home)?;

    let released = owners.release(&call.project, call.service.as_deref());
    if !released.is_empty() {
        save_owners(&lock, &owners)?;
    }
    Ok(released)
}

pub(super) fn claim_project(home: &Home, claim: ClaimProject) -> Result<(), VolumeError> {
    let lock = StateLock::acquire(home)?;
    volume::check_claim(home, &claim)?;

    let mut dirs = ProjectDirs::load(home)?;
    dirs.insert(claim.project, claim.dir);
    Ok(lock.write_json(projects::RECORD, &dirs)?)
}

/// Records the owner of the volumes that a new workload will create.
pub(crate) fn register(home: &Home, lock: &StateLock, workload: &Workload) -> Result<Notes, StateError> {
    let mut owners = VolumeOwners::load(home)?;
    let notes = owners.register(workload);

    save_owners(lock, &owners)?;
    Ok(notes)
}

fn save_owners(lock: &StateLock, owners: &VolumeOwners) -> Result<(), StateError> {
    lock.write_json(volume::RECORD, &owners.to_record())
}
