//! Volumes. The node agent creates a volume on first use: `NAME.ext4` for a microVM, or `NAME/` for containers
//! and for microVMs that share it. A volume never changes its kind. Until that use, a volume of `nova volume create`
//! is an empty file in `declared-volumes/`.
//!
//! `volumes.json` holds the project of each volume that a service created. It outlives the service's workload, so a
//! replacement finds the anonymous volumes even if an earlier attempt to create it failed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use nova_agent::guest::sharing_remedy;
use nova_images::store::Image;
use nova_local_api::{ClaimProject, Destination, Notes, Ownership, POD_UID_BYTES, Workload, WorkloadSpec};
use nova_model::ValueError;
use nova_model::spec::MountSpec;
use nova_proto::spec::Runtime;
use serde::{Deserialize, Serialize};

use crate::home::{Home, StateError};
use crate::projects::ProjectDirs;
use crate::records;

const DISK_SUFFIX: &str = ".ext4";
const ANONYMOUS_PREFIX: &str = "anonymous-";
/// The directory with an empty file for each volume of `nova volume create`.
pub const DECLARED_DIR: &str = "declared-volumes";
/// The file that holds the [`VolumeOwners`].
pub const RECORD: &str = "volumes.json";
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
    pub project: Option<String>,
}

/// The project that created a volume.
#[derive(Serialize, Deserialize)]
struct Owner {
    project: String,
    /// For an anonymous volume, the mount that keeps it until the user removes the service.
    mount: Option<ServiceMount>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct ServiceMount {
    service: String,
    target: PathBuf,
}

/// The volumes that exist or that a workload is about to create, by name. Those of `nova run` have no owner.
#[derive(Default)]
pub struct VolumeOwners(BTreeMap<String, Option<Owner>>);

/// A volume cannot be created, used or deleted.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("volume {volume} belongs to {owner}: change its `name`, or share it with `external: true`")]
    Foreign { volume: String, owner: String },
    #[error("invalid volume name {name:?}: {cause}")]
    InvalidName { name: String, cause: ValueError },
    #[error("volume {name} is a disk for one microVM at a time: {remedy}{compose_hint}")]
    NotShareable { name: String, remedy: String, compose_hint: &'static str },
    #[error("volume {name} is used by {user}: {remedy}")]
    InUse { name: String, user: String, remedy: String },
    #[error("another directory has just started project {project}: choose another name with -p")]
    ProjectTaken { project: String },
    #[error(
        "the project name {name} belongs to {owner:?}: choose another with -p or `name`, or pass `-p {name}` to take \
         over its services and volumes"
    )]
    ProjectInUse { name: String, owner: PathBuf },
    #[error(
        "the volume at {target:?} was created for the other isolation: change `isolation` back, or run `nova down` \
         to start with an empty one"
    )]
    OtherIsolation { target: String },
    #[error(transparent)]
    State(#[from] StateError),
}

impl VolumeOwners {
    /// Reads the owners, except those of deleted volumes.
    pub fn load(home: &Home) -> Result<Self, StateError> {
        let mounts = records::with_storage(home)?.into_iter().flat_map(|workload| workload.spec.guest.mounts);
        let existing = list(home)?.into_iter().map(|volume| volume.name);
        let mut recorded: BTreeMap<String, Owner> = home.read_json(RECORD)?;

        let mut owners = BTreeMap::new();
        for name in existing.chain(mounts.filter_map(|mount| mount.volume)) {
            owners.entry(name).or_insert_with_key(|name| recorded.remove(name));
        }

        Ok(Self(owners))
    }

    /// Returns the project that created `volume`.
    pub fn project(&self, volume: &str) -> Option<&str> {
        Some(&self.0.get(volume)?.as_ref()?.project)
    }

    /// Returns the volumes that `project` created.
    pub fn of_project<'a>(&'a self, project: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.keys().map(String::as_str).filter(move |volume| self.project(volume) == Some(project))
    }

    /// Returns whether the volume exists, and was not created by `project`.
    pub fn is_foreign(&self, volume: &str, project: &str) -> bool {
        self.0.contains_key(volume) && self.project(volume) != Some(project)
    }

    /// Fails if the volume [is foreign](Self::is_foreign).
    pub fn check(&self, volume: &str, project: &str) -> Result<(), VolumeError> {
        let owner =
            self.project(volume).map_or("`nova run` or `nova volume`".to_owned(), |owner| format!("project {owner}"));
        if self.is_foreign(volume, project) {
            return Err(VolumeError::Foreign { volume: volume.to_owned(), owner });
        }
        Ok(())
    }

    /// Returns the anonymous volumes of `workload`'s service, by target.
    fn of_service(&self, workload: &WorkloadSpec) -> BTreeMap<&Path, &str> {
        let mut volumes = BTreeMap::new();
        for (name, owner) in &self.0 {
            if let Some(Owner { project, mount: Some(mount) }) = owner
                && workload.project.as_ref() == Some(project)
                && workload.short_name() == mount.service
            {
                volumes.insert(mount.target.as_path(), name.as_str());
            }
        }

        volumes
    }

    /// Returns the project whose service will inherit `volume`, unless that service was recreated without it.
    pub fn reserved_by(&self, volume: &str, workloads: &[Workload]) -> Option<&str> {
        let Owner { project, mount } = self.0.get(volume)?.as_ref()?;
        let service = &mount.as_ref()?.service;

        let current = workloads.iter().find(|it| it.project.as_ref() == Some(project) && it.short_name() == service);
        let is_needed = current.is_none_or(|it| it.guest.mounts.iter().any(|m| m.volume.as_deref() == Some(volume)));
        is_needed.then_some(project.as_str())
    }

    /// Notes the owner of the volumes that a new workload will create. Returns warnings.
    pub fn register(&mut self, workload: &WorkloadSpec) -> Notes {
        let mut notes = Notes::new();
        for (target, name) in self.of_service(workload) {
            if workload.guest.mounts.iter().all(|mount| mount.volume.as_deref() != Some(name)) {
                let service = workload.short_name();
                notes.push(format!("warning: {service} no longer mounts {name}, which has the data of {target:?}"));
            }
        }

        for MountSpec { volume, target, .. } in &workload.guest.mounts {
            let Some(name) = volume else { continue };
            if let Some(project) = &workload.project {
                let mount = ServiceMount { service: workload.short_name().to_owned(), target: target.into() };
                let owner = Owner { project: project.clone(), mount: is_anonymous(name).then_some(mount) };
                self.0.entry(name.clone()).or_insert(Some(owner));
            } else if let Some(project) = self.project(name) {
                notes.push(format!("warning: volume {name} belongs to project {project}"));
            }
        }

        notes
    }

    /// Detaches the anonymous volumes of one service of a project, or of all. Returns their names.
    pub fn release(&mut self, project: &str, service: Option<&str>) -> Vec<String> {
        let mut released = Vec::new();
        for (name, owner) in &mut self.0 {
            if let Some(owner) = owner
                && owner.project == project
                && owner.mount.take_if(|mount| service.is_none_or(|service| service == mount.service)).is_some()
            {
                released.push(name.clone());
            }
        }

        released
    }

    /// Returns the contents of [`RECORD`].
    pub fn to_record(&self) -> impl Serialize {
        self.0.iter().filter(|(_, owner)| owner.is_some()).collect::<BTreeMap<_, _>>()
    }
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
        let compose_hint = if workload.project.is_some() { " as its `name`, with `external: true`" } else { "" };
        if is_disk(home, name) {
            return Err(VolumeError::NotShareable {
                name: name.to_owned(),
                remedy: sharing_remedy(name),
                compose_hint,
            });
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

/// Returns whether `name` is one of the anonymous volumes that were named for `workload`.
pub fn is_created_by(name: &str, workload: &WorkloadSpec) -> bool {
    creator(name) == Some(workload.pod_uid.as_str())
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

/// Fails if the claim would give a directory the workloads or volumes of another, without the user asking for that.
pub fn check_claim(home: &Home, claim: &ClaimProject) -> Result<(), VolumeError> {
    let dirs = ProjectDirs::load(home)?;
    let Some(owner) = dirs.get(&claim.project).filter(|owner| *owner != claim.dir) else { return Ok(()) };

    if !claim.take_over && is_in_use(home, &claim.project)? {
        return Err(VolumeError::ProjectInUse { name: claim.project.clone(), owner: owner.to_owned() });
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

/// Checks the ownership, and gives `workload` the anonymous volumes of its predecessor.
pub fn apply_ownership(home: &Home, ownership: &Ownership, workload: &mut WorkloadSpec) -> Result<(), VolumeError> {
    let Ownership { project, dir, volumes } = ownership;
    let is_ours = ProjectDirs::load(home)?.get(project) == Some(dir);
    if !is_ours {
        return Err(VolumeError::ProjectTaken { project: project.to_owned() });
    }

    let owners = VolumeOwners::load(home)?;
    for volume in volumes {
        owners.check(volume, project)?;
    }

    inherit(home, &owners, workload)
}

/// Replaces the new anonymous volumes of a service by those that it had at the same targets.
///
/// # Errors
/// Fails if a container would inherit a microVM's disk.
pub fn inherit(home: &Home, owners: &VolumeOwners, workload: &mut WorkloadSpec) -> Result<(), VolumeError> {
    let earlier = owners.of_service(workload);
    let is_container = workload.runtime() == Runtime::Container;
    for mount in &mut workload.guest.mounts {
        let is_new = mount.volume.as_deref().and_then(creator) == Some(workload.pod_uid.as_str());
        if is_new && let Some(name) = earlier.get(Path::new(&mount.target)) {
            if is_container && is_disk(home, name) {
                return Err(VolumeError::OtherIsolation { target: mount.target.clone() });
            }

            mount.volume = Some((*name).to_owned());
        }
    }

    Ok(())
}

/// Returns the paths of a workload's anonymous volumes that no other workload mounts.
pub fn anonymous_paths(home: &Home, workload: &WorkloadSpec) -> Result<Vec<PathBuf>, StateError> {
    let mut paths = Vec::new();
    let mut mounted = workload.guest.mounts.iter().filter_map(|mount| mount.volume.as_deref());
    if workload.project.is_none() && !mounted.any(is_anonymous) {
        return Ok(paths);
    }

    let owners = if workload.project.is_some() { VolumeOwners::load(home)? } else { VolumeOwners::default() };
    let inherited = owners.of_service(workload);
    for volume in list(home)? {
        let is_creator = creator(&volume.name) == Some(workload.pod_uid.as_str());
        let is_own = is_creator || inherited.values().any(|name| *name == volume.name);
        if is_own && volume.used_by.iter().all(|user| *user == workload.name) {
            paths.push(volume.path);
        }
    }

    Ok(paths)
}

/// Returns all volumes, by name, without their projects.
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
            project: None,
            size_bytes: metadata.is_file().then(|| metadata.blocks() * 512),
            used_by: users(&workloads, name),
        });
    }

    for entry in fs::read_dir(home.join(DECLARED_DIR)).into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();

        if !name.starts_with('.') && volumes.iter().all(|volume| volume.name != name) {
            let used_by = users(&workloads, &name);
            volumes.push(Volume { name, path: entry.path(), project: None, size_bytes: None, used_by });
        }
    }

    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

fn users(workloads: &[Workload], volume: &str) -> Vec<String> {
    let users = workloads.iter().filter(|workload| mounts_of(workload, volume).next().is_some());
    users.map(|workload| workload.name.clone()).collect()
}
