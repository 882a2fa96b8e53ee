//! Returns a microVM's unused memory and disk space to the host.

use std::convert::Infallible;
use std::fs;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use super::cgroup;

const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The CPU time in one interval up to which a container is idle. It leaves room for timers and health checks.
const MAX_IDLE_CPU_TIME: Duration = Duration::from_millis(600);
/// The page cache that an idle container keeps for its programs, in bytes.
const KEPT_CACHE: u64 = 128 << 20;

/// Time without disk requests after which ext4 has no more discards queued.
const QUIET_INTERVAL: Duration = Duration::from_millis(4);
/// Bounds the delay of the container's exit.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(3);

/// Shrinks the page cache whenever the container is idle.
///
/// The balloon reports only free pages, so the cache would otherwise grow to the size of the VM and stay there. The
/// host caches the same files, and unlike guest memory it can evict them.
pub(super) async fn drop_idle_cache() -> Infallible {
    loop {
        let before = cgroup::cpu_time();
        tokio::time::sleep(IDLE_INTERVAL).await;

        let is_idle = cgroup::cpu_time().saturating_sub(before) <= MAX_IDLE_CPU_TIME;
        let excess = cgroup::page_cache().saturating_sub(KEPT_CACHE);
        if is_idle && excess > 0 {
            // Fails if the kernel evicts less.
            let _ = spawn_blocking(move || cgroup::reclaim(excess)).await;
        }
    }
}

/// Blocks until the disks are quiet. ext4 discards freed blocks in the background after a sync, and abandons that when
/// it is unmounted. `FITRIM` would visit all block groups of each disk at every exit.
pub(super) fn wait_for_discards() {
    let deadline = Instant::now() + DISCARD_TIMEOUT;
    while Instant::now() < deadline {
        let before = disk_statistics();
        std::thread::sleep(QUIET_INTERVAL);

        if disk_statistics() == before && !before.lines().any(has_requests_in_flight) {
            return;
        }
    }
}

fn disk_statistics() -> String {
    fs::read_to_string("/proc/diskstats").unwrap_or_default()
}

/// See `Documentation/ABI/testing/procfs-diskstats` in Linux.
fn has_requests_in_flight(line: &str) -> bool {
    line.split_whitespace().nth(11).is_some_and(|count| count != "0")
}
