//! Translates the four ways to request a mount. Sources stay as the client named them.

use std::path::Path;

use bollard_stubs::models::{HostConfig, Mount, MountTmpfsOptions, MountType};
use nova_local::compat::{self, SettingError};
use nova_proto::spec::MountSpec;

use crate::error::{ApiError, FieldContext, Result};

/// Returns the mounts of `host`, and an anonymous volume for each of `volumes` that has no other mount.
pub(super) fn translate(host: &HostConfig, volumes: &[String]) -> Result<Vec<MountSpec>> {
    let mut mounts = Vec::new();
    for bind in host.binds.iter().flatten() {
        mounts.push(compat::parse_volume(bind).field("Binds")?);
    }
    for mount in host.mounts.iter().flatten() {
        mounts.push(long_mount(mount).field("Mounts")?);
    }
    for (target, options) in host.tmpfs.iter().flatten() {
        mounts.push(tmpfs(target, options).field("Tmpfs")?);
    }

    for target in volumes {
        if mounts.iter().all(|mount| Path::new(&mount.target) != Path::new(target)) {
            mounts.push(MountSpec { volume: Some(String::new()), ..compat::mount_at(target).field("Volumes")? });
        }
    }

    // `./` and `~` would refer to the server's directories.
    if let Some(path) = mounts.iter().filter_map(|mount| mount.host_path.as_ref()).find(|path| !path.starts_with('/')) {
        return Err(ApiError::invalid(format!("cannot mount {path:?}: use an absolute path")));
    }
    Ok(mounts)
}

fn long_mount(request: &Mount) -> Result<MountSpec, SettingError> {
    let target = request.target.as_deref().unwrap_or_default();
    let source = request.source.clone().unwrap_or_default();
    let mut mount = compat::mount_at(target)?;

    match request.typ {
        Some(MountType::BIND) => {
            let options = request.bind_options.clone().unwrap_or_default();
            if options.non_recursive == Some(true) {
                return Err(invalid("NonRecursive is not supported: remove it"));
            }
            if let Some(mode) = options.propagation.map(|mode| mode.to_string()).filter(|mode| !mode.is_empty()) {
                compat::apply_propagation(&mut mount, &mode)?;
            }
            mount.host_path = Some(source);
        }
        Some(MountType::VOLUME) => {
            let options = request.volume_options.clone().unwrap_or_default();
            let driver = options.driver_config.unwrap_or_default();
            check_volume_driver(driver.name.as_deref(), driver.options.is_some_and(|options| !options.is_empty()))?;

            mount.volume = Some(source);
            mount.nocopy = options.no_copy == Some(true);
            mount.subpath = options.subpath.filter(|path| !path.is_empty());
        }
        Some(MountType::TMPFS) => mount = long_tmpfs(target, request.tmpfs_options.clone().unwrap_or_default())?,
        _ => return Err(invalid("the type must be bind, volume or tmpfs")),
    }

    mount.read_only |= request.read_only == Some(true);
    compat::check_mount(&mount)?;
    Ok(mount)
}

/// Refuses other drivers, and options, with which the `local` driver mounts any host path.
pub(crate) fn check_volume_driver(driver: Option<&str>, has_options: bool) -> Result<(), SettingError> {
    if has_options || !matches!(driver, None | Some("" | "local")) {
        return Err(invalid("volume drivers and their options are not supported: use a plain volume or a bind mount"));
    }
    Ok(())
}

fn long_tmpfs(target: &str, request: MountTmpfsOptions) -> Result<MountSpec, SettingError> {
    let options: Vec<_> = request.options.iter().flatten().map(|option| option.join("=")).collect();
    let mut mount = tmpfs(target, &options.join(","))?;

    if let Some(size @ 1..) = request.size_bytes {
        mount.tmpfs.size = Some(size.unsigned_abs());
    }
    if let Some(mode @ 1..) = request.mode {
        mount.tmpfs.mode = Some(mode.try_into().map_err(|_| invalid("the mode is out of range"))?);
    }
    Ok(mount)
}

fn tmpfs(target: &str, options: &str) -> Result<MountSpec, SettingError> {
    if options.is_empty() { compat::mount_at(target) } else { compat::parse_tmpfs(&format!("{target}:{options}")) }
}

fn invalid(message: &str) -> SettingError {
    SettingError::Invalid(message.to_owned())
}
