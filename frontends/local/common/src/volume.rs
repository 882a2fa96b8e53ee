//! Volumes. The node agent creates a volume on first use: `NAME.ext4` for a microVM, or `NAME/` for containers
//! and for microVMs that share it. A volume never changes its kind. Until that use, a volume of `nova volume create`
//! is an empty file in `declared-volumes/`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use nova_agent::guest::sharing_remedy;
use nova_images::store::Image;
use nova_local_api::{POD_UID_BYTES, Workload, WorkloadSpec};
use nova_model::ValueError;
use nova_model::spec::MountSpec;
use nova_proto::spec::Runtime;
use serde::Serialize;

use crate::home::{Home, StateError};
use crate::records;

const DISK_SUFFIX: &str = ".ext4";
const ANONYMOUS_PREFIX: &str = "anonymous-";
/// The directory with an empty file for each volume of `nova volume create`.
pub const DECLARED_DIR: &str = "declared-volumes";
/// The runtime's own mounts. Images for systemd declare a `VOLUME` in one.
const KERNEL_DIRS: [&str; 3] = ["/proc", "/sys", "/dev"];

/// A volume that exists.
#[derive(Serialize)]
pub struct Volume {
    pub name: String,
    pub path: PathBuf,
    /// The space that a disk occupies on the host. `None` for a directory, and before the first use.
    pub size_bytes: Option<u64>,
    pub used_by: Vec<String>,
}

/// A volume cannot be created, used or deleted.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("invalid volume name {name:?}: {cause}")]
    InvalidName { name: String, cause: ValueError },
    #[error("volume {name} is a disk for one microVM at a time: {remedy}")]
    NotShareable { name: String, remedy: String },
    #[error("volume {name} is used by {user}: {remedy}")]
    InUse { name: String, user: String, remedy: String },
    #[error(transparent)]
    State(#[from] StateError),
}

/// Returns whether a volume has been used or declared.
pub fn exists(home: &Home, name: &str) -> Result<bool, StateError> {
    Ok(list(home)?.iter().any(|volume| volume.name == name))
}

/// Fails, with a remedy, if the workload needs one of its volumes as a directory, but that exists as a disk.
pub fn check_sharing(home: &Home, workload: &WorkloadSpec) -> Result<(), VolumeError> {
    let is_container = workload.runtime() == Runtime::Container;
    let mounts = workload.guest.mounts.iter().filter(|mount| mount.shared || is_container);

    for name in mounts.filter_map(|mount| mount.volume.as_deref()) {
        if is_disk(home, name) {
            return Err(VolumeError::NotShareable { name: name.to_owned(), remedy: sharing_remedy(name) });
        }
    }

    Ok(())
}

/// Returns whether a volume exists as a disk, which serves one microVM at a time.
pub fn is_disk(home: &Home, name: &str) -> bool {
    home.join(format!("volumes/{name}{DISK_SUFFIX}")).exists()
}

/// Returns the mounts of the volume `name` in `workload`.
pub fn mounts_of<'a>(workload: &'a WorkloadSpec, name: &'a str) -> impl Iterator<Item = &'a MountSpec> {
    workload.guest.mounts.iter().filter(move |mount| mount.volume.as_deref() == Some(name))
}

/// Returns the disks and directories of a workload's volumes.
pub fn paths(home: &Home, workload: &WorkloadSpec) -> Vec<PathBuf> {
    let volumes = list(home).unwrap_or_default().into_iter();
    volumes.filter(|volume| volume.used_by.contains(&workload.name)).map(|volume| volume.path).collect()
}

/// Returns the name of a new volume for `-v TARGET` or an image's `VOLUME`.
pub fn anonymous_name(workload: &WorkloadSpec, index: usize) -> String {
    format!("{ANONYMOUS_PREFIX}{}-{index}", workload.pod_uid)
}

/// Returns whether `name` is a result of [`anonymous_name`].
pub fn is_anonymous(name: &str) -> bool {
    creator(name).is_some()
}

/// Returns the pod UID in the name of an anonymous volume.
fn creator(name: &str) -> Option<&str> {
    let (pod_uid, index) = name.strip_prefix(ANONYMOUS_PREFIX)?.split_once('-')?;
    let is_generated = hex::decode(pod_uid).is_ok_and(|id| id.len() == POD_UID_BYTES) && index.parse::<usize>().is_ok();
    is_generated.then_some(pod_uid)
}

/// Adds an anonymous volume for each `VOLUME` of the image that has no mount.
pub fn add_image_volumes(workload: &mut WorkloadSpec, image: &Image) {
    for declared in &image.config.volumes {
        let target = normalize(declared);
        let is_reserved = target.parent().is_none() || KERNEL_DIRS.iter().any(|dir| target.starts_with(dir));
        if is_reserved || workload.guest.mounts.iter().any(|mount| Path::new(&mount.target) == target) {
            continue;
        }

        let volume = Some(anonymous_name(workload, workload.guest.mounts.len()));
        let mount = MountSpec { volume, target: target.display().to_string(), ..MountSpec::default() };
        // First, so that it does not hide a mount of the user's that reaches the same directory through a symlink.
        workload.guest.mounts.insert(0, mount);
    }
}

/// Makes a path of an image absolute, and removes `.` and `..`.
fn normalize(path: &str) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => _ = normal.pop(),
            _ => {}
        }
    }

    normal
}

/// Returns the paths of a workload's anonymous volumes that no other workload mounts.
pub fn anonymous_paths(home: &Home, workload: &WorkloadSpec) -> Result<Vec<PathBuf>, StateError> {
    let mut paths = Vec::new();
    let mut mounted = workload.guest.mounts.iter().filter_map(|mount| mount.volume.as_deref());
    if !mounted.any(is_anonymous) {
        return Ok(paths);
    }

    for volume in list(home)? {
        let is_own = creator(&volume.name) == Some(workload.pod_uid.as_str());
        if is_own && volume.used_by.iter().all(|user| *user == workload.name) {
            paths.push(volume.path);
        }
    }

    Ok(paths)
}

/// Returns all volumes, by name.
pub fn list(home: &Home) -> Result<Vec<Volume>, StateError> {
    let workloads = records::with_storage(home)?;
    let mut volumes = Vec::new();
    for entry in fs::read_dir(home.join("volumes")).into_iter().flatten() {
        let entry = entry?;
        let file_name = entry.file_name().to_string_lossy().into_owned();
        let metadata = match entry.metadata() {
            // The agent has just renamed a new disk, or another command has deleted the volume.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };

        let name = if metadata.is_dir() { Some(file_name.as_str()) } else { file_name.strip_suffix(DISK_SUFFIX) };
        let Some(name) = name.filter(|name| !name.starts_with('.')) else { continue };

        volumes.push(Volume {
            name: name.to_owned(),
            path: entry.path(),
            size_bytes: metadata.is_file().then(|| metadata.blocks() * 512),
            used_by: users(&workloads, name),
        });
    }

    for entry in fs::read_dir(home.join(DECLARED_DIR)).into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();

        if !name.starts_with('.') && volumes.iter().all(|volume| volume.name != name) {
            let used_by = users(&workloads, &name);
            volumes.push(Volume { name, path: entry.path(), size_bytes: None, used_by });
        }
    }

    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

fn users(workloads: &[Workload], volume: &str) -> Vec<String> {
    let users = workloads.iter().filter(|workload| mounts_of(workload, volume).next().is_some());
    users.map(|workload| workload.name.clone()).collect()
}
