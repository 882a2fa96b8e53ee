//! The top-level `volumes`, and the mounts of a service.

use std::collections::BTreeMap;
use std::path::Path;

use nova_local::compat::{self, INERT_MOUNT_OPTIONS};
use nova_local::volume::VolumeOwners;
use nova_model::spec::MountSpec;

use super::naming;
use crate::file::document::Node;

const OTHER_STORAGE: &str = "only local storage is supported; mount it on the host, and share its path";

/// A named volume of a project.
pub(crate) struct Volume {
    /// Its name on the node.
    pub(crate) name: String,
    /// Whether it must exist already, and is never deleted.
    pub(crate) is_external: bool,
}

/// The top-level `volumes`, by key.
pub(crate) type Volumes = BTreeMap<String, Volume>;

/// An entry of `volumes_from`.
#[derive(Clone, serde::Serialize)]
pub(crate) struct VolumeSource {
    /// The key of a service.
    pub(crate) service: String,
    pub(crate) read_only: bool,
}

impl VolumeSource {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let (service, read_only) = match text.strip_prefix("service:").unwrap_or(text).split(':').collect::<Vec<_>>()[..]
        {
            [service] | [service, "rw"] => (service, false),
            [service, "ro"] => (service, true),
            _ => return Err("expected SERVICE[:ro]; for the volume of another workload, use `external: true`"),
        };
        Ok(Self { service: service.to_owned(), read_only })
    }

    /// Returns the copy of one of the source's mounts.
    pub(crate) fn copy(&self, mount: &MountSpec) -> MountSpec {
        MountSpec { read_only: self.read_only || mount.read_only, ..mount.clone() }
    }
}

pub(crate) fn volumes(section: &Node<'_>, project: &str, owners: &VolumeOwners) -> Volumes {
    let mut volumes = Volumes::new();
    for (key, node) in section.entries() {
        let [name, external, ..] = node.only(["name", "external", "driver", "driver_opts"]);
        let is_external = node.is_external();
        let name = match name.text().or_else(|| external.get("name").text()) {
            Some(name) => name,
            None if is_external => key.to_owned(),
            None => naming::volume_name(project, key, &node, owners),
        };

        if let Err(error) = nova_model::parse_volume_name(&name) {
            node.report(format!("invalid name {name:?}: {error}; to share a path, list it under a service"));
        }
        if !is_external && is_reserved(&name) {
            node.report(format!("the name {name:?} is reserved for nova's own volumes; choose another"));
        }

        volumes.insert(key.to_owned(), Volume { name, is_external });
    }

    volumes
}

/// Returns whether a build or `nova serve` would later take a volume of this name for its own.
fn is_reserved(name: &str) -> bool {
    name.starts_with("serve.") || (name.starts_with(nova_build::CACHE_VOLUME_PREFIX) && !name.contains('_'))
}

/// Reads the `volumes` of a service. Of several with one target, the last applies.
pub(crate) fn parse(list: &Node<'_>, volumes: &Volumes) -> Vec<MountSpec> {
    let mut mounts = Vec::new();
    for mount in list.items().iter().filter_map(|node| parse_mount(node, volumes)) {
        mounts.retain(|earlier| !has_same_target(earlier, &mount));
        mounts.push(mount);
    }
    mounts
}

pub(crate) fn has_same_target(left: &MountSpec, right: &MountSpec) -> bool {
    Path::new(&left.target) == Path::new(&right.target)
}

fn parse_mount(node: &Node<'_>, volumes: &Volumes) -> Option<MountSpec> {
    let mut mount = if node.value.is_object() { long_mount(node)? } else { short_mount(node)? };
    if let Some(key) = mount.volume.take_if(|key| !key.is_empty()) {
        let Some(volume) = volumes.get(&key) else {
            node.report(format!("declare {key:?} in the top-level `volumes`, or write ./{key} for a path"));
            return None;
        };

        mount.volume = Some(volume.name.clone());
        mount = apply_driver(&node.document.root().get("volumes").get(&key), mount)?;
    }

    node.check(compat::check_mount(&mount))?;
    Some(mount)
}

/// Replaces a volume whose `driver_opts` describe a host directory or a tmpfs by that mount.
fn apply_driver(definition: &Node<'_>, mount: MountSpec) -> Option<MountSpec> {
    let driver = definition.get("driver");
    if driver.non_empty().is_some_and(|driver| driver != "local") {
        return driver.check(Err(OTHER_STORAGE));
    }

    let node = definition.get("driver_opts");
    if !node.is_set() {
        return Some(mount);
    }

    let [kind, device, options] = node.only(["type", "device", "o"]);
    let options = options.non_empty().unwrap_or_else(|| "rw".to_owned());
    if kind.text().as_deref() == Some("tmpfs") {
        node.warn("each service gets a tmpfs of its own");
        let tmpfs = node.check(compat::parse_tmpfs(&format!("{}:exec,{options}", mount.target)))?;
        return Some(MountSpec { read_only: tmpfs.read_only || mount.read_only, ..tmpfs });
    }

    let options: Vec<_> = options.split(',').map(str::trim).collect();
    if !options.contains(&"bind") && !options.contains(&"rbind") {
        return node.check(Err(OTHER_STORAGE));
    }
    if let Some(other) = options.iter().find(|option| !["bind", "rbind", "ro", "rw", "defaults"].contains(option)) {
        return node.check(Err(format!("the option {other:?} is not supported; remove it")));
    }

    let path = format!("{}/{}", device.required_text()?, mount.subpath.unwrap_or_default());
    let read_only = mount.read_only || options.contains(&"ro");
    Some(MountSpec { host_path: Some(path), target: mount.target, read_only, ..MountSpec::default() })
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`.
fn short_mount(node: &Node<'_>) -> Option<MountSpec> {
    let text = node.text()?;
    for option in text.split([':', ',']).skip(2).filter(|option| INERT_MOUNT_OPTIONS.contains(option)) {
        node.warn(format!("`{option}` has no effect; mounts are always consistent and never relabeled"));
    }

    node.check(compat::parse_volume(&text))
}

/// Parses a mount that is written as a mapping.
fn long_mount(node: &Node<'_>) -> Option<MountSpec> {
    let [kind, source, target, read_only, bind, volume, tmpfs] =
        node.only(["type", "source", "target", "read_only", "bind", "volume", "tmpfs"]);
    let mut mount = node.check(compat::mount_at(&target.required_text()?))?;
    mount.read_only = read_only.is_true();

    match (kind.required_text()?.as_str(), source.non_empty()) {
        ("bind", Some(path)) => {
            let [propagation, create] = bind.only(["propagation", "create_host_path"]);
            propagation.parse(|mode| compat::apply_propagation(&mut mount, mode));
            if create.boolean() == Some(false) && !node.check(node.document.sources.resolve(path.as_ref()))?.exists() {
                source.report(format!("{path} does not exist; create it"));
            }
            mount.host_path = Some(path);
        }
        ("volume", key) => {
            let [nocopy, subpath] = volume.only(["nocopy", "subpath"]);
            mount.volume = Some(key.unwrap_or_default());
            mount.nocopy = nocopy.is_true();
            mount.subpath = subpath.non_empty();
        }
        ("tmpfs", None) => {
            let [size, mode] = tmpfs.only(["size", "mode"]);
            mount.tmpfs.size = size.parse(compat::parse_size);
            mount.tmpfs.mode = mode.file_mode();
        }
        _ => return node.check(Err("expected a bind with a source, a volume or a tmpfs")),
    }

    Some(mount)
}
