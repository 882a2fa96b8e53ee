//! A node in trouble: calls in both directions while its parts are killed, cut off, filled up and changed at random. Afterwards callers,
//! audit logs and upstreams must agree, and nothing may be left.
//!
//! The trouble takes a minute. `NOVA_CHAOS_SECONDS=180` makes it longer, and `NOVA_CHAOS_SEED` repeats a run: what is done, in which order
//! and after which pauses.

use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, bail, ensure};
use nova_tests::chaos::Report;
use nova_tests::lab::stage::{GuestKind, Stage};
use nova_tests::suite::Suite;

const LAB: &str = env!("CARGO_BIN_EXE_nova-lab");
const SECONDS: &str = "60";
/// Problems of one sort that are printed.
const SHOWN: usize = 10;

fn main() -> ExitCode {
    let mut suite = Suite::from_env();
    let names = [
        "in trouble, every request has an outcome at its caller",
        "after trouble, every connection has exactly one record",
        "after trouble, upstreams and audit logs agree on what was sent",
        "after trouble, nothing is left that was not there before",
    ];
    if suite.wants(1, &names.map(str::to_owned)) {
        match play() {
            Err(error) => suite.result(names[0], Err(error)),
            Ok(report) => {
                let Report { seed, requests, answered, kills, outcomes, records, agreement, rest } = report;
                println!("seed {seed}: {requests} requests, {answered} answered, {kills} kills");
                for (name, problems) in names.into_iter().zip([outcomes, records, agreement, rest]) {
                    suite.result(name, none_of(&problems, seed));
                }
            }
        }
    }
    suite.finish()
}

fn play() -> anyhow::Result<Report> {
    let seconds = std::env::var("NOVA_CHAOS_SECONDS").unwrap_or_else(|_| SECONDS.to_owned());
    let mut command = Command::new(LAB);
    command.args(["chaos", "--seconds", &seconds]);
    command.args(["--stage", &serde_json::to_string(Stage::shared(GuestKind::Process)?)?]);
    if let Ok(seed) = std::env::var("NOVA_CHAOS_SEED") {
        command.args(["--seed", &seed]);
    }
    let output = command.stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "the run ended with {}", output.status);
    serde_json::from_slice(&output.stdout).context("the run printed no report")
}

fn none_of(problems: &[String], seed: u64) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    let shown: Vec<&str> = problems.iter().take(SHOWN).map(String::as_str).collect();
    bail!("{} problems; NOVA_CHAOS_SEED={seed} repeats the run\n{}", problems.len(), shown.join("\n"))
}
