//! Runs selected tests under cargo-nextest, or under their own harness as `cargo test` does.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, bail};

use super::list::Test;
use super::summary::Summary;
use crate::{paths, report};

/// Most tests spend their time waiting. `.config/nextest.toml` gives CPU-bound ones several slots.
const SLOTS_PER_CORE: usize = 4;
const SERIAL_GROUPS: [&str; 9] =
    ["stress", "system", "microvm", "nova", "kubernetes", "long", "images", "containment", "node-vm"];

/// Settings common to both runners.
pub(super) struct Runner<'a> {
    /// Every test that was built, selected or not.
    pub(super) all: &'a [Test],
    pub(super) cargo_args: &'a [&'a str],
    pub(super) env: Vec<(&'static str, OsString)>,
}

impl Runner<'_> {
    /// Runs each test in its own process, with timeouts and resource groups.
    pub(super) fn nextest(&self, program: &Path, selected: &[&Test], summary: &mut Summary) -> anyhow::Result<()> {
        let names: BTreeSet<&str> = selected.iter().map(|test| test.name.as_str()).collect();
        let is_selected = |test: &Test| selected.iter().any(|other| std::ptr::eq(*other, test));
        if let Some(test) = self.all.iter().find(|test| names.contains(test.name.as_str()) && !is_selected(test)) {
            bail!("tests in different groups are both named {}; rename one", test.name);
        }

        // nextest's store is relative to the workspace, wherever the target directory is.
        let junit = paths::root().join("target/nextest/default/junit.xml");
        let lock = std::fs::File::open(paths::root().join(".config/nextest.toml"))?;
        if lock.try_lock().is_err() {
            eprintln!("waiting for another test run in this checkout, which writes the same report");
            lock.lock()?;
        }

        if junit.exists() {
            std::fs::remove_file(&junit)?;
        }

        let mut nextest = Command::new(program);
        nextest.args([
            "nextest",
            "run",
            "--profile=default",
            "--retries=0",
            "--run-ignored=all",
            "--test-threads",
            &slots(),
        ]);

        nextest.args(self.cargo_args).args(["--", "--exact"]).args(names);
        nextest.current_dir(paths::root()).envs(self.env.clone()).stdin(Stdio::null()).stdout(std::io::stderr());
        let status = nextest.status().context("failed to run cargo-nextest")?;
        let xml = std::fs::read_to_string(&junit).with_context(|| format!("nextest ({status}) wrote no report"))?;
        let passed = read_junit(&xml, summary)?;
        summary.record(selected.len(), passed, status.success());
        Ok(())
    }

    /// Runs each binary with its tests as threads.
    pub(super) fn libtest(&self, selected: &[&Test], summary: &mut Summary) -> anyhow::Result<()> {
        let summary = Mutex::new(summary);
        let run = |tests: &[&Test], threads: &str| {
            tests.chunk_by(|a, b| a.binary == b.binary).try_for_each(|tests| self.run_binary(tests, threads, &summary))
        };

        // libtest has no resource groups, so CPU-bound tests get a serial pass of their own.
        let (heavy, light): (Vec<&Test>, Vec<_>) =
            selected.iter().partition(|test| SERIAL_GROUPS.contains(&test.group.name));
        // The largest binary runs beside the others, which leave the CPU idle while their last tests finish.
        let largest = light.chunk_by(|a, b| a.binary == b.binary).max_by_key(|tests| tests.len()).unwrap_or_default();
        let others: Vec<_> = light.iter().copied().filter(|test| test.binary != largest[0].binary).collect();
        std::thread::scope(|scope| {
            let largest = scope.spawn(|| run(largest, &slots()));
            run(&others, &slots())?;
            largest.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;

        run(&heavy, "1")
    }

    /// Runs the doctests, which have no binaries and which nextest does not support.
    pub(super) fn doctests(&self, summary: &mut Summary) -> anyhow::Result<()> {
        let output = report::quiet(paths::cargo().args(["test", "--doc"]).args(self.cargo_args))?;
        let passed = output.lines().filter_map(parse_passed_count).sum();
        summary.record(passed, passed, true);
        Ok(())
    }

    fn run_binary(&self, tests: &[&Test], threads: &str, summary: &Mutex<&mut Summary>) -> anyhow::Result<()> {
        let Some(Test { binary, package, .. }) = tests.first() else { return Ok(()) };
        // libtest-mimic accepts one filter but any number of skips.
        let others = self
            .all
            .iter()
            .filter(|test| test.binary == *binary && tests.iter().all(|selected| selected.name != test.name));

        let mut command = Command::new(binary);
        command.args(["--include-ignored", "--exact", "--test-threads", threads]);
        command.args(others.flat_map(|test| ["--skip", &test.name]));
        command.current_dir(package).env("CARGO_MANIFEST_DIR", package).envs(self.env.clone());
        eprintln!("     Running {}", binary.strip_prefix(paths::root()).unwrap_or(binary).display());
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;

        let mut last_line = String::new();
        let mut failures = Vec::new();
        for line in BufReader::new(child.stdout.take().context("no stdout")?).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            eprintln!("{line}");
            let failed = line.strip_prefix("test ").and_then(|line| line.strip_suffix(" ... FAILED"));
            failures.extend(failed.map(|name| name.trim_end().to_owned()));
            if !line.is_empty() {
                last_line = line;
            }
        }

        let status = child.wait()?;
        let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
        summary.failures.extend(failures);
        summary.record(tests.len(), parse_passed_count(&last_line).unwrap_or(0), status.success());
        Ok(())
    }
}

fn slots() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::env::var("RUST_TEST_THREADS").unwrap_or_else(|_| (SLOTS_PER_CORE * cores).to_string())
}

/// Records durations and the names of failed tests. Returns the number of passed tests.
fn read_junit(xml: &str, summary: &mut Summary) -> anyhow::Result<usize> {
    let mut passed = 0;
    for case in roxmltree::Document::parse(xml)?.descendants().filter(|node| node.has_tag_name("testcase")) {
        let name = case.attribute("name").context("test case without a name")?;
        summary.time_test(name, case.attribute("time").context("test case without a time")?.parse()?);

        if case.children().any(|node| ["failure", "error", "skipped"].contains(&node.tag_name().name())) {
            summary.failures.push(name.to_owned());
        } else {
            summary.successes.push(name.to_owned());
            passed += 1;
        }
    }

    Ok(passed)
}

/// Parses libtest's closing line.
fn parse_passed_count(line: &str) -> Option<usize> {
    line.strip_prefix("test result: ")?.split_once(" passed;")?.0.rsplit(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_libtest_result() {
        assert_eq!(parse_passed_count("test result: FAILED. 2 passed; 3 failed; 1 ignored; 0 measured"), Some(2));
        assert_eq!(parse_passed_count("test a ... ok"), None);
    }

    #[test]
    fn counts_only_successful_junit_cases() -> anyhow::Result<()> {
        let xml = r#"<testsuite><testcase name="a" time="1"/><testcase name="b" time="2"><failure/></testcase>
            <testcase name="c" time="0"><error/></testcase><testcase name="d" time="0"><skipped/></testcase></testsuite>"#;
        let mut summary = Summary::default();
        assert_eq!(read_junit(xml, &mut summary)?, 1);
        assert_eq!(summary.successes, ["a"]);
        assert_eq!(summary.failures, ["b", "c", "d"]);
        Ok(())
    }
}
