//! The evidence report, as Markdown, JSON or a summary for the terminal.

use std::fmt;

use serde::Serialize;

use crate::bench::StartCost;
use crate::fuzz::FuzzResult;
use crate::saved::{Provenance, Saved};
use crate::soak::Soak;

const INTRODUCTION: &str = "\
`cargo xtask evidence` generated this report; see [Testing](../contributing/testing.md#security-evidence). It covers
the claims of the [threat model](threat-model.md) on one machine, and is not an independent audit.
Tests use the debug build. To repeat one, pass its name to `cargo xtask test --all`.";

const COVERAGE_NOTE: &str = "\
Coverage is that of the minimized corpus, over whole files, including the code that a target does not call.
`http1_paths` also sends each input through two real supervisors, whose coverage is not measured.";

/// The results of one run. `Display` renders Markdown.
#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) environment: Environment,
    pub(super) items: Vec<ItemResult>,
    pub(super) cost: Option<StartCost>,
    pub(super) short_fuzzing: Vec<FuzzResult>,
    pub(super) long_fuzzing: Vec<Saved<FuzzResult>>,
    pub(super) soak: Option<Saved<Soak>>,
}

#[derive(Default, Serialize)]
pub(super) struct Environment {
    #[serde(flatten)]
    pub(super) provenance: Provenance,
    pub(super) qemu: Option<String>,
    pub(super) guest_kernel: Option<String>,
}

#[derive(Serialize)]
pub(super) struct ItemResult {
    pub(super) number: u8,
    pub(super) title: String,
    pub(super) claim: String,
    pub(super) checks: Vec<CheckResult>,
    /// Evidence that no check provides, with the reason.
    pub(super) not_run: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct CheckResult {
    pub(super) what: String,
    /// Substrings of the tests' names.
    pub(super) tests: Vec<String>,
    pub(super) status: Status,
    pub(super) detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Status {
    Failed,
    Passed,
    /// A benchmark completed. It has no threshold.
    Measured,
    NotRun,
}

impl Report {
    pub(super) fn has_failures(&self) -> bool {
        self.items.iter().any(|item| item.count(Status::Failed) > 0)
    }

    /// Returns one line per item.
    pub(super) fn summary(&self) -> String {
        let line = |item: &ItemResult| format!("{} {:40} {}", item.number, item.title, item.tally());
        self.items.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn write_fuzzing(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.long_fuzzing.is_empty() || !self.short_fuzzing.is_empty() {
            writeln!(f, "\n## Measurements of fuzzing")?;
        }

        if !self.long_fuzzing.is_empty() {
            writeln!(f, "\nFrom `cargo xtask fuzz --long`.\n{COVERAGE_NOTE}\n")?;
            writeln!(f, "| Target | Date | Commit | Seconds | Executions | Corpus | Lines covered | Parser |")?;
            writeln!(f, "|---|---|---|--:|--:|--:|--:|---|")?;
            self.long_fuzzing.iter().try_for_each(|saved| write_long_fuzzing_row(f, saved))?;
        }

        if !self.short_fuzzing.is_empty() {
            writeln!(f, "\nFrom this run:\n\n| Target | Seconds | Executions |\n|---|--:|--:|")?;
        }
        for FuzzResult { target, seconds, runs, .. } in &self.short_fuzzing {
            writeln!(f, "| `{target}` | {seconds} | {runs} |")?;
        }
        Ok(())
    }
}

fn write_long_fuzzing_row(f: &mut fmt::Formatter<'_>, saved: &Saved<FuzzResult>) -> fmt::Result {
    let Saved { provenance, result } = saved;
    let FuzzResult { target, seconds, runs, corpus, coverage, .. } = result;

    write!(f, "| `{target}` | {} | {} | ", provenance.date, provenance.source())?;
    write!(f, "{seconds} | {runs} | {corpus} | ")?;

    let Some(coverage) = coverage else { return writeln!(f, "not measured | |") };
    let sources = coverage.sources.join("`, `");
    writeln!(f, "{} of {} ({}%) | `{sources}` |", coverage.covered_lines, coverage.lines, coverage.percent())
}

impl ItemResult {
    fn count(&self, status: Status) -> usize {
        let uncovered = if status == Status::NotRun { self.not_run.len() } else { 0 };
        uncovered + self.checks.iter().filter(|check| check.status == status).count()
    }

    fn tally(&self) -> String {
        let statuses = [Status::Failed, Status::Passed, Status::Measured, Status::NotRun];
        let present = statuses.into_iter().filter(|status| self.count(*status) > 0);
        present.map(|status| format!("{} {status}", self.count(status))).collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Environment { provenance, qemu, guest_kernel } = &self.environment;
        let Provenance { date, kernel, cores, .. } = provenance;
        let [qemu, guest_kernel] = [qemu, guest_kernel].map(|version| version.as_deref().unwrap_or("not installed"));
        let accel = self.cost.as_ref().map_or("unknown, because item 7 did not complete", |cost| &cost.accel);
        writeln!(f, "# Security evidence\n\n{INTRODUCTION}\n\n- date: {date}\n- commit: {}", provenance.source())?;
        writeln!(f, "- host: {kernel}, {cores} cores\n- guest kernel: {guest_kernel}")?;
        writeln!(f, "- VMM: {qemu}\n- accelerator: {accel}\n\n| Item | Checks |\n|---|---|")?;

        for item in &self.items {
            writeln!(f, "| {}. {} | {} |", item.number, item.title, item.tally())?;
        }

        writeln!(f, "\nNot run for any item:\n")?;
        writeln!(f, "- Cloud Hypervisor. Rows that start with \"Under Kata\" use Kata's QEMU, through the")?;
        writeln!(f, "  [`kata` group](../contributing/testing.md#kata). All others use nova's own microVM or none.")?;
        writeln!(f, "  [Platforms](../platforms.md) gives the date of that group's run.")?;

        if accel == "tcg" {
            writeln!(f, "- KVM: it cannot boot guests on this machine. QEMU's emulator is not a security boundary.")?;
        }

        self.items.iter().try_for_each(|item| write!(f, "\n{item}"))?;

        self.write_fuzzing(f)?;

        if let Some(StartCost { profile, accel, rounds, results }) = &self.cost {
            writeln!(
                f,
                "\n## Measurements of cost\n\nFrom this run: {profile} build, {accel}, medians of {rounds} rounds."
            )?;
            writeln!(f, "\n| Measurement | Value |\n|---|--:|")?;
            results.iter().try_for_each(|(name, value)| writeln!(f, "| {name} | {value:.2} |"))?;
        }

        if let Some(Saved { provenance, result }) = &self.soak {
            write!(f, "\n## Measurements of stability\n\nFrom `cargo xtask soak`: {provenance}.\n{result}")?;
        }

        Ok(())
    }
}

impl fmt::Display for ItemResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "## {}. {}\n\n**Claim.** {}\n", self.number, self.title, self.claim)?;
        writeln!(f, "| Check | Tests | Result |\n|---|---|---|")?;

        for CheckResult { what, tests, status, detail } in &self.checks {
            let tests: Vec<_> = tests.iter().map(|filter| format!("`{filter}`")).collect();
            writeln!(f, "| {what} | {} | **{status}**: {} |", tests.join(", "), detail.replace(['\n', '|'], " "))?;
        }

        writeln!(f, "\nNot run:\n")?;
        self.not_run.iter().try_for_each(|text| writeln!(f, "- {text}"))
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Failed => "FAILED",
            Self::Passed => "passed",
            Self::Measured => "measured",
            Self::NotRun => "not run",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(statuses: &[Status]) -> Report {
        let check = |&status| CheckResult { what: "check".into(), tests: Vec::new(), status, detail: "a\nb".into() };
        let checks = statuses.iter().map(check).collect();
        let not_run = vec!["Exploits: none.".to_owned()];
        let item = ItemResult { number: 1, title: "VM".into(), claim: "Holds.".into(), checks, not_run };
        Report { items: vec![item], ..Report::default() }
    }

    #[test]
    fn failed_and_skipped_never_read_as_passed() -> anyhow::Result<()> {
        let failed = report(&[Status::Failed, Status::NotRun]);
        assert!(failed.has_failures() && !report(&[Status::Passed, Status::NotRun]).has_failures());

        for text in [failed.to_string(), failed.summary(), serde_json::to_string(&failed)?] {
            assert!(!text.contains("passed"), "{text}");
        }

        for line in ["| 1. VM | 1 FAILED, 2 not run |", "| check |  | **not run**: a b |", "- Exploits: none."] {
            assert!(failed.to_string().lines().any(|actual| actual == line), "{line}\n{failed}");
        }

        Ok(())
    }

    #[test]
    fn labels_measurements_and_emulation() {
        let mut report = report(&[Status::Measured]);
        assert!(report.to_string().contains("accelerator: unknown"));
        let results = [("boot (s)".to_owned(), 5.5)].into();
        report.cost = Some(StartCost { profile: "debug".into(), accel: "tcg".into(), rounds: 3, results });
        for text in ["debug build, tcg, medians of 3 rounds", "| boot (s) | 5.50 |", "- KVM: "] {
            assert!(report.to_string().contains(text), "{text}\n{report}");
        }
    }
}
