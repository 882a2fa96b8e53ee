//! Chaos test: sends traffic in both directions while node components are randomly killed, disconnected, filled up and
//! reconfigured. Afterwards clients, audit logs and upstreams must agree, and no resources may have leaked.
//!
//! `NOVA_CHAOS_SECONDS` sets the duration of the long run, and `NOVA_CHAOS_SEED` replays its sequence of faults.

use anyhow::{Context, bail, ensure};
use nova_e2e::chaos::Report;

use crate::scenario::{check_all, lab};

/// Maximum number of problems printed per category.
const MAX_SHOWN: usize = 10;

#[test]
#[ignore = "system: needs user namespaces and curl"]
fn fixed_seed() -> anyhow::Result<()> {
    run("20", Some("1"))
}

#[test]
#[ignore = "long: takes minutes"]
fn random_seed() -> anyhow::Result<()> {
    let seconds = std::env::var("NOVA_CHAOS_SECONDS");
    let seed = std::env::var("NOVA_CHAOS_SEED");
    run(seconds.as_deref().unwrap_or("180"), seed.as_deref().ok())
}

fn run(seconds: &str, seed: Option<&str>) -> anyhow::Result<()> {
    let output = lab("chaos").args(["--seconds", seconds]).args(seed.map(|seed| format!("--seed={seed}"))).output()?;
    ensure!(output.status.success(), "chaos run failed with {}", output.status);

    let Report { seed, requests, succeeded, kills, outcomes, records, agreement, leaks } =
        serde_json::from_slice(&output.stdout).context("failed to parse the chaos report")?;
    println!("seed {seed}: {requests} requests, {succeeded} responses, {kills} kills");

    check_all([
        ("every request has an outcome", ensure_no_problems(&outcomes, seed)),
        ("every connection has exactly one audit record", ensure_no_problems(&records, seed)),
        ("upstreams and audit logs agree", ensure_no_problems(&agreement, seed)),
        ("no resource leaks", ensure_no_problems(&leaks, seed)),
    ])
}

fn ensure_no_problems(problems: &[String], seed: u64) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    let shown: Vec<&str> = problems.iter().take(MAX_SHOWN).map(String::as_str).collect();
    bail!("{} problems; NOVA_CHAOS_SEED={seed} repeats the run\n{}", problems.len(), shown.join("\n"))
}
