//! Kills a workload that keeps growing while the node's disk is nearly full.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use nova_local::disk::{self, Resource, Space};
use nova_local::volume;
use nova_local_api::Workload;
use nova_local_repo::Workspace;

use super::entry::Entry;
use super::node::Node;
use super::tracker;

/// Bounds of the interval between checks of the free space. It shrinks as the disk fills.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while no workload is active.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time allowed for measuring a workload's shares, which can be as large as a home directory.
const SHARE_SIZE_TIMEOUT: Duration = Duration::from_secs(2);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The guard of one resource. All amounts are in its unit.
struct Guard<'a> {
    node: &'a Node,
    resource: Resource,
    /// The latest sample since free space fell below the floor.
    last: Option<Sample>,
}

/// A measurement of the running workloads.
struct Sample {
    /// By pod UID.
    usage: BTreeMap<String, Usage>,
    free: u64,
}

/// The storage of one workload.
struct Usage {
    /// Its writable layer, log, workspace and volumes, and the deleted files that it holds open.
    own: u64,
    /// Its writable shares, if they could be measured.
    shares: Option<u64>,
}

/// Starts the guard on a thread of its own, since a measurement can take seconds.
pub(super) fn spawn(node: &Arc<Node>) -> std::io::Result<()> {
    let guarded = Arc::clone(node);
    let thread = thread::Builder::new().name("disk-guard".to_owned()).spawn(move || run(&guarded))?;
    node.disk_guard.get_or_init(|| thread.thread().clone());
    Ok(())
}

fn run(node: &Node) {
    let mut guards = Resource::ALL.map(|resource| Guard { node, resource, last: None });
    loop {
        let has_writers = node.entries().iter().any(|entry| entry.is_active());
        let mut interval = if has_writers { MAX_CHECK_INTERVAL } else { IDLE_CHECK_INTERVAL };

        for guard in &mut guards {
            let space = guard.resource.measure(&node.home);
            guard.check(space);
            if has_writers {
                interval = interval.min(guard.resource.time_until_low(space));
            }
        }

        thread::park_timeout(interval.max(MIN_CHECK_INTERVAL));
    }
}

impl Guard<'_> {
    fn check(&mut self, space: Space) {
        // The least loss that counts. It keeps a full but idle disk from being measured over and over.
        let step = (space.reserve / 16).max(1);

        if !space.is_low() {
            self.last = None;
        } else if let Some(last) = &mut self.last
            && space.free + step > last.free
        {
            last.free = last.free.max(space.free);
        } else {
            self.kill_fastest_growing(space.free);
        }

        let released = self.resource.adjust_reserve(&self.node.home, space);
        if let Some(last) = &mut self.last {
            last.free += released;
        }
    }

    fn kill_fastest_growing(&mut self, free: u64) {
        tracing::debug!(resource = ?self.resource, free, "the disk is low, so measuring the workloads");
        let mut sample = Sample { usage: BTreeMap::new(), free };
        for entry in self.node.entries().iter().filter(|entry| entry.is_active()) {
            let workload = entry.workload();
            let own = self.storage_size(&workload) + self.deleted_size(entry);
            sample.usage.insert(entry.id.clone(), Usage { own, shares: self.share_size(&workload) });
        }

        if let Some(last) = &self.last
            && let Some(entry) = sample.culprit_since(last).and_then(|id| self.node.find(id))
        {
            let _ = disk::create_marker(&self.node.home, &tracker::disk_full_marker(self.node, &entry));
            if self.node.agent.kill(&entry.id).is_ok() {
                tracing::warn!(workload = entry.name, "killed the workload, which was filling the disk");
            }
        }

        self.last = Some(sample);
    }

    /// Measures a workload's writable layer, log, workspace and volumes.
    fn storage_size(&self, workload: &Workload) -> u64 {
        let mut du = Command::new("du");
        du.args(["-sx", self.du_unit(), "--"]);
        du.arg(self.node.home.container_dir(&workload.pod_uid)).args(volume::paths(&self.node.home, workload));
        du.arg(Workspace::new(&self.node.home, workload).dir());

        let report = du.output().map(|output| output.stdout).unwrap_or_default();
        sum_first_column(String::from_utf8_lossy(&report).lines())
    }

    /// Measures a workload's writable shares on the node's disk, unless that takes too long.
    fn share_size(&self, workload: &Workload) -> Option<u64> {
        let device = fs::metadata(self.node.home.dir()).ok()?.dev();
        let mut shares: Vec<_> = workload.writable_shares().collect();
        shares.retain(|path| fs::metadata(path).is_ok_and(|metadata| metadata.dev() == device));
        if shares.is_empty() {
            return None;
        }

        let mut du = Command::new("timeout");
        du.arg(SHARE_SIZE_TIMEOUT.as_secs().to_string());
        du.args(["du", "-sx", self.du_unit(), "--exclude"]).arg(self.node.home.dir()).arg("--").args(shares);

        // du exits with 1 if it could not read some files.
        let output = du.output().ok()?;
        if !matches!(output.status.code(), Some(0 | 1)) {
            return None;
        }
        Some(sum_first_column(String::from_utf8_lossy(&output.stdout).lines()))
    }

    fn du_unit(&self) -> &'static str {
        match self.resource {
            Resource::Bytes => "--block-size=1",
            Resource::Inodes => "--inodes",
        }
    }

    /// Measures the deleted files that a container, or the file servers of a microVM, hold open.
    fn deleted_size(&self, entry: &Entry) -> u64 {
        let processes = entry.pod.get().map(|pod| pod.borrow().pids.clone()).unwrap_or_default();
        let writers = processes.iter().filter(|(name, _)| name == "guest" || name == "virtiofsd");
        let files: BTreeSet<String> = writers.flat_map(|(_, pid)| deleted_files(*pid)).collect();

        match self.resource {
            Resource::Bytes => sum_first_column(files.iter().map(String::as_str)) * BLOCK_BYTES,
            Resource::Inodes => files.len() as u64,
        }
    }
}

impl Sample {
    /// Returns the pod that has grown the most, unless something other than the pods took most of the space.
    fn culprit_since(&self, earlier: &Self) -> Option<&str> {
        let mut growth = BTreeMap::new();
        for (pod_uid, new) in &self.usage {
            let Some(old) = earlier.usage.get(pod_uid) else { continue };
            let shares = new.shares.zip(old.shares).map_or(0, |(new, old)| new.saturating_sub(old));
            growth.insert(pod_uid.as_str(), new.own.saturating_sub(old.own) + shares);
        }

        let loss = earlier.free.saturating_sub(self.free);
        if growth.values().sum::<u64>() <= loss / 2 {
            return None;
        }
        growth.into_iter().max_by_key(|(_, growth)| *growth).map(|(pod_uid, _)| pod_uid)
    }
}

/// Lists the deleted files that `pid` and its descendants have open, as `BLOCKS<tab>DEVICE:INODE`.
fn deleted_files(pid: u32) -> Vec<String> {
    let mut find = Command::new("find");

    // A memfd, such as a guest's memory, is also a file without links.
    find.args(process_tree(pid).iter().map(|pid| format!("/proc/{pid}/fd")));
    find.args(["-lname", "* (deleted)", "!", "-lname", "/memfd:*", "!", "-lname", "/dev/shm/*"]);
    find.args(["-exec", "stat", "--dereference", "--format=%b\t%d:%i", "{}", "+"]);

    let report = find.output().map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&report).lines().map(str::to_owned).collect()
}

fn process_tree(root: u32) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if let Ok(pid) = entry.file_name().to_string_lossy().parse()
            && let Some(parent) = parent_of(pid)
        {
            children.entry(parent).or_default().push(pid);
        }
    }

    let mut found = Vec::new();
    let mut pending = vec![root];
    while let Some(pid) = pending.pop() {
        found.push(pid);
        pending.extend(children.remove(&pid).unwrap_or_default());
    }

    found
}

fn parent_of(pid: u32) -> Option<u32> {
    // A process chooses its name, which need not be UTF-8.
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    String::from_utf8_lossy(&status).lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok())
}

fn sum_first_column<'a>(lines: impl Iterator<Item = &'a str>) -> u64 {
    lines.filter_map(|line| line.split('\t').next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(db: u64, job: u64, free: u64) -> Sample {
        let usage = [("db", db), ("job", job)].map(|(name, own)| (name.to_owned(), Usage { own, shares: None }));
        Sample { usage: usage.into(), free }
    }

    #[test]
    fn blames_only_growth_that_explains_the_loss() {
        let earlier = sample(500, 0, 100);
        assert_eq!(sample(510, 80, 10).culprit_since(&earlier), Some("job"));
        assert_eq!(sample(510, 0, 10).culprit_since(&earlier), None);
    }
}
