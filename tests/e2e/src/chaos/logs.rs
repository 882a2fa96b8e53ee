//! The audit logs of all instances, as far as the books need them.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::lab::node::Node;
use crate::lab::spawn::run;

/// A line of an audit log.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Line {
    pub(super) kind: String,
    pub(super) decision_id: String,
    pub(super) direction: String,
    pub(super) workload: String,
    pub(super) src: String,
    pub(super) dest_host: String,
    pub(super) path: String,
    pub(super) verdict: String,
    pub(super) status: u16,
    pub(super) bytes_in: u64,
    pub(super) count: u64,
}

/// The lines of each instance, by slot.
pub(super) struct Logs {
    pub(super) of: Vec<Vec<Line>>,
    /// Lines that a process was killed in the middle of.
    pub(super) broken: usize,
}

/// What the log says of a request in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Said {
    /// It was sent to the other side.
    pub(super) sent: bool,
    /// It was refused, and its caller got an answer that says so.
    pub(super) refused: bool,
}

impl Logs {
    pub(super) fn read(node: &Node) -> anyhow::Result<Self> {
        let mut logs = Self { of: Vec::new(), broken: 0 };
        for instance in &node.supervisors {
            let path = instance.dir.join("audit.jsonl");
            let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
            let (mut lines, all) = (Vec::new(), text.lines().filter(|line| !line.is_empty()));
            for line in all {
                match serde_json::from_str(line) {
                    Ok(line) => lines.push(line),
                    Err(_) => logs.broken += 1,
                }
            }
            ensure!(!lines.is_empty(), "{} has no lines", path.display());
            logs.of.push(lines);
        }
        Ok(logs)
    }

    /// What `audit verify` finds wrong with them.
    pub(super) fn changed(node: &Node, supervisor: &Path) -> Vec<String> {
        let verified = node.supervisors.iter().map(|instance| {
            run(Command::new(supervisor).args(["audit", "verify"]).arg(instance.dir.join("audit.jsonl")))
        });
        verified.filter_map(|outcome| outcome.err().map(|error| format!("{error:#}"))).collect()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Line> {
        self.of.iter().flatten()
    }

    /// What is said of requests, by direction, workload and path.
    pub(super) fn requests(&self) -> HashMap<(&str, &str, &str), Said> {
        let mut all = HashMap::<_, Said>::new();
        for line in self.all().filter(|line| line.kind == "request") {
            let said = all.entry((line.direction.as_str(), line.workload.as_str(), line.path.as_str())).or_default();
            said.sent |= line.verdict == "allow" || line.verdict == "error";
            said.refused |= line.verdict == "deny" && line.status != 0;
        }
        all
    }
}
