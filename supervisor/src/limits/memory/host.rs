//! Sizes the connection memory limit for this host, and returns freed memory to the OS.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::{file_watch, sys};
use rustix::process::{Resource, getrlimit};
use rustix::system::sysinfo;

use super::MemoryCounter;

const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// Memory is trimmed once usage has fallen this many bytes below its peak.
const TRIM_THRESHOLD: usize = 16 << 20;
/// Usage is sampled less often while it is below this many bytes.
const MAX_IDLE_USAGE: usize = 1 << 20;

/// Returns the connection memory limit in bytes.
///
/// This is the smallest of a quarter of the host's RAM (which workloads also use), a quarter of `RLIMIT_AS` (threads
/// reserve much of the address space) and half of the tightest cgroup limit.
pub(crate) fn connection_memory_limit() -> usize {
    let info = sysinfo();
    let total_ram = info.totalram.saturating_mul(info.mem_unit.into());
    let address_space = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    let proc_cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroup_limit = cgroup_limits(&proc_cgroup, Path::new("/sys/fs/cgroup")).into_iter().min().unwrap_or(u64::MAX);
    usize::try_from((total_ram / 4).min(address_space / 4).min(cgroup_limit / 2)).unwrap_or(usize::MAX)
}

/// Periodically returns freed memory to the OS. The allocator would otherwise retain most of it because of
/// fragmentation.
pub(crate) async fn trim_periodically(memory: Arc<MemoryCounter>) {
    let mut peak = 0;
    loop {
        // Caches keep a few blocks of closed connections.
        let is_idle = memory.used() < MAX_IDLE_USAGE;
        let delay = if is_idle { file_watch::idle_delay().max(TRIM_INTERVAL) } else { TRIM_INTERVAL };
        tokio::time::sleep(delay).await;

        let used = memory.used();
        peak = used.max(peak);
        if peak - used >= TRIM_THRESHOLD {
            sys::trim_memory();
            peak = used;
        }
    }
}

/// Returns the memory limits of the cgroups in `proc_cgroup` and their ancestors, for cgroup v1 and v2.
fn cgroup_limits(proc_cgroup: &str, root: &Path) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in proc_cgroup.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let Some(controllers) = parts.next() else { continue };
        let Some(group) = parts.next() else { continue };
        let (dir, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };

        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            // An unlimited cgroup contains `max`. In a container, the outer cgroups are not visible.
            let limit = std::fs::read_to_string(dir.join(group).join(file)).ok();
            limits.extend(limit.and_then(|limit| limit.trim().parse::<u64>().ok()));
        }
    }

    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_ancestor_cgroup_limits() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };

        write("system.slice/memory.max", "4096\n");
        write("system.slice/nova.service/memory.max", "max\n");
        write("memory/a/memory.limit_in_bytes", "1024\n");
        assert_eq!(cgroup_limits("0::/system.slice/nova.service\n", root.path()), [4096]);
        assert_eq!(cgroup_limits("4:cpu,cpuacct:/a\n3:memory:/a/b\n0::/\n", root.path()), [1024]);
        assert_eq!(cgroup_limits("", root.path()), [0; 0]);
    }

    #[test]
    fn derives_nonzero_memory_limit() {
        assert!(connection_memory_limit() > 1 << 20);
    }
}
