//! How much memory there is for connections, and how it comes back to the machine.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::sys;
use rustix::process::{Resource, getrlimit};
use rustix::system::sysinfo;

use super::MemoryCounter;

/// How often it is checked whether connections hold less than before.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// Memory is given back once connections hold this many bytes less than at their peak.
const TRIM_THRESHOLD: usize = 16 << 20;

/// Bytes that the process may hold for connections: the least of a quarter of the machine's memory (shared with the
/// workloads), a quarter of its address space (threads reserve a good part), and half of what its cgroups may have.
#[must_use]
pub fn connection_memory_limit() -> usize {
    let info = sysinfo();
    let total_ram = info.totalram.saturating_mul(info.mem_unit.into());
    let address_space = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    let proc_cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroup_limit = cgroup_limits(&proc_cgroup, Path::new("/sys/fs/cgroup")).into_iter().min().unwrap_or(u64::MAX);
    usize::try_from((total_ram / 4).min(address_space / 4).min(cgroup_limit / 2)).unwrap_or(usize::MAX)
}

/// Gives back memory that connections no longer hold: the allocator keeps most, since blocks in use lie between.
pub async fn trim_periodically(memory: Arc<MemoryCounter>) {
    let mut peak = 0;
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        let used = memory.used();
        peak = used.max(peak);
        if peak - used >= TRIM_THRESHOLD {
            sys::trim_memory();
            peak = used;
        }
    }
}

/// The limits of the cgroups that `/proc/self/cgroup` names, and of those above them, of either version.
fn cgroup_limits(proc_cgroup: &str, root: &Path) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in proc_cgroup.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else { continue };
        let (dir, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            // A group without a limit says `max`. In a container the outer groups are not there.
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
        let root = tempfile::tempdir().expect("a folder");
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
            std::fs::write(path, text).expect("written");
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
