//! Checks a run while it is in progress, so that neither the journal nor the audit logs need to be kept whole.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::ensure;

use super::clients::Journal;
use super::context::{ChaosContext, Mode};
use super::invariants::Ledger;
use super::logs::{AuditLog, LineCursor};
use super::outcomes::OutcomeChecker;
use super::report::{AuditCounts, Findings};
use crate::lab::files;
use crate::lab::instance::SupervisorInstance;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Time after the end of a call in which its records and its delivery may still appear. A later one is a violation.
const SETTLE_MS: u64 = 30_000;
/// Number of times that the logs are copied after a problem. Each copy can have hundreds of megabytes.
const MAX_COPIES: usize = 5;

/// Reads everything that a run produces, and checks the calls that have settled.
pub(super) struct Verifier<'a> {
    context: &'a ChaosContext<'a>,
    ledger: Ledger<'a>,
    /// The audit logs, by slot.
    logs: Vec<AuditLog>,
    /// The position in the records of the external upstream.
    upstream: LineCursor,
    /// The directory to which logs are copied after a problem.
    keep_dir: Option<PathBuf>,
    copies: usize,
    findings: Findings,
    pub(super) audit: AuditCounts,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(
        context: &'a ChaosContext<'a>,
        instances: &[SupervisorInstance],
        keep_dir: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        let node = context.node;
        let supervisor = node.artifacts.binary("nova-supervisor");
        let secret = std::fs::read_to_string(files::credential_path(&node.run_dir.join("node")))?;

        Ok(Self {
            context,
            ledger: Ledger::new(context.history, format!("Bearer {secret}")),
            logs: instances.iter().map(|instance| AuditLog::new(&instance.dir, &supervisor)).collect(),
            upstream: LineCursor::default(),
            keep_dir,
            copies: 0,
            findings: Findings::default(),
            audit: AuditCounts::default(),
        })
    }

    /// Checks calls as they settle, until the deadline.
    pub(super) fn run(&mut self) -> anyhow::Result<()> {
        let mut next_progress = Instant::now() + PROGRESS_INTERVAL;

        while Instant::now() < self.context.deadline {
            std::thread::sleep(POLL_INTERVAL);
            self.check_settled()?;

            if self.context.mode == Mode::Soak && Instant::now() >= next_progress {
                self.print_progress();
                next_progress += PROGRESS_INTERVAL;
            }
        }

        Ok(())
    }

    /// Returns the findings of the whole run. It can be called again if the last records may still be missing.
    pub(super) fn check_rest(&mut self) -> anyhow::Result<Findings> {
        self.read()?;
        ensure!(self.audit.records > 0, "the audit logs have no records");

        let journal = self.context.journal();
        let mut findings = self.findings.clone();
        self.check(&journal, &mut findings);

        OutcomeChecker { history: self.context.history, findings: &mut findings }.check_coverage();
        self.ledger.check_totals(&journal, &mut findings);
        findings.records.append(self.logs.iter().filter_map(AuditLog::verify_current).collect());
        Ok(findings)
    }

    /// Copies the audit logs that have not been deleted, and the logs of the daemons.
    pub(super) fn keep_logs(&self, name: &str) -> anyhow::Result<()> {
        let Some(keep_dir) = &self.keep_dir else { return Ok(()) };
        let dir = keep_dir.join(name);

        for (slot, log) in self.logs.iter().enumerate() {
            log.copy_to(&dir.join(format!("supervisor-{slot}")))?;
        }
        copy_files(&self.context.node.run_dir.join("logs"), &dir)?;

        eprintln!("\nkept the logs in {}", dir.display());
        Ok(())
    }

    fn check_settled(&mut self) -> anyhow::Result<()> {
        let problems_before = self.findings.problem_count();

        // Taken before the deliveries, so that all up to this time are among them.
        let settled_ms = self.context.collected_ms().saturating_sub(SETTLE_MS);
        self.read()?;

        let settled = self.context.journal().take_before(settled_ms);
        let mut findings = std::mem::take(&mut self.findings);
        self.check(&settled, &mut findings);
        self.findings = findings;
        self.ledger.forget(&settled);

        if self.findings.problem_count() > problems_before && self.copies < MAX_COPIES {
            self.copies += 1;
            self.keep_logs(&format!("problem-{}", self.copies))?;
        }

        // A round that has not settled can have records from before `settled_ms`.
        self.logs.iter_mut().try_for_each(|log| log.delete_before(settled_ms.saturating_sub(SETTLE_MS)))
    }

    fn check(&self, journal: &Journal, findings: &mut Findings) {
        OutcomeChecker { history: self.context.history, findings }.check(journal);
        self.ledger.check(journal, findings);
    }

    /// Adds the new records and deliveries to the ledger.
    fn read(&mut self) -> anyhow::Result<()> {
        for (slot, log) in self.logs.iter_mut().enumerate() {
            let update = log.read()?;
            self.audit.rotated_files += update.rotations;
            self.findings.records.append(update.chain_errors.into_iter().collect());

            for line in update.lines.lines().filter(|line| !line.is_empty()) {
                self.audit.records += 1;
                self.ledger.add_line(slot, line)?;
            }
        }

        let upstream_records = File::open(self.context.node.external.records_path("stripe"))?;
        for line in self.upstream.read(upstream_records)?.lines() {
            self.ledger.add_delivery(serde_json::from_str(line)?);
        }

        for delivery in self.context.take_deliveries() {
            self.ledger.add_delivery(delivery);
        }
        Ok(())
    }

    fn print_progress(&self) {
        let minutes_left = self.context.deadline.saturating_duration_since(Instant::now()).as_secs() / 60;
        let succeeded: u64 = self.findings.calls.succeeded.values().sum();
        let explained: u64 = self.findings.calls.failed.values().sum();
        let problems = self.findings.problem_count();

        eprint!("\n{minutes_left} min left: {succeeded} succeeded, {explained} failed by a fault, {problems} problems");
    }
}

fn copy_files(from: &Path, to: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        std::fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}
