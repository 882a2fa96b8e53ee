//! Creates and deletes volumes.

use nova_local::home::{Home, create_private_dir, write_private};
use nova_local::volume::{self, DECLARED_DIR, VolumeError};
use nova_local::{hints, trash};
use nova_local_api::{CreateVolume, RemoveVolume};

use super::lock::StateLock;

pub(super) fn create(home: &Home, CreateVolume { name }: CreateVolume) -> Result<(), VolumeError> {
    if let Err(cause) = nova_model::parse_volume_name(&name) {
        return Err(VolumeError::InvalidName { name, cause });
    }

    let _lock = StateLock::acquire(home)?;
    if volume::exists(home, &name)? {
        return Ok(());
    }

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
