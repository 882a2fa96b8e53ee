//! `cargo xtask evidence`: runs the checks of `xtask/evidence.toml`, and writes `docs/concepts/evidence.md`.

mod document;

use std::process::{Command, ExitCode};

use anyhow::Context;

use self::document::{CheckResult, Environment, ItemResult, Report, Status};
use crate::arch::Arch;
use crate::claims::{self, Check, Item, Tool};
use crate::fuzz::FuzzResult;
use crate::saved::{Provenance, Saved, first_line};
use crate::soak::{self, Soak};
use crate::test::{self, Outcome};
use crate::tools::kernel;
use crate::{bench, fuzz, paths};

const REPORT_PATH: &str = "docs/concepts/evidence.md";

/// Arguments of `cargo xtask evidence`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Items to run; the others are reported as not run [default: all]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=8))]
    items: Vec<u8>,
    /// Also run the node VM, Kata and each fuzz target, and measure a release build
    #[arg(long)]
    full: bool,
    /// Print the report as JSON instead of a summary
    #[arg(long)]
    json: bool,
}

impl Args {
    /// Returns the reason for leaving out a check of the item `number`, if there is one.
    fn exclusion(&self, number: u8, check: &Check) -> Option<&'static str> {
        if !self.items.is_empty() && !self.items.contains(&number) {
            return Some("the item was not selected");
        }
        (check.full && !self.full).then_some("slow; use `--full`")
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let items = claims::items()?;
    let mut report = Report {
        environment: Environment { provenance: Provenance::now()?, ..Environment::default() },
        long_fuzzing: fuzz::long::load()?,
        soak: Saved::load(soak::RESULT_NAME)?,
        ..Report::default()
    };

    let checks = (1..).zip(&items).flat_map(|(number, item)| item.checks.iter().map(move |check| (number, check)));
    let selected = checks.filter(|(number, check)| args.exclusion(*number, check).is_none());

    let outcomes = test::run_matching(selected.flat_map(|(_, check)| check.tests.clone()).collect())?;

    report.items = evaluate(args, items, |check| match check.run {
        None => judge(&check.tests, &outcomes),
        Some(Tool::Fuzz) => run_fuzzers(&mut report.short_fuzzing).unwrap_or_else(failure),
        Some(Tool::LongFuzz) => judge_long_fuzzing(&report.long_fuzzing),
        Some(Tool::Soak) => match &report.soak {
            Some(saved) => judge_soak(&saved.result),
            None => (Status::NotRun, "use `cargo xtask soak`".to_owned()),
        },
        Some(Tool::Bench) => match bench::check_start() {
            Err(reason) => (Status::NotRun, reason.to_string()),
            Ok(()) => bench::measure_start(args.full).map_or_else(failure, |cost| {
                report.cost = Some(cost);
                (Status::Measured, "see the measurements below".to_owned())
            }),
        },
    });
    // Only now, because the run may have installed them.
    report.environment.qemu = first_line(Command::new(Arch::HOST.qemu()).arg("--version")).ok();
    report.environment.guest_kernel = kernel::find(Arch::HOST).map(|kernel| kernel.release);

    std::fs::write(paths::root().join(REPORT_PATH), report.to_string()).context(REPORT_PATH)?;
    println!("{}", if args.json { serde_json::to_string(&report)? } else { report.summary() });
    eprintln!("wrote {REPORT_PATH}");
    Ok(if report.has_failures() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Calls `run` for each check that `args` selects, and reports the others as not run.
fn evaluate(args: &Args, items: Vec<Item>, mut run: impl FnMut(&Check) -> (Status, String)) -> Vec<ItemResult> {
    let mut results = Vec::new();
    for (number, Item { title, claim, checks, not_run }) in (1..).zip(items) {
        let checks = checks.into_iter().map(|check| {
            let excluded = args.exclusion(number, &check).map(|reason| (Status::NotRun, reason.to_owned()));
            let (status, detail) = excluded.unwrap_or_else(|| run(&check));
            CheckResult { what: check.what, tests: check.tests, status, detail }
        });
        results.push(ItemResult { number, title, claim, checks: checks.collect(), not_run });
    }

    results
}

/// Combines the outcomes of the tests that match `filters`. The check passes only if all of them ran and passed.
fn judge(filters: &[String], outcomes: &[(String, Outcome)]) -> (Status, String) {
    if let Some(filter) = filters.iter().find(|filter| !outcomes.iter().any(|(name, _)| name.contains(*filter))) {
        return (Status::Failed, format!("no test matches `{filter}`"));
    }

    let mut passed = 0;
    let mut failed = Vec::new();
    let mut skipped = Vec::new();
    for (name, outcome) in outcomes.iter().filter(|(name, _)| filters.iter().any(|filter| name.contains(filter))) {
        match outcome {
            Outcome::Passed => passed += 1,
            Outcome::Failed => failed.push(format!("`{name}`")),
            Outcome::Skipped(reason) => skipped.push(reason),
        }
    }

    let count = format!("{passed} of {} tests", passed + failed.len() + skipped.len());
    match skipped.first() {
        _ if !failed.is_empty() => (Status::Failed, failed.join(", ")),
        Some(reason) => (Status::NotRun, format!("{reason}; only {count} ran")),
        None => (Status::Passed, count),
    }
}

fn run_fuzzers(results: &mut Vec<FuzzResult>) -> anyhow::Result<(Status, String)> {
    *results = fuzz::run_targets(&fuzz::targets()?, test::FUZZ_SECONDS)?;
    Ok(judge_fuzzing(results))
}

fn judge_fuzzing(results: &[FuzzResult]) -> (Status, String) {
    let failed: Vec<_> = results.iter().filter_map(|result| result.finding.as_ref().map(|_| &*result.target)).collect();
    if !failed.is_empty() {
        return (Status::Failed, format!("findings in {}", failed.join(", ")));
    }

    let shortest = results.iter().map(|result| result.seconds).min().unwrap_or_default();
    (Status::Passed, format!("{} targets, each for at least {shortest} seconds", results.len()))
}

fn judge_long_fuzzing(saved: &[Saved<FuzzResult>]) -> (Status, String) {
    if saved.is_empty() {
        return (Status::NotRun, "use `cargo xtask fuzz --long`".to_owned());
    }

    let results: Vec<_> = saved.iter().map(|saved| saved.result.clone()).collect();
    judge_fuzzing(&results)
}

fn judge_soak(soak: &Soak) -> (Status, String) {
    let status = if soak.has_passed() { Status::Passed } else { Status::Failed };
    (status, soak.load())
}

/// Prints `error` instead of recording it, because it may be long and name local paths.
fn failure(error: anyhow::Error) -> (Status, String) {
    eprintln!("error: {error:#}");
    (Status::Failed, "it ended with an error".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_passes_only_if_every_test_did() {
        let outcomes = [
            ("a::ok", Outcome::Passed),
            ("b::broken", Outcome::Failed),
            ("c::vm", Outcome::Skipped("needs root".to_owned())),
        ];

        let outcomes = outcomes.map(|(name, outcome)| (name.to_owned(), outcome));
        for (filters, status, detail) in [
            ("a:: ::ok", Status::Passed, "1 of 1 tests"),
            ("a:: b:: c::", Status::Failed, "`b::broken`"),
            ("a:: c::", Status::NotRun, "needs root; only 1 of 2 tests ran"),
            ("a:: typo", Status::Failed, "no test matches `typo`"),
        ] {
            let filters: Vec<_> = filters.split(' ').map(str::to_owned).collect();
            assert_eq!(judge(&filters, &outcomes), (status, detail.to_owned()));
        }
    }

    #[test]
    fn excluded_checks_are_not_run() -> anyhow::Result<()> {
        use Status::{NotRun, Passed};
        for (full, expected) in [(false, [Passed, Passed, Passed, NotRun, NotRun]), (true, [Passed; 5])] {
            let args = Args { items: vec![2], full, json: false };
            let results = evaluate(&args, claims::items()?, |_| (Passed, String::new()));
            assert_eq!(results.len(), 8);

            for item in results {
                let statuses: Vec<_> = item.checks.iter().map(|check| check.status).collect();
                let expected = if item.number == 2 { expected.to_vec() } else { vec![NotRun; statuses.len()] };
                assert_eq!(statuses, expected, "item {}", item.number);
            }
        }

        Ok(())
    }
}
