//! Chaos test: sends traffic in both directions while node components are randomly killed, disconnected, filled up and
//! reconfigured. Afterwards clients, audit logs and upstreams must agree, and no resources may have leaked.
//!
//! `NOVA_CHAOS_SECONDS` sets the duration of the long runs, and `NOVA_CHAOS_SEED` replays their sequence of faults.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail, ensure};
use nova_e2e::chaos::{self, Report};

use crate::scenario::{check_all, lab};

/// Maximum number of problems printed per category.
const MAX_SHOWN: usize = 10;

#[test]
#[ignore = "system: needs user namespaces and curl"]
fn fixed_seed() -> anyhow::Result<()> {
    check(&run(lab("chaos").args(["--seconds=20", "--seed=1"]))?)
}

#[test]
#[ignore = "long: takes minutes"]
fn random_seed() -> anyhow::Result<()> {
    check(&run(&mut long_run("180"))?)
}

#[test]
#[ignore = "long: takes an hour"]
fn levels_off() -> anyhow::Result<()> {
    let report = run(long_run("3600").arg("--soak"))?;
    ensure!(!report.trends.is_empty(), "no resource usage was sampled");

    // `cargo xtask evidence` publishes these files.
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("soak");
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("report.json"), serde_json::to_vec(&report)?)?;
    fs::write(dir.join("plot.svg"), chaos::plot(&report.trends)?)?;

    check(&report)
}

fn long_run(default_seconds: &str) -> Command {
    let seconds = std::env::var("NOVA_CHAOS_SECONDS");
    let seed = std::env::var("NOVA_CHAOS_SEED");

    let mut command = lab("chaos");
    command.args(["--seconds", seconds.as_deref().unwrap_or(default_seconds)]);
    command.args(seed.map(|seed| format!("--seed={seed}")));
    command
}

fn run(command: &mut Command) -> anyhow::Result<Report> {
    let output = command.output()?;
    ensure!(output.status.success(), "chaos run failed with {}", output.status);
    serde_json::from_slice(&output.stdout).context("failed to parse the chaos report")
}

fn check(report: &Report) -> anyhow::Result<()> {
    let seed = report.seed;
    println!("seed {seed}: {:?}, {:?}", report.requests, report.faults);
    report.trends.iter().for_each(|trend| println!("{trend}"));

    let growing = report.trends.iter().filter(|trend| !trend.levels_off());
    let growing: Vec<_> = growing.map(ToString::to_string).collect();

    check_all([
        ("every request has an outcome", ensure_no_problems(&report.outcomes, seed)),
        ("every call is audited", ensure_no_problems(&report.records, seed)),
        ("upstreams and audit logs agree", ensure_no_problems(&report.agreement, seed)),
        ("no resource leaks", ensure_no_problems(&report.leaks, seed)),
        ("resource usage levels off", ensure_no_problems(&growing, seed)),
    ])
}

fn ensure_no_problems(problems: &[String], seed: u64) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    let shown: Vec<&str> = problems.iter().take(MAX_SHOWN).map(String::as_str).collect();
    bail!("{} problems; NOVA_CHAOS_SEED={seed} repeats the run\n{}", problems.len(), shown.join("\n"))
}
