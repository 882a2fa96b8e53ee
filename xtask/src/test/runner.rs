//! Runs selected tests, each in a process of its own, under cargo-nextest or directly.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use super::group::SUITES;
use super::list::Test;
use super::summary::Summary;
use crate::paths;
use crate::report::{self, Progress};
use crate::tools::ToolSet;

/// Most tests spend their time waiting. `.config/nextest.toml` gives CPU-bound ones several slots.
const SLOTS_PER_CORE: usize = 4;
/// The tools of tests that start a VM, a whole node or a cluster.
const HEAVY_TOOLS: [ToolSet; 2] = [ToolSet::Microvm, ToolSet::Kubernetes];

/// Settings common to all passes.
pub(super) struct Runner<'a> {
    /// Every test that was built, selected or not.
    pub(super) all: &'a [Test],
    pub(super) cargo_args: &'a [&'a str],
    pub(super) env: Vec<(&'static str, OsString)>,
    /// The cargo-nextest program, which adds timeouts and resource limits.
    pub(super) nextest: Option<PathBuf>,
    /// Whether tests that run without nextest print their output as they run, one at a time.
    pub(super) show_output: bool,
}

/// One invocation of the runner. Passes do not overlap.
#[derive(Clone, Copy)]
pub(super) enum Pass {
    Main,
    /// Floods, which would starve the tests that have deadlines.
    Stress,
    /// The HTTP/1 tests, without the direct path.
    Hyper,
    /// The second attempt of one test.
    Rerun,
}

/// The result of one test that ran without nextest.
struct Attempt<'a> {
    test: &'a Test,
    duration: Duration,
    /// The error contains the test's output.
    result: anyhow::Result<()>,
}

/// Tests that several threads take in order.
struct Queue<'a> {
    tests: &'a [&'a Test],
    next: AtomicUsize,
}

impl Runner<'_> {
    /// Runs `tests` and adds their results to `summary`. Prints progress and the output of failed tests.
    pub(super) fn run(&self, pass: Pass, tests: &[&Test], summary: &mut Summary) -> anyhow::Result<()> {
        if let Some(nextest) = &self.nextest {
            return self.run_nextest(nextest, pass, tests, summary);
        }
        if self.show_output {
            return self.run_binaries(tests, 1, summary);
        }

        let (heavy, light): (Vec<&Test>, Vec<&Test>) = tests.iter().partition(|test| is_heavy(test));
        self.run_directly(&light, slots()?, summary);
        self.run_directly(&heavy, 1, summary);
        Ok(())
    }

    /// Runs the tests of each binary as threads of one process, and shows all output.
    pub(super) fn run_binaries(&self, tests: &[&Test], threads: usize, summary: &mut Summary) -> anyhow::Result<()> {
        for tests in tests.chunk_by(|a, b| a.binary == b.binary) {
            self.run_binary(tests, threads, summary)?;
        }
        Ok(())
    }

    /// Runs the doctests, which have no binaries and which nextest does not support.
    pub(super) fn run_doctests(&self, summary: &mut Summary) -> anyhow::Result<()> {
        let output = report::command("doctests", paths::cargo().args(["test", "--doc"]).args(self.cargo_args))?;
        let passed = output.lines().filter_map(parse_passed_count).sum();
        summary.record(passed, passed, true);
        Ok(())
    }

    fn run_nextest(&self, program: &Path, pass: Pass, tests: &[&Test], summary: &mut Summary) -> anyhow::Result<()> {
        let packages: BTreeSet<&str> = tests.iter().map(|test| test.package_name.as_str()).collect();
        let names = self.unambiguous_names(tests, &packages)?;

        // nextest's store is relative to the workspace, wherever the target directory is.
        let junit = paths::root().join("target/nextest").join(pass.profile()).join("junit.xml");
        let _lock = lock_reports()?;
        if junit.exists() {
            fs::remove_file(&junit)?;
        }

        let mut nextest = Command::new(program);
        nextest.args(["nextest", "run", "--profile", pass.profile(), "--retries=0", "--run-ignored=all"]);
        nextest.args(["--cargo-quiet", "--color=never", "--status-level=pass"]);
        nextest.arg(format!("--test-threads={}", slots()?));
        nextest.args(packages.iter().map(|name| format!("--filterset=package(={name})")));
        nextest.args(self.cargo_args).args(["--", "--exact"]).args(names);
        nextest.current_dir(paths::root()).envs(self.env.clone());

        let mut progress = Progress::start("testing");
        let mut passed = 0;
        let output = progress.run(&mut nextest, |progress, line| {
            if line.trim_start().starts_with("PASS [") {
                passed += 1;
                progress.set_count(passed, tests.len(), "passed");
            } else if !is_nextest_banner(&line) {
                progress.println(&line);
            }
        })?;
        progress.finish(output.status.success());

        let xml = fs::read_to_string(&junit).with_context(|| format!("nextest ({}) wrote no report", output.status))?;
        let passed = read_junit(&xml, summary)?;
        summary.record(tests.len(), passed, output.status.success());
        Ok(())
    }

    /// Returns the names of `tests`. Fails if one of them would also select another test of `packages`.
    fn unambiguous_names<'t>(
        &self,
        tests: &[&'t Test],
        packages: &BTreeSet<&str>,
    ) -> anyhow::Result<BTreeSet<&'t str>> {
        let names: BTreeSet<&str> = tests.iter().map(|test| test.name.as_str()).collect();
        let candidates = self.all.iter().filter(|test| packages.contains(test.package_name.as_str()));

        for test in candidates.filter(|test| names.contains(test.name.as_str())) {
            if !tests.iter().any(|selected| std::ptr::eq(*selected, test)) {
                bail!("tests with different prerequisites are both named {}; rename one", test.name);
            }
        }
        Ok(names)
    }

    fn run_directly(&self, tests: &[&Test], threads: usize, summary: &mut Summary) {
        if tests.is_empty() {
            return;
        }

        let queue = &Queue { tests, next: AtomicUsize::new(0) };
        let (sender, attempts) = mpsc::channel();
        std::thread::scope(|scope| {
            for sender in vec![sender; threads] {
                scope.spawn(move || self.drain_queue(queue, &sender));
            }
            record_attempts(&attempts, tests.len(), summary);
        });
    }

    fn drain_queue<'t>(&self, queue: &Queue<'t>, attempts: &Sender<Attempt<'t>>) {
        while let Some(test) = queue.tests.get(queue.next.fetch_add(1, Ordering::Relaxed)) {
            let start = Instant::now();
            let result = self.run_test(test);

            if attempts.send(Attempt { test, duration: start.elapsed(), result }).is_err() {
                return;
            }
        }
    }

    fn run_test(&self, test: &Test) -> anyhow::Result<()> {
        // A pipe would stay open for as long as any process that the test leaks.
        let log = tempfile::NamedTempFile::new()?;
        let mut command = self.command(test);
        command.arg(&test.name).stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);
        let status = command.status()?;

        let bytes = fs::read(log.path())?;
        let output = String::from_utf8_lossy(&bytes);
        let passed = output.lines().rev().find_map(parse_passed_count);
        if !status.success() || passed != Some(1) {
            bail!("{status}\n{output}");
        }
        Ok(())
    }

    fn run_binary(&self, tests: &[&Test], threads: usize, summary: &mut Summary) -> anyhow::Result<()> {
        let Some(first) = tests.first() else { return Ok(()) };
        let mut command = self.command(first);
        command.arg(format!("--test-threads={threads}"));

        // libtest-mimic accepts one filter but any number of skips.
        for other in self.all.iter().filter(|test| test.binary == first.binary) {
            if tests.iter().all(|test| test.name != other.name) {
                command.args(["--skip", &other.name]);
            }
        }

        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let stdout = child.stdout.take().context("no stdout")?;
        let mut passed = 0;
        for line in BufReader::new(stdout).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            eprintln!("{line}");

            if let Some(name) = parse_failed_name(&line) {
                summary.failures.push(name.to_owned());
            } else if let Some(count) = parse_passed_count(&line) {
                passed = count;
            }
        }

        let status = child.wait()?;
        summary.record(tests.len(), passed, status.success());
        Ok(())
    }

    /// Prepares the binary of `test` as `cargo test` does.
    fn command(&self, test: &Test) -> Command {
        let mut command = Command::new(&test.binary);
        command.args(["--include-ignored", "--exact"]).stdin(Stdio::null());
        command.current_dir(&test.package).env("CARGO_MANIFEST_DIR", &test.package).envs(self.env.clone());
        command
    }
}

impl Pass {
    /// Returns its profile in `.config/nextest.toml`.
    fn profile(self) -> &'static str {
        match self {
            Self::Main => "default",
            Self::Stress => "stress",
            Self::Hyper => "hyper",
            Self::Rerun => "rerun",
        }
    }
}

/// Returns how many tests may run at once.
pub(super) fn slots() -> anyhow::Result<usize> {
    if let Ok(threads) = std::env::var("RUST_TEST_THREADS") {
        let threads: std::num::NonZeroUsize = threads.parse().context("RUST_TEST_THREADS must be a positive number")?;
        return Ok(threads.get());
    }

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Ok(SLOTS_PER_CORE * cores)
}

/// Returns whether `test` must run alone when nextest's resource limits are not available.
fn is_heavy(test: &Test) -> bool {
    let mut tools = test.needs.iter().flat_map(|need| need.tools);
    SUITES.contains(test.group) || tools.any(|set| HEAVY_TOOLS.contains(set))
}

fn lock_reports() -> anyhow::Result<File> {
    let lock = File::open(paths::root().join(".config/nextest.toml"))?;
    if lock.try_lock().is_err() {
        eprintln!("waiting for another test run in this checkout, which writes the same report");
        lock.lock()?;
    }
    Ok(lock)
}

/// Recognizes the lines around nextest's results. They count every test outside the pass as skipped.
fn is_nextest_banner(line: &str) -> bool {
    ["────────────", " Nextest run ID ", "    Starting ", "     Summary ["].iter().any(|start| line.starts_with(start))
}

fn record_attempts(attempts: &mpsc::Receiver<Attempt<'_>>, total: usize, summary: &mut Summary) {
    let mut progress = Progress::start("testing");
    let mut passed = 0;

    while let Some(Attempt { test, duration, result }) = progress.receive(attempts) {
        summary.time_test(&test.name, duration.as_secs_f64());
        match result {
            Ok(()) => {
                passed += 1;
                progress.set_count(passed, total, "passed");
                summary.successes.push(test.name.clone());
            }
            Err(error) => {
                progress.println(&format!("FAIL {}: {error:#}", test.name));
                summary.failures.push(test.name.clone());
            }
        }
    }

    progress.finish(passed == total);
    summary.record(total, passed, passed == total);
}

/// Records durations and the names of failed tests. Returns the number of passed tests.
fn read_junit(xml: &str, summary: &mut Summary) -> anyhow::Result<usize> {
    let document = roxmltree::Document::parse(xml)?;
    let mut passed = 0;

    for case in document.descendants().filter(|node| node.has_tag_name("testcase")) {
        let name = case.attribute("name").context("test case without a name")?;
        let seconds = case.attribute("time").context("test case without a time")?;
        summary.time_test(name, seconds.parse()?);

        if case.children().any(|node| ["failure", "error", "skipped"].contains(&node.tag_name().name())) {
            summary.failures.push(name.to_owned());
        } else {
            summary.successes.push(name.to_owned());
            passed += 1;
        }
    }

    Ok(passed)
}

/// Parses libtest's `test NAME ... FAILED`.
fn parse_failed_name(line: &str) -> Option<&str> {
    let name = line.strip_prefix("test ")?.strip_suffix(" ... FAILED")?;
    Some(name.trim_end())
}

/// Parses libtest's closing line.
fn parse_passed_count(line: &str) -> Option<usize> {
    let (before, _) = line.strip_prefix("test result: ")?.split_once(" passed;")?;
    before.rsplit(' ').next()?.parse().ok()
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
