//! Gives a failed process test a second attempt, alone.
//!
//! Such a test depends on the scheduler, so it can fail on a busy machine. An in-process test has no such excuse, and
//! a security invariant that holds only most of the time does not hold.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Context;
use serde::Deserialize;

use super::list::Test;
use super::runner::{Pass, Runner};
use super::summary::Summary;
use crate::{claims, paths};

/// More failures than this have a common cause, and rerunning them one at a time would only delay the result.
const MAX_RERUNS: usize = 10;
const GUARDS_FILE: &str = "tests/e2e/tests/mutations/guards.toml";

/// The tests that the invariants, the mutation guards and the evidence report rely on.
struct SecurityTests {
    /// Function names, without their modules.
    functions: BTreeSet<String>,
    /// The tests and modules that `xtask/evidence.toml` lists.
    filters: Vec<String>,
}

#[derive(Deserialize)]
struct Guards {
    mutation: Vec<Mutation>,
}

#[derive(Deserialize)]
struct Mutation {
    test: String,
}

/// Reruns the eligible failures among `tests`, and marks those that pass as flaky.
pub(super) fn run(runner: &Runner<'_>, tests: &[&Test], summary: &mut Summary) -> anyhow::Result<()> {
    let failures: BTreeSet<String> = summary.failures.iter().cloned().collect();
    if failures.len() > MAX_RERUNS {
        eprintln!("not rerun: more than {MAX_RERUNS} tests failed");
        return Ok(());
    }

    let security_tests = SecurityTests::load()?;
    for name in failures {
        // Results are reported by name, which tests in different binaries may share.
        let namesakes: Vec<&Test> = tests.iter().copied().filter(|test| test.name == name).collect();
        if namesakes.is_empty() {
            continue;
        }
        if namesakes.iter().any(|test| test.is_in_process) {
            eprintln!("not rerun (unit test): {name}");
            continue;
        }
        if security_tests.contains(&name) {
            eprintln!("not rerun (security test): {name}");
            continue;
        }

        eprintln!("rerunning {name}");
        let mut attempt = Summary::default();
        runner.run(Pass::Rerun, &namesakes, &mut attempt)?;

        if attempt.failed == 0 {
            summary.mark_flaky(&name);
        }
    }

    Ok(())
}

impl SecurityTests {
    fn load() -> anyhow::Result<Self> {
        let text = fs::read_to_string(paths::root().join(GUARDS_FILE)).context(GUARDS_FILE)?;
        let guards: Guards = toml::from_str(&text).context(GUARDS_FILE)?;
        let functions = guards.mutation.iter().map(|mutation| function_name(&mutation.test).to_owned()).collect();

        Ok(Self { functions, filters: claims::test_filters()? })
    }

    fn contains(&self, name: &str) -> bool {
        self.functions.contains(function_name(name)) || self.filters.iter().any(|filter| name.contains(filter))
    }
}

fn function_name(test: &str) -> &str {
    test.rsplit("::").next().unwrap_or(test)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::report;

    /// A test binary that passes after `$FAILURES` failed attempts.
    const SCRIPT: &str = r#"#!/bin/sh
        echo >> attempts
        [ "$(wc -l < attempts)" -gt "$FAILURES" ] && echo "test result: ok. 1 passed; 0 failed""#;

    struct Case {
        name: &'static str,
        is_in_process: bool,
        failures: usize,
    }

    const FLAKY: Case = Case { name: "a::b", is_in_process: false, failures: 1 };

    impl Case {
        #[track_caller]
        fn check(self, expected_attempts: usize, expected_end: &str) {
            let dir = tempfile::tempdir().unwrap();
            // A file that this process wrote could still be open in another thread's fork, and fail with ETXTBSY.
            let write = ["-c", r#"echo "$0" > test && chmod +x test"#, SCRIPT];
            report::quiet(Command::new("sh").args(write).current_dir(&dir)).unwrap();

            let test = Test {
                binary: dir.path().join("test"),
                package: dir.path().to_owned(),
                is_in_process: self.is_in_process,
                ..Test::named(self.name)
            };
            let env = vec![("FAILURES", self.failures.to_string().into())];
            let runner = Runner { all: &[], cargo_args: &[], env, nextest: None, show_output: false };

            let mut summary = Summary::default();
            runner.run(Pass::Main, &[&test], &mut summary).unwrap();
            run(&runner, &[&test], &mut summary).unwrap();

            assert_eq!(fs::read(dir.path().join("attempts")).unwrap().len(), expected_attempts);
            assert!(summary.to_string().ends_with(expected_end), "{summary}");
        }
    }

    #[test]
    fn names_flaky_test() {
        FLAKY.check(2, "FLAKY   a::b\n\n1 passed, 0 failed, 0 skipped");
    }

    #[test]
    fn ignores_words_in_name() {
        Case { name: "a::rejects_forged_secret", ..FLAKY }.check(2, "1 passed, 0 failed, 0 skipped");
    }

    #[test]
    fn reruns_only_once() {
        Case { failures: 2, ..FLAKY }.check(2, "FAILED  a::b\n\n0 passed, 1 failed, 0 skipped");
    }

    #[test]
    fn never_reruns_unit_test() {
        Case { is_in_process: true, ..FLAKY }.check(1, "0 passed, 1 failed, 0 skipped");
    }

    #[test]
    fn never_reruns_security_test() {
        let invariant = "a::only_authz_calls_the_engine";
        let guard = "a::requires_printable_ascii_target";
        let evidence = "tls_constraints::a";

        for name in [invariant, guard, evidence] {
            Case { name, ..FLAKY }.check(1, "0 passed, 1 failed, 0 skipped");
        }
    }
}
