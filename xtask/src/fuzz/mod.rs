//! `cargo xtask fuzz`: builds the targets in `tests/fuzz` with coverage instrumentation and runs them with libFuzzer.
//!
//! SanitizerCoverage is an LLVM pass that stable rustc also has, so neither nightly nor cargo-fuzz is needed, only a
//! C++ compiler for libFuzzer. Findings go to `tests/fuzz/artifacts`, and the corpus stays under `target/`.

pub(crate) mod long;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, anyhow, bail};
use serde::{Deserialize, Serialize};

use crate::{layout, lint, paths, report};

/// Compiler flags that instrument every crate for libFuzzer.
const FUZZING_RUSTFLAGS: &str = "--cfg fuzzing -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Cdebug-assertions -Coverflow-checks";
/// Compiler flags for source-based coverage.
const LINE_COUNT_RUSTFLAGS: &str = "--cfg fuzzing -Cinstrument-coverage";
const DEFAULT_SECONDS: u64 = 30;
/// Maximum input length in bytes, above every parser limit.
const MAX_LEN: usize = 64 * 1024;
/// Per-input time limit. Exceeding it is a finding.
const INPUT_TIMEOUT_SECS: usize = 10;
/// Memory limit. Exceeding it is a finding.
const RSS_LIMIT_MIB: usize = 2048;

/// Arguments of `cargo xtask fuzz`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Targets to run [default: all]
    targets: Vec<String>,
    /// Seconds to run each target [default: 30]
    #[arg(long)]
    seconds: Option<u64>,
    /// Run the six most exposed targets, or those named, for 20 minutes each, and measure their coverage. Without
    /// --seconds, save the results and the corpora
    #[arg(long)]
    long: bool,
    /// Print one JSON array instead of a table
    #[arg(long)]
    json: bool,
}

#[derive(Deserialize)]
struct Manifest {
    bin: Vec<Bin>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Bin {
    name: String,
    required_features: Vec<String>,
}

/// The instrumentation of a build.
#[derive(Clone, Copy)]
enum BuildKind {
    /// Guides libFuzzer.
    Fuzzing,
    /// Counts the executions of each source line.
    LineCounts,
}

/// The result of fuzzing one target.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct FuzzResult {
    pub(crate) target: String,
    /// Measured duration. A finding ends the run early.
    pub(crate) seconds: u64,
    /// Number of inputs executed.
    pub(crate) runs: u64,
    /// Number of inputs in the corpus.
    pub(crate) corpus: usize,
    /// Only with `--long`.
    pub(crate) coverage: Option<Coverage>,
    /// Path of the failing input, if any, relative to the workspace.
    pub(crate) finding: Option<PathBuf>,
}

/// The lines of a parser that a corpus executes.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Coverage {
    /// The parser's files and directories, relative to the workspace.
    pub(crate) sources: Vec<String>,
    pub(crate) lines: u64,
    pub(crate) covered_lines: u64,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let results = if args.long {
        long::run(&select_targets(&args.targets, long::targets())?, args.seconds)?
    } else {
        run_targets(&select_targets(&args.targets, targets()?)?, args.seconds.unwrap_or(DEFAULT_SECONDS))?
    };

    if args.json {
        println!("{}", serde_json::to_string(&results)?);
    } else {
        print_table(&results);
    }

    let has_finding = results.iter().any(|result| result.finding.is_some());
    Ok(if has_finding { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Builds the targets and runs each for `seconds`.
pub(crate) fn run_targets(targets: &[String], seconds: u64) -> anyhow::Result<Vec<FuzzResult>> {
    fuzz_all(&build(targets, BuildKind::Fuzzing)?, targets, seconds)
}

/// Returns the names of all targets.
pub(crate) fn targets() -> anyhow::Result<Vec<String>> {
    Ok(read_manifest()?.bin.into_iter().map(|bin| bin.name).collect())
}

fn read_manifest() -> anyhow::Result<Manifest> {
    let text = std::fs::read_to_string(paths::root().join("tests/fuzz/Cargo.toml"))?;
    toml::from_str(&text).context("tests/fuzz/Cargo.toml")
}

fn select_targets(requested: &[String], all: Vec<String>) -> anyhow::Result<Vec<String>> {
    if let Some(unknown) = requested.iter().find(|name| !all.contains(name)) {
        bail!("unknown target {unknown}; available targets: {}", all.join(", "));
    }
    Ok(if requested.is_empty() { all } else { requested.to_vec() })
}

/// Builds the targets. Passing `--target` keeps build scripts and proc macros uninstrumented.
fn build(targets: &[String], kind: BuildKind) -> anyhow::Result<PathBuf> {
    let host = host_triple()?;
    let (dir_name, rustflags, opt_level) = match kind {
        BuildKind::Fuzzing => ("fuzz", FUZZING_RUSTFLAGS, "1"),
        BuildKind::LineCounts => ("fuzz-coverage", LINE_COUNT_RUSTFLAGS, "0"),
    };

    let dir = paths::target_dir()?.join(dir_name);
    let mut build = paths::cargo();
    build.args(["build", "--package", "nova-fuzz", "--no-default-features", "--features=libfuzzer", "--target", &host]);

    let mut starts_nodes = false;
    for bin in read_manifest()?.bin.iter().filter(|bin| targets.contains(&bin.name)) {
        starts_nodes |= bin.required_features.iter().any(|feature| feature == "nodes");
        build.args(["--bin", &bin.name, "--features", &bin.required_features.join(",")]);
    }

    build.env("CARGO_TARGET_DIR", &dir).env("RUSTFLAGS", rustflags).env("CARGO_PROFILE_DEV_OPT_LEVEL", opt_level);
    report::build("building the targets", &mut build)?;

    let bins = dir.join(host).join("debug");
    if starts_nodes {
        add_supervisor(&bins)?;
    }
    Ok(bins)
}

/// Puts the tests' supervisor beside the targets. An instrumented one would not link without libFuzzer.
fn add_supervisor(bins: &Path) -> anyhow::Result<()> {
    let build = ["build", "--workspace", layout::WASM, lint::WITH_CLIPPY, "--bin=nova-supervisor"];
    report::build("building the supervisor", paths::cargo().args(build))?;

    let supervisor = paths::profile_dir("dev")?.join("nova-supervisor");
    std::fs::copy(supervisor, bins.join("nova-supervisor")).context("failed to copy the supervisor")?;
    Ok(())
}

fn host_triple() -> anyhow::Result<String> {
    let version = report::quiet(Command::new("rustc").arg("-vV"))?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("`rustc -vV` did not report a host triple")?.to_owned())
}

/// Runs one target on each core at a time.
fn fuzz_all(bins: &Path, targets: &[String], seconds: u64) -> anyhow::Result<Vec<FuzzResult>> {
    let mut results = Vec::new();

    for batch in targets.chunks(std::thread::available_parallelism()?.get()) {
        let description = format!("{}, {seconds} s", batch.join(" and "));
        results.extend(report::step(&description, || fuzz_concurrently(bins, batch, seconds))?);
    }

    Ok(results)
}

fn fuzz_concurrently(bins: &Path, targets: &[String], seconds: u64) -> anyhow::Result<Vec<FuzzResult>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = targets.iter().map(|target| scope.spawn(move || fuzz(bins, target, seconds))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?).collect()
    })
}

fn fuzz(bins: &Path, target: &str, seconds: u64) -> anyhow::Result<FuzzResult> {
    let corpora = corpus_dirs(target)?;
    let artifacts = paths::root().join("tests/fuzz/artifacts").join(target);
    std::fs::create_dir_all(&artifacts)?;

    let mut command = Command::new(bins.join(target));
    command.args(&corpora).arg(format!("-artifact_prefix={}/", artifacts.display()));
    command.arg(format!("-max_total_time={seconds}")).arg(format!("-max_len={MAX_LEN}"));

    command
        .arg(format!("-timeout={INPUT_TIMEOUT_SECS}"))
        .arg(format!("-rss_limit_mb={RSS_LIMIT_MIB}"))
        .arg("-print_final_stats=1");

    let started = Instant::now();
    let output = command.output().with_context(|| format!("cannot run {target}"))?;
    let elapsed = started.elapsed();
    let stderr = String::from_utf8_lossy(&output.stderr);

    // Not a directory listing, which would miss a crash that an earlier run has already saved.
    let finding =
        stderr.lines().rev().find_map(|line| Some(PathBuf::from(line.split_once("Test unit written to ")?.1)));
    if !output.status.success() && finding.is_none() {
        bail!("{target} exited with {} without saving an input:\n{stderr}", output.status);
    }

    // A target that keeps state between inputs may not fail again on the saved one.
    if let Some(input) = &finding {
        std::fs::write(input.with_extension("log"), &output.stderr)?;
    }

    Ok(FuzzResult {
        target: target.to_owned(),
        seconds: elapsed.as_secs(),
        runs: parse_runs(&stderr),
        corpus: list_files(&corpora[0])?.len(),
        coverage: None,
        finding: finding.map(|file| file.strip_prefix(paths::root()).unwrap_or(&file).to_owned()),
    })
}

/// Returns the working corpus, to which libFuzzer writes, and then the seeds, if there are any. The saved corpus is
/// added to the working one.
fn corpus_dirs(target: &str) -> anyhow::Result<Vec<PathBuf>> {
    let corpus = paths::work_dir("corpus")?.join(target);
    std::fs::create_dir_all(&corpus)?;

    let archive = corpus_archive(target);
    if archive.is_file() {
        report::quiet(Command::new("tar").args(["--extract", "--file"]).arg(archive).arg("--directory").arg(&corpus))?;
    }

    let seeds = paths::root().join("tests/fuzz/seeds").join(target);
    Ok(if seeds.is_dir() { vec![corpus, seeds] } else { vec![corpus] })
}

/// Returns the file with the minimized corpus of the last long run.
fn corpus_archive(target: &str) -> PathBuf {
    paths::root().join("tests/fuzz/corpora").join(format!("{target}.tar.gz"))
}

fn list_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

fn parse_runs(stderr: &str) -> u64 {
    let stat = stderr.lines().find_map(|line| line.strip_prefix("stat::number_of_executed_units:"));
    stat.and_then(|number| number.trim().parse().ok()).unwrap_or_default()
}

fn print_table(results: &[FuzzResult]) {
    println!("{:<18} {:>7} {:>12} {:>7} {:>9}  finding", "target", "seconds", "runs", "corpus", "coverage");

    for FuzzResult { target, seconds, runs, corpus, coverage, finding } in results {
        let coverage = coverage.as_ref().map_or("-".to_owned(), |coverage| format!("{}%", coverage.percent()));
        let finding = finding.as_ref().map_or("none".to_owned(), |file| file.display().to_string());
        println!("{target:<18} {seconds:>7} {runs:>12} {corpus:>7} {coverage:>9}  {finding}");
    }
}

impl Coverage {
    /// Returns the share of covered lines, rounded down.
    pub(crate) fn percent(&self) -> u64 {
        100 * self.covered_lines / self.lines.max(1)
    }
}
