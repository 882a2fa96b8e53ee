//! The result of a run, as text or JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

use serde::Serialize;

use crate::lint::Verdict;

/// Number of slowest tests that are reported.
const MAX_SLOWEST: usize = 10;

#[derive(Default, Serialize)]
pub(super) struct Summary {
    passed: usize,
    pub(super) failed: usize,
    /// Selected tests and checks that this machine cannot run. Tests of a higher tier are not counted.
    pub(super) skipped: usize,
    /// Names of failed tests and checks.
    pub(super) failures: Vec<String>,
    /// Names of the tests that failed, and then passed alone. They count as passed.
    flaky: Vec<String>,
    /// Checks that could not run, with the reasons. They count as skipped.
    not_run: BTreeMap<String, &'static str>,
    /// Names of the tests that passed at the first attempt.
    #[serde(skip)]
    pub(super) successes: Vec<String>,
    groups: Vec<GroupStatus>,
    phases: Vec<Timing>,
    slowest: Vec<Timing>,
}

#[derive(Serialize)]
struct GroupStatus {
    name: &'static str,
    /// Unknown if the tests were not compiled.
    tests: Option<usize>,
    status: String,
}

#[derive(Serialize)]
struct Timing {
    name: String,
    seconds: f64,
}

impl Summary {
    /// Runs and times one phase.
    pub(super) fn phase<T>(&mut self, name: &str, action: impl FnOnce(&mut Self) -> T) -> T {
        eprintln!("== {name}");
        let start = Instant::now();
        let result = action(self);
        self.phases.push(Timing { name: name.to_owned(), seconds: start.elapsed().as_secs_f64() });
        result
    }

    pub(super) fn group(&mut self, name: &'static str, tests: impl Into<Option<usize>>, status: impl Into<String>) {
        self.groups.push(GroupStatus { name, tests: tests.into(), status: status.into() });
    }

    /// Adds a runner's result. A selected test that was not reported as passed has failed, and so has a runner that
    /// exits with an error or runs more than was selected.
    pub(super) fn record(&mut self, selected: usize, passed: usize, success: bool) {
        self.passed += passed.min(selected);
        self.failed += selected.abs_diff(passed).max(usize::from(!success));
    }

    /// Turns the recorded failures of the test `name` into passes.
    pub(super) fn mark_flaky(&mut self, name: &str) {
        let count = self.failures.extract_if(.., |failure| failure == name).count();
        self.failed -= count;
        self.passed += count;
        self.flaky.push(name.to_owned());
    }

    /// Adds the result of a check that is not part of a test binary.
    pub(super) fn check(&mut self, name: &str, result: anyhow::Result<Verdict>) {
        match result {
            Ok(Verdict::Passed) => self.passed += 1,
            Ok(Verdict::NotRun(reason)) => {
                self.not_run.insert(name.to_owned(), reason);
                self.skipped += 1;
            }
            Err(error) => self.fail(name, &error),
        }
    }

    /// Counts the checks that could not run as failed.
    pub(super) fn require_all_checks(&mut self) {
        for (name, reason) in std::mem::take(&mut self.not_run) {
            self.skipped -= 1;
            self.fail(&name, &anyhow::anyhow!("a release needs this check, but {reason}"));
        }
    }

    pub(super) fn fail(&mut self, name: &str, error: &anyhow::Error) {
        eprintln!("error: {name}: {error:#}");
        self.failures.push(name.to_owned());
        self.failed += 1;
    }

    pub(super) fn time_test(&mut self, name: &str, seconds: f64) {
        let rank = self.slowest.partition_point(|other| other.seconds >= seconds);
        self.slowest.insert(rank, Timing { name: name.to_owned(), seconds });
        self.slowest.truncate(MAX_SLOWEST);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, timings) in [("Slowest tests", &self.slowest), ("Phases", &self.phases)] {
            if !timings.is_empty() {
                writeln!(f, "\n{title}")?;
            }
            for Timing { name, seconds } in timings {
                writeln!(f, "{seconds:6.0} s  {name:.70}")?;
            }
        }

        writeln!(f, "{:6.0} s  total\n\nGroups", self.phases.iter().map(|phase| phase.seconds).sum::<f64>())?;
        for GroupStatus { name, tests, status } in &self.groups {
            let tests = tests.map_or("-".to_owned(), |count| count.to_string());
            writeln!(f, "{tests:>6}  {name:12} {status}")?;
        }

        for (name, reason) in &self.not_run {
            writeln!(f, "NOT RUN {name}: {reason}")?;
        }

        for name in &self.flaky {
            writeln!(f, "FLAKY   {name}")?;
        }

        for name in &self.failures {
            writeln!(f, "FAILED  {name}")?;
        }

        write!(f, "\n{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_that_did_not_run_is_skipped() -> anyhow::Result<()> {
        let mut summary = Summary::default();
        summary.check("advisories", Ok(Verdict::NotRun("offline")));
        assert!(summary.to_string().ends_with("NOT RUN advisories: offline\n\n0 passed, 0 failed, 1 skipped"));
        assert_eq!(serde_json::to_value(&summary)?["not_run"]["advisories"], "offline");

        summary.require_all_checks();
        assert!(summary.to_string().ends_with("0 passed, 1 failed, 0 skipped"));
        Ok(())
    }

    #[test]
    fn unreported_tests_count_as_failed() {
        for (passed, success, expected) in [
            (5, true, "5 passed, 0 failed, 0 skipped"),
            (3, true, "3 passed, 2 failed, 0 skipped"),
            (5, false, "5 passed, 1 failed, 0 skipped"),
        ] {
            let mut summary = Summary::default();
            summary.record(5, passed, success);
            assert_eq!(summary.to_string().lines().last(), Some(expected));
        }
    }
}
