//! What a node has while nobody calls: counted before and afterwards, it says what was left behind.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::lab::files::WORKLOADS;
use crate::lab::node::LabNode;
use crate::lab::spawn::{command, run};
use crate::lab::wait_for;

/// For supervisors to serve and guests to find them, on a busy machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long is looked at it: relays look for a supervisor every two seconds.
const BASELINE_DURATION: Duration = Duration::from_secs(8);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);

/// Numbers of things, by name.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct ResourceSnapshot {
    /// May be fewer at another time: descriptors, connections, their memory, processes.
    bounded: BTreeMap<String, u64>,
    /// Must be the same: routes, and files of the guests' links.
    exact: BTreeMap<String, u64>,
}

impl ResourceSnapshot {
    /// What it has when nothing goes on. Health checks come and go, so what is there most of the time counts.
    pub(super) fn baseline(node: &LabNode) -> anyhow::Result<Self> {
        wait_for("all guests have found all supervisors", SETTLE_TIMEOUT, || {
            for slot in 0..node.supervisors.len() {
                let response = admin_query(node, slot, "endpoints")?;
                let endpoints = response.as_array().context("endpoints")?;
                // A guest keeps a connection open.
                let is_connected = |row: &Value| row["stage"] == "serving" && row["connections"].as_u64() > Some(0);
                let all_connected = endpoints.len() == WORKLOADS.len() && endpoints.iter().all(is_connected);
                ensure!(all_connected, "supervisor {slot} has {endpoints:?}");
            }
            Ok(())
        })?;
        let (start, mut samples) = (Instant::now(), Vec::new());
        while start.elapsed() < BASELINE_DURATION {
            samples.push(Self::capture(node)?);
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        let median = |name: &String| {
            let count = |sample: &Self| sample.bounded.get(name).copied().unwrap_or_default();
            let mut counts: Vec<u64> = samples.iter().map(count).collect();
            counts.sort_unstable();
            (name.clone(), counts[counts.len() / 2])
        };
        let bounded = samples.iter().flat_map(|sample| sample.bounded.keys()).map(median).collect();
        let exact = samples.pop().context("nobody looked")?.exact;
        Ok(Self { bounded, exact })
    }

    /// What it has now.
    pub(super) fn capture(node: &LabNode) -> anyhow::Result<Self> {
        let mut snapshot = Self::default();
        for (slot, instance) in node.supervisors.iter().enumerate() {
            let pid = instance.pid().context("a supervisor that does not run")?;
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

    /// What is otherwise than `before`, in words.
    pub(super) fn leaks_since(&self, before: &Self) -> Vec<String> {
        let count = |counts: &BTreeMap<String, u64>, name: &str| counts.get(name).copied().unwrap_or_default();
        let grown = self.bounded.iter().filter(|(name, now)| **now > count(&before.bounded, name));
        let grown = grown.map(|(name, now)| format!("{name}: {now}, and {} before", count(&before.bounded, name)));
        let names = self.exact.keys().chain(before.exact.keys().filter(|name| !self.exact.contains_key(*name)));
        let changed = names.filter(|name| count(&self.exact, name) != count(&before.exact, name));
        let changed =
            changed.map(|name| format!("{name}: {}, and {} before", count(&self.exact, name), count(&before.exact, name)));
        grown.chain(changed).collect()
    }

    /// Of all instances together: what a guest keeps open may have moved from one to the other.
    fn add_descriptors(&mut self, pid: u32) -> anyhow::Result<()> {
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
            // One that was closed meanwhile is none.
            let Ok(target) = fs::read_link(entry.path()) else { continue };
            let target = target.display().to_string();
            let kind = target.split(":[").next().unwrap_or_default();
            // It has none but those that it inherits from the lab.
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
            let (pod, stage) = (endpoint["pod_uid"].as_str(), endpoint["stage"].as_str());
            let (pod, stage) = (pod.unwrap_or_default(), stage.unwrap_or_default());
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
            // Others have ended meanwhile, or are no processes.
            let Ok(stat) = fs::read_to_string(entry.path().join("stat")) else { continue };
            let Some((name, fields)) = stat.rsplit_once(") ") else { continue };
            // One that has ended is kept for its parent. Who lost his own has the lab for it, which asks for nobody.
            if !fields.starts_with('Z') {
                add(&mut self.bounded, format!("process {}", name.split_once('(').map_or(name, |(_, name)| name)), 1);
            }
        }
        Ok(())
    }
}

/// What an instance of the supervisor answers to an operator.
pub(super) fn admin_query(node: &LabNode, slot: usize, subcommand: &str) -> anyhow::Result<Value> {
    let dir = node.run_dir.join(if slot == 0 { "node" } else { "node-b" });
    let mut command = Command::new(node.artifacts.binary("nova-supervisor"));
    command.args([subcommand, "--json", "--socket"]).arg(dir.join("admin.sock"));
    Ok(serde_json::from_slice(&run(&mut command)?.stdout)?)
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
        assert_eq!(snapshot(6, &["a", "b"]).leaks_since(&before), ["sockets: 6, and 5 before"]);
        assert_eq!(snapshot(5, &["b", "c"]).leaks_since(&before), ["c: 1, and 0 before", "a: 0, and 1 before"]);
    }
}
