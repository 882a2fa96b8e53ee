//! Kills a workload that keeps growing while the node's disk is nearly full.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use nix::unistd::geteuid;
use nova_agent::admin::NodeStatus;
use nova_local::disk::Resource;
use nova_local::home::Home;
use nova_local::{admin, host, records, volume};
use nova_proto::local::Workload;

use crate::lifecycle::{self, State};
use crate::output;

/// Interval between checks of the free space.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time allowed for measuring a workload's shares, which can be as large as a home directory.
const SHARE_SIZE_TIMEOUT: Duration = Duration::from_secs(2);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The guard of one resource. All amounts are in its unit.
struct Guard<'a> {
    home: &'a Home,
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
    /// Its writable layer, log and volumes, and the deleted files that it holds open.
    own: u64,
    /// Its writable shares, if they could be measured.
    shares: Option<u64>,
}

pub(crate) fn run(home: &Home) -> ! {
    let mut guards = Resource::ALL.map(|resource| Guard { home, resource, last: None });
    loop {
        for guard in &mut guards {
            guard.check();
        }
        thread::sleep(CHECK_INTERVAL);
    }
}

impl Guard<'_> {
    fn check(&mut self) {
        let space = self.resource.measure(self.home);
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

        let released = self.resource.adjust_reserve(self.home, space);
        if let Some(last) = &mut self.last {
            last.free += released;
        }
    }

    fn kill_fastest_growing(&mut self, free: u64) {
        let Ok(status) = admin::status(self.home) else { return };
        let mut workloads = records::list(self.home).unwrap_or_default();
        workloads.retain(|workload| !State::new(self.home, &status, workload).is_finished());

        let mut sample = Sample { usage: BTreeMap::new(), free };
        for workload in &workloads {
            let own = self.storage_size(workload) + self.deleted_size(&status, workload);
            sample.usage.insert(workload.pod_uid.clone(), Usage { own, shares: self.share_size(workload) });
        }

        if let Some(last) = &self.last
            && let Some(pod_uid) = sample.culprit_since(last)
            && let Some(workload) = workloads.iter().find(|workload| workload.pod_uid == pod_uid)
        {
            lifecycle::kill_for_space(self.home, workload);
            output::note(&format!("nova: killed {}, which was filling the disk", workload.name));
        }

        self.last = Some(sample);
    }

    /// Measures a workload's writable layer, log and volumes.
    fn storage_size(&self, workload: &Workload) -> u64 {
        // Files of a container can belong to the user's subordinate IDs.
        let Ok(mut du) = host::as_root("du") else { return 0 };
        du.args(["-sx", self.du_unit(), "--"]);
        du.arg(self.home.container_dir(&workload.pod_uid)).args(volume::paths(self.home, workload));

        let report = du.output().map(|output| output.stdout).unwrap_or_default();
        sum_first_column(String::from_utf8_lossy(&report).lines())
    }

    /// Measures a workload's writable shares on the node's disk, unless that takes too long.
    fn share_size(&self, workload: &Workload) -> Option<u64> {
        let device = fs::metadata(self.home.dir()).ok()?.dev();
        let mut shares: Vec<_> = workload.writable_shares().collect();
        shares.retain(|path| fs::metadata(path).is_ok_and(|metadata| metadata.dev() == device));
        if shares.is_empty() {
            return None;
        }

        let mut du = host::as_root("timeout").ok()?;
        du.arg(SHARE_SIZE_TIMEOUT.as_secs().to_string());
        du.args(["du", "-sx", self.du_unit(), "--exclude"]).arg(self.home.dir()).arg("--").args(shares);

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
    fn deleted_size(&self, status: &NodeStatus, workload: &Workload) -> u64 {
        let processes = lifecycle::pod(status, workload).into_iter().flat_map(|pod| &pod.status.pids);
        let writers = processes.filter(|(name, _)| name == "guest" || name == "virtiofsd");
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
    // Only the root of the guest's user namespace can list the descriptors of its other users.
    let mut find = Command::new(if geteuid().is_root() { "find" } else { "nsenter" });
    if !geteuid().is_root() {
        find.args(["--user", "--preserve-credentials", "--target", &pid.to_string(), "find"]);
    }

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
