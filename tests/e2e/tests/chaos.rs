//! Chaos test: sends traffic in both directions while node components are randomly killed, disconnected, filled up and
//! reconfigured. Afterwards clients, audit logs and upstreams must agree, and no resources may have leaked.
//!
//! `NOVA_CHAOS_SECONDS` sets the duration of the long run, and `NOVA_CHAOS_SEED` replays its sequence of faults.

use std::process::Command;

use anyhow::{Context, ensure};
use nova_e2e::chaos::{Problems, Report};

use crate::scenario::{check_all, lab};

#[test]
#[ignore = "system: needs user namespaces and curl"]
fn fixed_seed() -> anyhow::Result<()> {
    check(&run(lab("chaos").args(["--seconds=20", "--seed=1"]))?)
}

#[test]
#[ignore = "long: takes minutes"]
fn random_seed() -> anyhow::Result<()> {
    let seconds = std::env::var("NOVA_CHAOS_SECONDS");
    let seed = std::env::var("NOVA_CHAOS_SEED");

    let mut command = lab("chaos");
    command.args(["--seconds", seconds.as_deref().unwrap_or("180")]);
    command.args(seed.map(|seed| format!("--seed={seed}")));
    check(&run(&mut command)?)
}

fn run(command: &mut Command) -> anyhow::Result<Report> {
    let output = command.output()?;
    ensure!(output.status.success(), "chaos run failed with {}", output.status);
    serde_json::from_slice(&output.stdout).context("failed to parse the chaos report")
}

fn check(report: &Report) -> anyhow::Result<()> {
    let seed = report.seed;
    println!("seed {seed}: {:?}, {:?}", report.calls, report.faults);

    check_all(report.criteria.iter().map(|criterion| (&criterion.name, ensure_none(&criterion.problems, seed))))
}

fn ensure_none(problems: &Problems, seed: u64) -> anyhow::Result<()> {
    let Problems { count, examples } = problems;
    ensure!(*count == 0, "{count} problems; NOVA_CHAOS_SEED={seed} repeats the run\n{}", examples.join("\n"));
    Ok(())
}
