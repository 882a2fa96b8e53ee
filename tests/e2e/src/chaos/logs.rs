//! Loads the audit logs of all supervisor instances for invariant checking.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::lab::node::LabNode;
use crate::lab::spawn::run;

/// The fields of an audit record that the checks use.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct AuditRecord {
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

/// The audit records of each instance, indexed by slot.
pub(super) struct AuditLogs {
    pub(super) by_slot: Vec<Vec<AuditRecord>>,
    /// Number of unparsable lines, as left by a kill during a write.
    pub(super) truncated: usize,
}

/// The audited outcome of a request in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct AuditedOutcome {
    /// Number of records.
    pub(super) records: usize,
    /// An attempt was allowed and sent.
    pub(super) allowed: bool,
    /// An attempt was allowed, and may have failed before or after it was sent.
    pub(super) forwarded: bool,
    /// An attempt was denied with an error response.
    pub(super) denied: bool,
}

impl AuditLogs {
    pub(super) fn read(node: &LabNode) -> anyhow::Result<Self> {
        let mut logs = Self { by_slot: Vec::new(), truncated: 0 };
        for instance in &node.supervisors {
            let mut records = Vec::new();
            for path in log_files(&instance.dir)? {
                let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
                for line in text.lines().filter(|line| !line.is_empty()) {
                    match serde_json::from_str(line) {
                        Ok(record) => records.push(record),
                        Err(_) => logs.truncated += 1,
                    }
                }
            }

            ensure!(!records.is_empty(), "{} has no records", instance.dir.display());
            logs.by_slot.push(records);
        }

        Ok(logs)
    }

    /// Runs `audit verify` on each log and returns the failures.
    pub(super) fn verify_chains(node: &LabNode, supervisor: &Path) -> Vec<String> {
        let results = node.supervisors.iter().map(|instance| {
            run(Command::new(supervisor).args(["audit", "verify"]).arg(instance.dir.join("audit.jsonl")))
        });
        results.filter_map(|outcome| outcome.err().map(|error| format!("{error:#}"))).collect()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &AuditRecord> {
        self.by_slot.iter().flatten()
    }

    /// Returns the outcome of each request, keyed by direction, workload and path.
    pub(super) fn request_outcomes(&self) -> HashMap<(&str, &str, &str), AuditedOutcome> {
        let mut outcomes = HashMap::<_, AuditedOutcome>::new();
        for record in self.records().filter(|record| record.kind == "request") {
            let outcome = outcomes
                .entry((record.direction.as_str(), record.workload.as_str(), record.path.as_str()))
                .or_default();
            outcome.records += 1;
            outcome.allowed |= record.verdict == "allow";
            outcome.forwarded |= record.verdict == "allow" || record.verdict == "error";
            outcome.denied |= record.verdict == "deny" && record.status != 0;
        }

        outcomes
    }
}

/// Returns the files of the audit log in `dir`, oldest first.
fn log_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("audit.jsonl-") {
            paths.push(entry.path());
        }
    }

    paths.sort();
    paths.push(dir.join("audit.jsonl"));
    Ok(paths)
}
