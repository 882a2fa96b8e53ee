//! Applies a container's ulimits, sysctls, host entries and tmpfs options.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use nova_linux::rlimit::hard_limit;
use nova_proto::container::{
    ContainerConfig, ContainerOptions, MAX_OPEN_FILES, Mount, MountSource, SysctlKind, TmpfsOptions, Ulimit, UlimitName,
};
use nova_proto::guest::GuestConfig;
use nova_proto::spec::SHM_DIR;
use serde_json::{Value, json};

use super::error::{ProcessError, failed_to};
use crate::relay::capture::HOST_GATEWAY;

/// Returns `process.rlimits` of the runtime's configuration.
pub(super) fn rlimits(config: &GuestConfig, options: &ContainerOptions) -> Vec<Value> {
    let open_files = hard_limit(UlimitName::Nofile).min(MAX_OPEN_FILES);
    let default = Ulimit { name: UlimitName::Nofile, soft: open_files, hard: open_files };

    let mut limits = BTreeMap::new();
    for &Ulimit { name, soft, hard } in [&default].into_iter().chain(&options.ulimits) {
        let ceiling = if config.is_guest_init { name.ceiling() } else { name.ceiling().min(hard_limit(name)) };
        let kind = format!("RLIMIT_{name}").to_ascii_uppercase();
        limits.insert(kind.clone(), json!({"type": kind, "soft": soft.min(ceiling), "hard": hard.min(ceiling)}));
    }

    limits.into_values().collect()
}

pub(super) fn sysctls(options: &ContainerOptions, kind: SysctlKind) -> BTreeMap<&String, &String> {
    options.sysctls.iter().filter(|(name, _)| SysctlKind::from_name(name) == Some(kind)).collect()
}

/// Sets the network sysctls. The runtime would refuse them, because it has not created the network namespace.
pub(super) fn write_socket_sysctls(options: &ContainerOptions) -> Result<(), ProcessError> {
    for (name, value) in sysctls(options, SysctlKind::Socket) {
        // All groups can ping already, and a user namespace rejects a range with unmapped IDs.
        if name == "net.ipv4.ping_group_range" && value.split_whitespace().eq(["0", "2147483647"]) {
            continue;
        }

        let path = Path::new("/proc/sys").join(name.replace('.', "/"));
        fs::write(path, value).map_err(failed_to(format_args!("set the sysctl {name} to {value:?}")))?;
    }

    Ok(())
}

/// Returns the additional lines of `/etc/hosts`.
pub(super) fn extra_hosts(options: &ContainerOptions) -> String {
    let mut text = String::new();
    for host in &options.extra_hosts {
        let _ = writeln!(text, "{} {}", host.address.unwrap_or(HOST_GATEWAY.into()), host.name);
    }
    text
}

/// Returns whether `mount` only configures the tmpfs that the runtime mounts at `/dev/shm`.
pub(super) fn is_shm(mount: &Mount) -> bool {
    mount.source == MountSource::Tmpfs && mount.target == Path::new(SHM_DIR)
}

/// Returns the flags and the data of `/dev/shm`, separated by commas.
pub(super) fn shm_options(config: &GuestConfig, container: &ContainerConfig) -> String {
    let mount = container.mounts.iter().find(|mount| is_shm(mount));
    let mut tmpfs = mount.map(|mount| mount.options.tmpfs).unwrap_or_default();
    tmpfs.size = tmpfs.size.or(container.options.shm_size);

    let access = if mount.is_some_and(|mount| mount.read_only) { "ro" } else { "rw" };
    let exec = if tmpfs.exec { "exec" } else { "noexec" };
    let suid = if tmpfs.suid { "suid" } else { "nosuid" };
    format!("nodev,{access},{exec},{suid},{}", tmpfs_data(config, &tmpfs))
}

/// Returns the `data` argument of `mount(2)` for a tmpfs.
pub(super) fn tmpfs_data(config: &GuestConfig, options: &TmpfsOptions) -> String {
    let mut data = format!("mode={:o}", options.mode.unwrap_or(0o1777));

    // To the kernel, 0 means unlimited.
    let size = options.size.filter(|size| *size > 0);
    let inodes = options.nr_inodes.filter(|count| *count > 0);
    let uid = options.uid.map(u64::from);
    let gid = options.gid.map(u64::from);
    for (key, value) in [("size", size), ("nr_inodes", inodes), ("uid", uid), ("gid", gid)] {
        if let Some(value) = value {
            let _ = write!(data, ",{key}={value}");
        }
    }

    // A process guest may have no memory limit.
    if size.is_none() && !config.is_guest_init {
        data.push_str(",size=10%");
    }
    data
}
