//! Signs, installs and deletes syscall profiles. [`store`] lists the files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_agent::history::now_ms;
use nova_bundle::SigningKey;
use nova_local::home::{Home, StateError, write_private};
use nova_local::profile::store::{self, Recording, names_of, profile_path};
use nova_local::profile::{ProfileError, image_name, image_of, short_id};
use nova_local::{admin, hints, pod, records, trash};
use nova_local_api::{ApproveProfile, RemoveProfile, RemoveRecordings, Workload};
use nova_profile::Profile;
use nova_proto::admin::syscalls::Request;
use nova_proto::ids::{ImageDigest, WorkloadId};

use super::lock::StateLock;

const NAMES_FILE: &str = "profiles/names.json";
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of [`NAMES_FILE`].
type ProfiledNames = BTreeMap<String, ImageDigest>;

pub(super) fn approve(home: &Home, call: ApproveProfile) -> Result<Vec<String>, ProfileError> {
    let ApproveProfile { mut profile, replaces } = call;

    let lock = StateLock::acquire(home)?;
    if store::active(home, &profile.image)?.as_ref().map(Profile::sha256) != replaces {
        return Err(ProfileError::Superseded);
    }

    // A running supervisor remembers the serials of removed profiles, and would take a lower one for a rollback.
    profile.serial = profile.serial.max(now_ms());
    write_signed(home, &profile_path(home, &profile.image), &profile)?;
    save_names(home, &lock, &profile.image)?;

    let mut outdated = Vec::new();
    for workload in records::list(home)? {
        if workload.has_image(&profile.image) && workload.is_enforced() {
            install(home, &lock, &profile, &workload)?;
            outdated.push(workload.name.clone());
        }
    }
    Ok(outdated)
}

pub(super) fn remove(home: &Home, RemoveProfile { image, only_recordings }: RemoveProfile) -> Result<(), ProfileError> {
    let _lock = StateLock::acquire(home)?;
    for user in records::list(home)?.iter().filter(|workload| workload.has_image(&image)) {
        if user.guest.record_syscalls || (user.is_supervised && !only_recordings) {
            return Err(ProfileError::InUse { workload: user.name.clone(), remedy: hints::remove_first(&user.name) });
        }
    }

    for recording in Recording::all(home)?.iter().filter(|recording| recording.image == image) {
        trash::remove_tree(&recording.path)?;
    }
    if !only_recordings {
        trash::remove_tree(&profile_path(home, &image))?;
    }
    Ok(())
}

pub(super) fn remove_recordings(home: &Home, call: RemoveRecordings) -> Result<(), ProfileError> {
    for recording in Recording::all(home)?.iter().filter(|recording| call.ids.contains(&recording.pod_uid)) {
        trash::remove_tree(&recording.path)?;
    }
    Ok(())
}

/// Sets `is_supervised` for a workload that records or whose image has an approved profile. Returns that profile.
pub(crate) fn select(home: &Home, workload: &mut Workload) -> Result<Option<Profile>, ProfileError> {
    if workload.guest.record_syscalls {
        workload.is_supervised = true;
        return Ok(None);
    }

    let image = image_of(workload)?;
    if let Some(profile) = store::active(home, &image)? {
        workload.is_supervised = true;
        return Ok(Some(profile));
    }

    let Some(old) = predecessor(home, &image)? else { return Ok(None) };
    Err(ProfileError::ImageChanged { name: image_name(home, &image), previous: short_id(&old).to_owned() })
}

/// Like [`select`], and installs the profile.
pub(crate) fn prepare(home: &Home, lock: &StateLock, workload: &mut Workload) -> Result<(), ProfileError> {
    let Some(profile) = select(home, workload)? else { return Ok(()) };

    save_names(home, lock, &profile.image)?;
    install(home, lock, &profile, workload)
}

/// Returns whether [`enforce`] may change the workload or fail.
pub(crate) fn may_change(home: &Home, workload: &Workload) -> bool {
    let has_profiles = std::fs::read_dir(home.join("profiles")).map_or(true, |mut entries| entries.next().is_some());
    workload.is_recording_approved || (!workload.is_supervised && has_profiles)
}

/// Applies a profile that was approved after the workload was created.
pub(crate) fn enforce(home: &Home, lock: &StateLock, workload: &mut Workload) -> Result<(), ProfileError> {
    if workload.is_recording_approved {
        workload.is_recording_approved = false;
        workload.spec.guest.record_syscalls = false;
        workload.is_supervised = false;
    }

    prepare(home, lock, workload)
}

/// Removes what [`prepare`] installed.
pub(crate) fn release(home: &Home, _lock: &StateLock, workload: &Workload) -> Result<(), StateError> {
    trash::remove_tree(&installed_path(home, workload))
}

/// Makes the syscall supervisor read its files now. It may still be starting.
pub(crate) fn reload(home: &Home) -> Result<(), ProfileError> {
    let socket = admin::syscall_socket(home);
    let response =
        admin::wait_for(SUPERVISOR_TIMEOUT, || nova_daemon::admin::call::<bool>(&socket, &Request::Reload).ok());
    response.map(drop).ok_or(ProfileError::SupervisorUnavailable)
}

/// Remembers that the current names of `image` have a profile, for [`predecessor`].
fn save_names(home: &Home, lock: &StateLock, image: &ImageDigest) -> Result<(), StateError> {
    let mut names: ProfiledNames = home.read_json(NAMES_FILE)?;
    names.extend(names_of(home, image)?.map(|name| (name, image.clone())));
    lock.write_json(NAMES_FILE, &names)
}

/// Returns an image that still has a profile, and that one of the names of `image` used to refer to.
fn predecessor(home: &Home, image: &ImageDigest) -> Result<Option<ImageDigest>, ProfileError> {
    let mut names: ProfiledNames = home.read_json(NAMES_FILE)?;
    Ok(names_of(home, image)?.filter_map(|name| names.remove(&name)).find(|old| profile_path(home, old).exists()))
}

/// Gives the syscall supervisor a copy of `profile` for `workload`.
fn install(home: &Home, _lock: &StateLock, profile: &Profile, workload: &Workload) -> Result<(), ProfileError> {
    let profile = Profile { workload: WorkloadId::new(workload.name.as_str())?, ..profile.clone() };
    write_signed(home, &installed_path(home, workload), &profile)
}

fn installed_path(home: &Home, workload: &Workload) -> PathBuf {
    home.join("node/syscall-inputs/profiles").join(format!("{}.json", workload.name))
}

fn write_signed(home: &Home, path: &Path, profile: &Profile) -> Result<(), ProfileError> {
    let key = SigningKey::from_file(&home.join("node/key.pem"))?;
    let signed = nova_profile::sign_without_approvals(profile, &key, pod::KEY_ID)?;
    write_private(path, signed.as_bytes())?;
    Ok(())
}
