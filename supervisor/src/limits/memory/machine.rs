//! How much memory there is for connections, and how it comes back to the machine.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::sys;
use rustix::process::{Resource, getrlimit};
use rustix::system::sysinfo;

use super::Memory;

/// How often it is checked whether connections hold less than before.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Memory is given back once connections hold this many bytes less than at their peak.
const MUCH: usize = 16 << 20;

/// Bytes that the process may hold for connections: the least of a quarter of the machine's memory (shared with the
/// workloads), a quarter of its address space (threads reserve a good part), and half of what its cgroups may have.
#[must_use]
pub fn for_connections() -> usize {
    let machine = sysinfo();
    let all = machine.totalram.saturating_mul(machine.mem_unit.into());
    let space = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    let named = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroups = of_cgroups(&named, Path::new("/sys/fs/cgroup")).into_iter().min().unwrap_or(u64::MAX);
    usize::try_from((all / 4).min(space / 4).min(cgroups / 2)).unwrap_or(usize::MAX)
}

/// Gives back memory that connections no longer hold: the allocator keeps most, since blocks in use lie between.
pub async fn give_back(memory: Arc<Memory>) {
    let mut most = 0;
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let held = memory.held();
        most = held.max(most);
        if most - held >= MUCH {
            sys::trim_memory();
            most = held;
        }
    }
}

/// The limits of the cgroups that `/proc/self/cgroup` names, and of those above them, of either version.
fn of_cgroups(named: &str, root: &Path) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in named.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else { continue };
        let (folder, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            // A group without a limit says `max`. In a container the outer groups are not there.
            let limit = std::fs::read_to_string(folder.join(group).join(file)).ok();
            limits.extend(limit.and_then(|limit| limit.trim().parse::<u64>().ok()));
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_all_cgroups_above_count_in_both_versions() {
        let root = tempfile::tempdir().expect("a folder");
        let put = |file: &str, text: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
            std::fs::write(path, text).expect("written");
        };
        put("system.slice/memory.max", "4096\n");
        put("system.slice/nova.service/memory.max", "max\n");
        put("memory/a/memory.limit_in_bytes", "1024\n");
        assert_eq!(of_cgroups("0::/system.slice/nova.service\n", root.path()), [4096]);
        assert_eq!(of_cgroups("4:cpu,cpuacct:/a\n3:memory:/a/b\n0::/\n", root.path()), [1024]);
        assert_eq!(of_cgroups("", root.path()), [0; 0]);
    }

    #[test]
    fn a_machine_has_memory_for_connections() {
        assert!(for_connections() > 1 << 20);
    }
}
