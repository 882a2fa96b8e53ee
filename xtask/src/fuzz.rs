//! `cargo xtask fuzz`: builds the targets in `tests/fuzz` with coverage instrumentation and runs them with libFuzzer.
//!
//! SanitizerCoverage is an LLVM pass that stable rustc also has, so neither nightly nor cargo-fuzz is needed, only a
//! C++ compiler for libFuzzer. Findings go to `tests/fuzz/artifacts`, and the corpus stays under `target/`.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use crate::{layout, lint, paths, report};

/// Compiler flags that instrument every crate for libFuzzer.
const COVERAGE_RUSTFLAGS: &str = "--cfg fuzzing -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Cdebug-assertions -Coverflow-checks";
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
    /// Seconds to run each target
    #[arg(long, default_value_t = 30)]
    seconds: u64,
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

/// The result of fuzzing one target.
#[derive(Serialize)]
pub(crate) struct FuzzResult {
    pub(crate) target: String,
    /// Number of inputs executed.
    runs: u64,
    /// Number of inputs in the corpus.
    corpus: usize,
    /// Path of the failing input, if any.
    pub(crate) finding: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let results = run_targets(&select_targets(&args.targets)?, args.seconds)?;
    if args.json {
        println!("{}", serde_json::to_string(&results)?);
    } else {
        print_table(&results);
    }
    Ok(if results.iter().any(|result| result.finding.is_some()) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Builds the targets and runs each for `seconds`.
pub(crate) fn run_targets(targets: &[String], seconds: u64) -> anyhow::Result<Vec<FuzzResult>> {
    let bins = build(targets)?;
    targets
        .iter()
        .map(|target| report::step(&format!("{target}, {seconds} s"), || fuzz(&bins, target, seconds)))
        .collect()
}

/// Returns the names of all targets.
pub(crate) fn targets() -> anyhow::Result<Vec<String>> {
    Ok(read_manifest()?.bin.into_iter().map(|bin| bin.name).collect())
}

fn read_manifest() -> anyhow::Result<Manifest> {
    let text = std::fs::read_to_string(paths::root().join("tests/fuzz/Cargo.toml"))?;
    toml::from_str(&text).context("tests/fuzz/Cargo.toml")
}

fn select_targets(requested: &[String]) -> anyhow::Result<Vec<String>> {
    let all = targets()?;
    if let Some(unknown) = requested.iter().find(|name| !all.contains(name)) {
        bail!("unknown target {unknown}; available targets: {}", all.join(", "));
    }
    Ok(if requested.is_empty() { all } else { requested.to_vec() })
}

/// Builds the targets. Passing `--target` keeps build scripts and proc macros uninstrumented.
fn build(targets: &[String]) -> anyhow::Result<PathBuf> {
    let host = host_triple()?;
    let dir = paths::target_dir()?.join("fuzz");
    let mut build = paths::cargo();
    build.args(["build", "--package", "nova-fuzz", "--no-default-features", "--features=libfuzzer", "--target", &host]);

    let mut starts_nodes = false;
    for bin in read_manifest()?.bin.iter().filter(|bin| targets.contains(&bin.name)) {
        starts_nodes |= bin.required_features.iter().any(|feature| feature == "nodes");
        build.args(["--bin", &bin.name, "--features", &bin.required_features.join(",")]);
    }

    build.env("CARGO_TARGET_DIR", &dir).env("RUSTFLAGS", COVERAGE_RUSTFLAGS).env("CARGO_PROFILE_DEV_OPT_LEVEL", "1");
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

fn fuzz(bins: &Path, target: &str, seconds: u64) -> anyhow::Result<FuzzResult> {
    let corpus = paths::work_dir("corpus")?.join(target);
    let artifacts = paths::root().join("tests/fuzz/artifacts").join(target);
    std::fs::create_dir_all(&corpus)?;
    std::fs::create_dir_all(&artifacts)?;
    let mut command = Command::new(bins.join(target));

    // libFuzzer writes to the first directory and only reads the others.
    let seeds = Some(paths::root().join("tests/fuzz/seeds").join(target)).filter(|seeds| seeds.is_dir());
    command.arg(&corpus).args(seeds).arg(format!("-artifact_prefix={}/", artifacts.display()));
    command.arg(format!("-max_total_time={seconds}")).arg(format!("-max_len={MAX_LEN}"));

    command
        .arg(format!("-timeout={INPUT_TIMEOUT_SECS}"))
        .arg(format!("-rss_limit_mb={RSS_LIMIT_MIB}"))
        .arg("-print_final_stats=1");

    let output = command.output().with_context(|| format!("cannot run {target}"))?;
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

    Ok(FuzzResult { target: target.to_owned(), runs: parse_runs(&stderr), corpus: list_files(&corpus)?.len(), finding })
}

fn list_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

fn parse_runs(stderr: &str) -> u64 {
    let stat = stderr.lines().find_map(|line| line.strip_prefix("stat::number_of_executed_units:"));
    stat.and_then(|number| number.trim().parse().ok()).unwrap_or_default()
}

fn print_table(results: &[FuzzResult]) {
    println!("{:<24} {:>12} {:>8}  finding", "target", "runs", "corpus");
    for result in results {
        let finding = result.finding.as_ref().map_or("none".to_owned(), |file| {
            let root = paths::root();
            file.strip_prefix(&root).unwrap_or(file).display().to_string()
        });
        println!("{:<24} {:>12} {:>8}  {finding}", result.target, result.runs, result.corpus);
    }
}
