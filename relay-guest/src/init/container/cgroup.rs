//! The container's cgroup in a microVM, which keeps the app from taking the memory of the relay and `nova-init`.

use std::{fs, io};

use nix::mount::mount;
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::init::mounts::RESTRICTED;

const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// Path of the container's cgroup in the hierarchy. The runtime creates it.
pub(super) const PATH: &str = "/container";
/// Memory left to the relay's buffers and the kernel, in bytes. A small guest leaves a quarter of what is available.
const RESERVED_MEMORY: u64 = 16 << 20;
/// Period of the CPU limit, in microseconds.
const CPU_PERIOD: u64 = 100_000;
/// The kernel's lowest CPU quota, in microseconds.
const MIN_CPU_QUOTA: u64 = 1000;

/// Mounts the hierarchy, and exempts `services` from the out-of-memory killer. PID 1 is always exempt.
///
/// A process guest instead hides the host's hierarchy. crun rejects some layouts even when told not to use cgroups.
pub(super) fn prepare(is_vm: bool, services: impl Iterator<Item = Pid>) -> io::Result<()> {
    if !is_vm {
        return Ok(mount(Some("tmpfs"), MOUNT_POINT, Some("tmpfs"), RESTRICTED, Some("mode=0755"))?);
    }
    mount(Some("cgroup2"), MOUNT_POINT, Some("cgroup2"), RESTRICTED, None::<&str>)?;
    for pid in services {
        fs::write(format!("/proc/{pid}/oom_score_adj"), "-1000")?;
    }

    Ok(())
}

/// Returns `linux.resources` of the runtime's configuration.
pub(super) fn resources(millicpus: Option<u32>) -> io::Result<Value> {
    let available = counter("/proc/meminfo", "MemAvailable:").ok_or(io::ErrorKind::InvalidData)? << 10;
    let mut resources = json!({"memory": {"limit": available - RESERVED_MEMORY.min(available / 4)}});
    if let Some(millicpus) = millicpus {
        let quota = (u64::from(millicpus) * CPU_PERIOD / 1000).max(MIN_CPU_QUOTA);
        resources["cpu"] = json!({"quota": quota, "period": CPU_PERIOD});
    }
    Ok(resources)
}

/// Returns how many of the container's processes the out-of-memory killer has killed.
pub(super) fn oom_kills() -> u64 {
    counter(&format!("{MOUNT_POINT}{PATH}/memory.events"), "oom_kill ").unwrap_or(0)
}

fn counter(path: &str, prefix: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(prefix))?.split_whitespace().next()?.parse().ok()
}
