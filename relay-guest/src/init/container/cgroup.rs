//! The container's cgroup. The relay and `nova-init` stay outside it, so they survive when it reaches a limit.
//!
//! The limits are written here, because crun ignores its own failures to set them in a user namespace.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nix::mount::mount;
use nix::unistd::Pid;
use nova_linux::cgroup::enable_controllers;
use nova_proto::container::{ContainerConfig, ResourceLimits};
use nova_proto::guest::GuestConfig;

use super::sysctl_filter;
use crate::init::mounts::RESTRICTED;
use crate::sys::attach_sysctl_filter;

const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// Path of the container's cgroup in the hierarchy.
pub(super) const PATH: &str = "/container";
/// Memory left to the relay's buffers and the kernel, in bytes. A small guest leaves a quarter of what is available.
const RESERVED_MEMORY: u64 = 16 << 20;
/// Period of the CPU limit, in microseconds.
const CPU_PERIOD: u64 = 100_000;
/// The kernel's lowest CPU quota, in microseconds.
const MIN_CPU_QUOTA: u64 = 1000;

/// Returns whether the container has a cgroup.
pub(super) fn is_enabled(config: &GuestConfig, container: &ContainerConfig) -> bool {
    config.is_guest_init || container.limits.is_some()
}

/// Mounts the hierarchy and creates the container's cgroup. In a microVM, also exempts `services` from the
/// out-of-memory killer. PID 1 is always exempt.
pub(super) fn prepare(
    config: &GuestConfig,
    container: &ContainerConfig,
    services: impl Iterator<Item = Pid>,
) -> io::Result<()> {
    let limits = container.limits.unwrap_or_default();
    let mut memory = limits.memory_mib.map(|mib| mib << 20);

    if config.is_guest_init {
        for pid in services {
            fs::write(format!("/proc/{pid}/oom_score_adj"), "-1000")?;
        }

        let available = counter("/proc/meminfo", "MemAvailable:").ok_or(io::ErrorKind::InvalidData)? << 10;
        let usable = available - RESERVED_MEMORY.min(available / 4);
        memory = Some(memory.map_or(usable, |limit| limit.min(usable)));
    } else {
        // Hides the host's hierarchy. crun rejects some layouts even when told not to use cgroups.
        mount(Some("tmpfs"), MOUNT_POINT, Some("tmpfs"), RESTRICTED, Some("mode=0755"))?;
    }

    if is_enabled(config, container) {
        // A nested container can mount its own cgroup, and could otherwise raise its limits there.
        let options = container.options.nested.then_some("nsdelegate");
        mount(Some("cgroup2"), MOUNT_POINT, Some("cgroup2"), RESTRICTED, options)?;
        create(limits, memory)?;
    }

    if container.options.nested {
        let dir = fs::File::open(format!("{MOUNT_POINT}{PATH}"))?;
        attach_sysctl_filter(dir.as_fd(), &sysctl_filter::PROGRAM).map_err(|error| {
            io::Error::other(format!("{error}; a nested container needs a guest kernel with CONFIG_CGROUP_BPF"))
        })?;
    }
    Ok(())
}

/// Creates the container's cgroup. `memory` is in bytes.
fn create(limits: ResourceLimits, memory: Option<u64>) -> io::Result<()> {
    enable_controllers(Path::new(MOUNT_POINT))?;
    let dir = format!("{MOUNT_POINT}{PATH}");
    let dir = Path::new(&dir);
    fs::create_dir(dir)?;

    if let Some(bytes) = memory {
        fs::write(dir.join("memory.max"), bytes.to_string())?;

        // The container could otherwise fill the host's swap space.
        let swap = dir.join("memory.swap.max");
        if swap.exists() {
            fs::write(swap, "0")?;
        }
    }
    if let Some(millicpus) = limits.millicpus {
        let quota = (millicpus * CPU_PERIOD / 1000).max(MIN_CPU_QUOTA);
        fs::write(dir.join("cpu.max"), format!("{quota} {CPU_PERIOD}"))?;
    }
    if let Some(pids) = limits.pids {
        fs::write(dir.join("pids.max"), pids.to_string())?;
    }

    Ok(())
}

/// Checks that the runtime has placed the process `pid` in the container's cgroup, unless it has been reaped.
pub(super) fn check_member(pid: i32) -> io::Result<()> {
    match fs::read_to_string(format!("/proc/{pid}/cgroup")) {
        Ok(groups) if !groups.contains(&format!("0::{PATH}")) => {
            Err(io::Error::other("it did not use the container's cgroup"))
        }
        _ => Ok(()),
    }
}

/// Returns how many of the container's processes the out-of-memory killer has killed.
pub(super) fn oom_kills() -> u64 {
    statistic("memory.events", "oom_kill ")
}

/// Returns the CPU time that the container has used.
pub(super) fn cpu_time() -> Duration {
    Duration::from_micros(statistic("cpu.stat", "usage_usec "))
}

/// Returns the size of the container's page cache in bytes, without tmpfs.
pub(super) fn page_cache() -> u64 {
    statistic("memory.stat", "active_file ") + statistic("memory.stat", "inactive_file ")
}

/// Evicts the least recently used `bytes` of the container's page cache. Blocks, and needs Linux 5.19.
pub(super) fn reclaim(bytes: u64) -> io::Result<()> {
    fs::write(format!("{MOUNT_POINT}{PATH}/memory.reclaim"), bytes.to_string())
}

fn statistic(file: &str, prefix: &str) -> u64 {
    counter(&format!("{MOUNT_POINT}{PATH}/{file}"), prefix).unwrap_or(0)
}

fn counter(path: &str, prefix: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(prefix))?.split_whitespace().next()?.parse().ok()
}
