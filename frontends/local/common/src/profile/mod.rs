//! Syscall profiles, which belong to an image ID.

mod error;
pub mod store;

use nova_local_api::Workload;
use nova_proto::ids::ImageDigest;

pub use self::error::ProfileError;
use crate::home::{Home, StateError, StateLock};
use crate::trash;

/// The number of hexadecimal digits by which users name an image.
pub const SHORT_ID_LEN: usize = 12;

/// Sets `is_supervised` for a workload that records or whose image has an approved profile, and installs that profile.
pub fn prepare(home: &Home, lock: &StateLock, workload: &mut Workload) -> Result<(), ProfileError> {
    if !workload.guest.record_syscalls {
        let image = image_of(workload)?;
        let Some(profile) = store::active(home, &image)? else {
            let Some(old) = store::predecessor(home, &image)? else { return Ok(()) };
            return Err(ProfileError::ImageChanged {
                name: image_name(home, &image),
                previous: short_id(&old).to_owned(),
            });
        };

        store::save_names(home, lock, &image)?;
        store::install(home, lock, &profile, workload)?;
    }

    workload.is_supervised = true;
    Ok(())
}

/// Returns whether [`enforce`] may change the workload or fail.
pub fn may_change(home: &Home, workload: &Workload) -> bool {
    let has_profiles = std::fs::read_dir(home.join("profiles")).map_or(true, |mut entries| entries.next().is_some());
    workload.is_recording_approved || (!workload.is_supervised && has_profiles)
}

/// Applies a profile that was approved after the workload was created.
pub fn enforce(home: &Home, lock: &StateLock, workload: &mut Workload) -> Result<(), ProfileError> {
    if workload.is_recording_approved {
        workload.is_recording_approved = false;
        workload.guest.record_syscalls = false;
        workload.is_supervised = false;
    }

    prepare(home, lock, workload)
}

/// Removes what [`prepare`] installed.
pub fn release(home: &Home, _lock: &StateLock, workload: &Workload) -> Result<(), StateError> {
    trash::remove_tree(&store::installed_path(home, workload))
}

/// Returns the ID of a workload's image.
pub fn image_of(workload: &Workload) -> Result<ImageDigest, ProfileError> {
    Ok(ImageDigest::new(workload.guest.image.clone().unwrap_or_default())?)
}

/// Returns a name of the image, or else its short ID.
pub fn image_name(home: &Home, image: &ImageDigest) -> String {
    let name = store::names_of(home, image).ok().and_then(|mut names| names.next());
    name.unwrap_or_else(|| short_id(image).to_owned())
}

/// Abbreviates an image ID.
pub fn short_id(id: &ImageDigest) -> &str {
    &id.as_str()["sha256:".len()..][..SHORT_ID_LEN]
}
