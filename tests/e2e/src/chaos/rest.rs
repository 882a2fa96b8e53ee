//! What a node has while nobody calls: counted before and afterwards, it says what was left behind.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::lab::files::WORKLOADS;
use crate::lab::node::Node;
use crate::lab::spawn::{command, run};
use crate::lab::wait_for;

/// For supervisors to serve and guests to find them, on a busy machine.
const SETTLED: Duration = Duration::from_secs(60);
/// How long is looked at it: relays look for a supervisor every two seconds.
const IDLE: Duration = Duration::from_secs(8);
const POLL: Duration = Duration::from_millis(300);

/// Numbers of things, by name.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Rest {
    /// May be fewer at another time: descriptors, connections, their memory, processes.
    most: BTreeMap<String, u64>,
    /// Must be the same: routes, and files of the guests' links.
    same: BTreeMap<String, u64>,
}

impl Rest {
    /// What it has when nothing goes on. Health checks come and go, so what is there most of the time counts.
    pub(super) fn of_idle(node: &Node) -> anyhow::Result<Self> {
        wait_for("all guests have found all supervisors", SETTLED, || {
            for slot in 0..node.supervisors.len() {
                let answer = ask(node, slot, "endpoints")?;
                let endpoints = answer.as_array().context("endpoints")?;
                // A guest keeps a connection open.
                let is_found = |row: &Value| row["stage"] == "serving" && row["connections"].as_u64() > Some(0);
                let is_done = endpoints.len() == WORKLOADS.len() && endpoints.iter().all(is_found);
                ensure!(is_done, "supervisor {slot} has {endpoints:?}");
            }
            Ok(())
        })?;
        let (start, mut looks) = (Instant::now(), Vec::new());
        while start.elapsed() < IDLE {
            looks.push(Self::of(node)?);
            std::thread::sleep(POLL);
        }
        let usual = |name: &String| {
            let count = |look: &Self| look.most.get(name).copied().unwrap_or_default();
            let mut counts: Vec<u64> = looks.iter().map(count).collect();
            counts.sort_unstable();
            (name.clone(), counts[counts.len() / 2])
        };
        let most = looks.iter().flat_map(|look| look.most.keys()).map(usual).collect();
        let same = looks.pop().context("nobody looked")?.same;
        Ok(Self { most, same })
    }

    /// What it has now.
    pub(super) fn of(node: &Node) -> anyhow::Result<Self> {
        let mut rest = Self::default();
        for (slot, instance) in node.supervisors.iter().enumerate() {
            let pid = instance.pid().context("a supervisor that does not run")?;
            rest.add_descriptors(pid)?;
            rest.add_connections(node, slot)?;
        }
        let routes = run(&mut command(node.net.node, ["ip", "-o", "route", "show", "table", "local"])?)?;
        for route in String::from_utf8_lossy(&routes.stdout).lines() {
            add(&mut rest.same, format!("route {}", route.trim_end()), 1);
        }
        rest.add_files(&node.run.join("pods"))?;
        rest.add_processes()?;
        Ok(rest)
    }

    /// What is otherwise than `before`, in words.
    pub(super) fn differs_from(&self, before: &Self) -> Vec<String> {
        let count = |all: &BTreeMap<String, u64>, name: &str| all.get(name).copied().unwrap_or_default();
        let more = self.most.iter().filter(|(name, now)| **now > count(&before.most, name));
        let more = more.map(|(name, now)| format!("{name}: {now}, and {} before", count(&before.most, name)));
        let names = self.same.keys().chain(before.same.keys().filter(|name| !self.same.contains_key(*name)));
        let other = names.filter(|name| count(&self.same, name) != count(&before.same, name));
        let other =
            other.map(|name| format!("{name}: {}, and {} before", count(&self.same, name), count(&before.same, name)));
        more.chain(other).collect()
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
                add(&mut self.most, format!("descriptors of {kind}"), 1);
            }
        }
        Ok(())
    }

    fn add_connections(&mut self, node: &Node, slot: usize) -> anyhow::Result<()> {
        let open = ask(node, slot, "connections")?.as_array().map_or(0, Vec::len);
        add(&mut self.most, "calls".to_owned(), open as u64);
        for endpoint in ask(node, slot, "endpoints")?.as_array().context("endpoints")? {
            let (pod, stage) = (endpoint["pod_uid"].as_str(), endpoint["stage"].as_str());
            let (pod, stage) = (pod.unwrap_or_default(), stage.unwrap_or_default());
            add(&mut self.same, format!("{pod} at supervisor {slot} is {stage}"), 1);
            for what in ["connections", "memory"] {
                add(&mut self.most, format!("{what} of {pod}"), endpoint[what].as_u64().context(what)?);
            }
        }
        Ok(())
    }

    fn add_files(&mut self, folder: &Path) -> anyhow::Result<()> {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            add(&mut self.same, path.display().to_string(), 1);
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
            let Some((name, behind)) = stat.rsplit_once(") ") else { continue };
            // One that has ended is kept for its parent. Who lost his own has the lab for it, which asks for nobody.
            if !behind.starts_with('Z') {
                add(&mut self.most, format!("process {}", name.split_once('(').map_or(name, |(_, name)| name)), 1);
            }
        }
        Ok(())
    }
}

/// What an instance of the supervisor answers to an operator.
pub(super) fn ask(node: &Node, slot: usize, question: &str) -> anyhow::Result<Value> {
    let folder = node.run.join(if slot == 0 { "node" } else { "node-b" });
    let mut command = Command::new(node.stage.host("nova-supervisor"));
    command.args([question, "--json", "--socket"]).arg(folder.join("admin.sock"));
    Ok(serde_json::from_slice(&run(&mut command)?.stdout)?)
}

fn add(all: &mut BTreeMap<String, u64>, name: String, count: u64) {
    *all.entry(name).or_default() += count;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_there_before_is_left_and_routes_must_not_be_missing() {
        let rest = |sockets, routes: &[&str]| {
            let mut rest = Rest::default();
            add(&mut rest.most, "sockets".to_owned(), sockets);
            routes.iter().for_each(|route| add(&mut rest.same, (*route).to_owned(), 1));
            rest
        };
        let before = rest(5, &["a", "b"]);
        assert!(rest(4, &["a", "b"]).differs_from(&before).is_empty());
        assert_eq!(rest(6, &["a", "b"]).differs_from(&before), ["sockets: 6, and 5 before"]);
        assert_eq!(rest(5, &["b", "c"]).differs_from(&before), ["c: 1, and 0 before", "a: 0, and 1 before"]);
    }
}
