//! Leak detection: compares the resources of the idle node before and after a run.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::lab::files::WORKLOADS;
use crate::lab::instance::SupervisorInstance;
use crate::lab::node::LabNode;
use crate::lab::spawn::{command, run};
use crate::lab::wait_for;

/// Time allowed for supervisors to serve and guests to connect on a busy machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Length of baseline sampling. It spans several of the relays' 2 s supervisor probes.
const BASELINE_DURATION: Duration = Duration::from_secs(8);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);
/// Bytes that stay charged to an idle endpoint, because its connections have grown the supervisor's tables and caches.
const MAX_RETAINED_MEMORY: u64 = 1 << 20;

/// Resource counts, by name.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct ResourceSnapshot {
    /// Counts that may shrink but not grow: descriptors, connections, connection memory and processes.
    bounded: BTreeMap<String, u64>,
    /// Counts that must not change: routes, endpoint stages and guest link files.
    exact: BTreeMap<String, u64>,
}

impl ResourceSnapshot {
    /// Takes a baseline of the idle node. Uses the median of several samples because health checks come and go.
    pub(super) fn baseline(node: &LabNode) -> anyhow::Result<Self> {
        wait_for("all guests are connected to all supervisors", SETTLE_TIMEOUT, || {
            for slot in 0..node.supervisors.len() {
                let response = admin_query(node, slot, "endpoints")?;
                let endpoints = response.as_array().context("endpoints")?;
                // Each guest keeps one connection open.
                let is_connected = |row: &Value| row["stage"] == "serving" && row["connections"].as_u64() > Some(0);
                let all_connected = endpoints.len() == WORKLOADS.len() && endpoints.iter().all(is_connected);
                ensure!(all_connected, "supervisor {slot} has {endpoints:?}");
            }
            Ok(())
        })?;

        let start = Instant::now();
        let mut samples = Vec::new();
        while start.elapsed() < BASELINE_DURATION {
            samples.push(Self::capture(node, &node.supervisors)?);
            std::thread::sleep(SAMPLE_INTERVAL);
        }

        let median = |name: &String| {
            let count = |sample: &Self| sample.bounded.get(name).copied().unwrap_or_default();
            let mut counts: Vec<u64> = samples.iter().map(count).collect();
            counts.sort_unstable();
            (name.clone(), counts[counts.len() / 2])
        };

        let bounded = samples.iter().flat_map(|sample| sample.bounded.keys()).map(median).collect();
        let exact = samples.pop().context("no samples were taken")?.exact;
        Ok(Self { bounded, exact })
    }

    /// Samples the current resource counts.
    pub(super) fn capture(node: &LabNode, supervisors: &[SupervisorInstance]) -> anyhow::Result<Self> {
        let mut snapshot = Self::default();
        for (slot, instance) in supervisors.iter().enumerate() {
            let pid = instance.pid().context("supervisor is not running")?;
            snapshot.add_descriptors(pid)?;
            snapshot.add_connections(node, slot)?;
        }

        let routes = run(&mut command(node.net.node, ["ip", "-o", "route", "show", "table", "local"])?)?;
        for route in String::from_utf8_lossy(&routes.stdout).lines() {
            add(&mut snapshot.exact, format!("route {}", route.trim_end()), 1);
        }

        snapshot.add_files(&node.run_dir.join("pods"))?;
        snapshot.add_processes()?;
        Ok(snapshot)
    }

    /// Describes each difference from `before` that indicates a leak.
    pub(super) fn leaks_since(&self, before: &Self) -> Vec<String> {
        let count = |counts: &BTreeMap<String, u64>, name: &str| counts.get(name).copied().unwrap_or_default();
        let allowance = |name: &str| if name.starts_with("memory of ") { MAX_RETAINED_MEMORY } else { 0 };

        let grown = self.bounded.iter().filter(|(name, now)| **now > count(&before.bounded, name) + allowance(name));
        let grown = grown.map(|(name, now)| format!("{name}: {now}, was {}", count(&before.bounded, name)));
        let names = self.exact.keys().chain(before.exact.keys().filter(|name| !self.exact.contains_key(*name)));
        let changed = names.filter(|name| count(&self.exact, name) != count(&before.exact, name));
        let changed =
            changed.map(|name| format!("{name}: {}, was {}", count(&self.exact, name), count(&before.exact, name)));
        grown.chain(changed).collect()
    }

    /// Sums descriptors over all instances, because a guest's persistent connection may have moved between them.
    fn add_descriptors(&mut self, pid: u32) -> anyhow::Result<()> {
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
            // The descriptor may have been closed since the directory was read.
            let Ok(target) = fs::read_link(entry.path()) else { continue };
            let target = target.display().to_string();
            let kind = target.split(":[").next().unwrap_or_default();

            // The supervisor's only pipes are inherited from the lab.
            if kind != "pipe" {
                add(&mut self.bounded, format!("descriptors of {kind}"), 1);
            }
        }
        Ok(())
    }

    fn add_connections(&mut self, node: &LabNode, slot: usize) -> anyhow::Result<()> {
        let open = admin_query(node, slot, "connections")?.as_array().map_or(0, Vec::len);
        add(&mut self.bounded, "calls".to_owned(), open as u64);

        for endpoint in admin_query(node, slot, "endpoints")?.as_array().context("endpoints")? {
            let pod = endpoint["pod_uid"].as_str();
            let stage = endpoint["stage"].as_str();
            let pod = pod.unwrap_or_default();
            let stage = stage.unwrap_or_default();
            add(&mut self.exact, format!("{pod} at supervisor {slot} is {stage}"), 1);

            for field in ["connections", "memory"] {
                add(&mut self.bounded, format!("{field} of {pod}"), endpoint[field].as_u64().context(field)?);
            }
        }

        Ok(())
    }

    fn add_files(&mut self, dir: &Path) -> anyhow::Result<()> {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            add(&mut self.exact, path.display().to_string(), 1);
            if path.is_dir() {
                self.add_files(&path)?;
            }
        }
        Ok(())
    }

    fn add_processes(&mut self) -> anyhow::Result<()> {
        for entry in fs::read_dir("/proc")?.flatten() {
            // Skip entries that are not processes or have already exited.
            let Ok(stat) = fs::read_to_string(entry.path().join("stat")) else { continue };
            let Some((name, fields)) = stat.rsplit_once(") ") else { continue };
            // Ignore zombies: orphans are reparented to the lab, which does not reap them.
            if !fields.starts_with('Z') {
                add(&mut self.bounded, format!("process {}", name.split_once('(').map_or(name, |(_, name)| name)), 1);
            }
        }
        Ok(())
    }
}

/// Returns the supervisors' sockets as `ss` prints them, one per line.
pub(super) fn list_sockets(node: &LabNode) -> anyhow::Result<String> {
    let output = run(&mut command(node.net.node, ["ss", "--all", "--numeric", "--options", "--processes"])?)?;
    let table = String::from_utf8_lossy(&output.stdout);

    let rows = table.lines().filter(|row| row.contains("nova-supervisor"));
    let rows: Vec<_> = rows.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    Ok(rows.join("\n"))
}

/// Removes the sockets that killed supervisors left for the addresses of removed pods. There is at most one for each
/// address and instance, because the next pod with that address replaces it.
pub(super) fn remove_dead_sockets(node: &LabNode) -> anyhow::Result<()> {
    for entry in fs::read_dir(node.run_dir.join("pods/.supervisor"))? {
        let entry = entry?;
        let is_permanent = WORKLOADS.iter().any(|workload| entry.file_name().to_string_lossy().contains(workload.ip));
        if is_permanent || !entry.file_type()?.is_socket() {
            continue;
        }

        // A live stream socket rejects this with EPROTOTYPE.
        let probe = UnixDatagram::unbound()?.connect(entry.path());
        if probe.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Runs an admin command against the supervisor in `slot` and returns its JSON output.
pub(super) fn admin_query(node: &LabNode, slot: usize, subcommand: &str) -> anyhow::Result<Value> {
    let output = run(admin_command(node, slot, subcommand).arg("--json"))?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Prepares an admin command for the supervisor in `slot`.
pub(super) fn admin_command(node: &LabNode, slot: usize, subcommand: &str) -> Command {
    let dir = node.run_dir.join(if slot == 0 { "node" } else { "node-b" });
    let mut command = Command::new(node.artifacts.binary("nova-supervisor"));
    command.args([subcommand, "--socket"]).arg(dir.join("admin.sock"));
    command
}

fn add(counts: &mut BTreeMap<String, u64>, name: String, count: u64) {
    *counts.entry(name).or_default() += count;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_leaks_and_missing_routes() {
        let snapshot = |sockets, routes: &[&str]| {
            let mut snapshot = ResourceSnapshot::default();
            add(&mut snapshot.bounded, "sockets".to_owned(), sockets);
            routes.iter().for_each(|route| add(&mut snapshot.exact, (*route).to_owned(), 1));
            snapshot
        };

        let before = snapshot(5, &["a", "b"]);
        assert!(snapshot(4, &["a", "b"]).leaks_since(&before).is_empty());
        assert_eq!(snapshot(6, &["a", "b"]).leaks_since(&before), ["sockets: 6, was 5"]);
        assert_eq!(snapshot(5, &["b", "c"]).leaks_since(&before), ["c: 1, was 0", "a: 0, was 1"]);
    }
}
