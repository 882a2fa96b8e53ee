//! Docker's container settings, as `nova run` accepts them.
//!
//! A restriction is enforced or [refused](Refusal). A privilege that is not given, or a hint that has no effect,
//! produces a [warning](warnings). Nothing here reads a file or a variable.

mod mounts;
mod ports;
mod reasons;
#[cfg(test)]
mod tests;
mod values;

use nova_images::store::Image;
use nova_local_api::{Notes, WorkloadSpec};
use nova_model::MAX_PORTS;
use nova_proto::container::{ContainerOptions, HOST_ALIAS, SAFE_CAPABILITIES, SysctlKind};

pub use self::mounts::*;
pub use self::ports::*;
pub use self::reasons::{Ignored, Refusal, SettingError};
pub use self::values::*;
use crate::volume;

/// A setting of a workload is refused.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("cannot mount {target:?}: {cause}")]
    Mount { target: String, cause: Refusal },
    #[error("{ports} ports are published or exposed: use at most {MAX_PORTS}")]
    TooManyPorts { ports: usize },
    #[error("cannot set {name:?}: {}", Refusal::Sysctl)]
    Sysctl { name: String },
}

/// Checks the settings that a caller may have built without the parsers.
///
/// # Errors
/// Fails with the setting, and with a [`Refusal`] as the cause unless there are too many ports.
pub fn check(workload: &WorkloadSpec) -> Result<(), CheckError> {
    for mount in &workload.guest.mounts {
        check_mount(mount).map_err(|cause| CheckError::Mount { target: mount.target.clone(), cause })?;
    }
    for name in workload.guest.options.sysctls.keys() {
        SysctlKind::from_name(name).ok_or_else(|| CheckError::Sysctl { name: name.clone() })?;
    }

    let ports = workload.exposed.len() + workload.published.len();
    if ports > MAX_PORTS {
        return Err(CheckError::TooManyPorts { ports });
    }
    Ok(())
}

/// Returns a warning for each setting that the workload does not get in full.
pub fn warnings(workload: &WorkloadSpec) -> Notes {
    let options = &workload.guest.options;
    let mut causes = option_warnings(options);

    for mount in &workload.guest.mounts {
        if mount.wants_propagation {
            causes.push(format!("the propagation of {:?} {}", mount.target, Ignored::Propagation));
        }
        if mount.is_host_shm() {
            causes.push("/dev/shm is its own, and is not shared with the host".to_owned());
        }
    }

    let names_host = options.extra_hosts.iter().any(|host| host.address.is_none());
    if names_host && !workload.grants.iter().any(|grant| grant.to.is_host_alias()) {
        causes.push(format!("host-gateway grants no access: allow {HOST_ALIAS}:PORT"));
    }

    causes.iter().map(|cause| format!("warning: {}: {cause}", workload.short_name())).collect()
}

/// Adds the image's `EXPOSE` ports and `VOLUME` mounts, and returns any warning. A second call changes nothing.
pub fn apply_image(workload: &mut WorkloadSpec, image: &Image) -> Notes {
    volume::add_image_volumes(workload, image);
    expose_declared(workload, image.config.exposed_ports.iter().map(String::as_str))
}

fn expose_declared<'a>(workload: &mut WorkloadSpec, declared: impl Iterator<Item = &'a str>) -> Notes {
    // An image lists them in the order of their text. Large ranges are usually above the main ports.
    let mut ports: Vec<_> = declared.take(u16::MAX.into()).filter_map(ports::parse_declared).collect();
    ports.sort_by_key(|exposed| exposed.port);

    for port in ports {
        let is_new = workload.exposed.iter().all(|exposed| exposed.port != port.port);
        if is_new && workload.exposed.len() + workload.published.len() >= MAX_PORTS {
            return vec![format!(
                "warning: {}: a workload has at most {MAX_PORTS} ports, so the image's ports from {} up are not \
                 exposed: expose those that it needs",
                workload.short_name(),
                port.port
            )];
        }
        workload.expose(port);
    }

    Notes::new()
}

fn option_warnings(options: &ContainerOptions) -> Vec<String> {
    let mut causes = Vec::new();

    let mut withheld = options.cap_add.clone();
    withheld.retain(|name| !SAFE_CAPABILITIES.contains(&name.as_str()));
    if !withheld.is_empty() {
        causes.push(format!("capabilities beyond the defaults are not given: {}", withheld.join(", ")));
    }

    for limit in options.ulimits.iter().filter(|limit| limit.hard > limit.name.ceiling()) {
        causes.push(format!("the ulimit {} is lowered to its maximum, {}", limit.name, limit.name.ceiling()));
    }
    for name in options.sysctls.keys().filter(|name| SysctlKind::from_name(name) == Some(SysctlKind::Network)) {
        causes.push(format!("the sysctl {name} is not set: a workload has no network interface"));
    }

    causes
}
