//! The upgrade guide, run: from an earlier build of the supervisor to this one, and from this one to itself.

use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, ensure};
use nova_tests::lab::stage::{GuestKind, Stage};
use nova_tests::suite::Suite;
use nova_tests::upgrade::Report;

const LAB: &str = env!("CARGO_BIN_EXE_nova-lab");
/// Requests that this build must answer while it replaces itself.
const REQUESTS: u64 = 20_000;
/// Callers with one request open at a time. The previous build closes an idle connection in the moment in which it is told to stop, and
/// the socket of a guest before its relay knows: each caller can lose one request to each of the two instances. This build must not.
const LOST_BY_PREVIOUS: u64 = 13 * 2;

fn main() -> ExitCode {
    let mut suite = Suite::from_env();
    let names = [
        "a rolling upgrade from the previous build cuts no long answer",
        "a rolling upgrade under load loses no request and cuts no long answer",
    ];
    if suite.wants_with(&["upgrade"], 1, &names.map(str::to_owned)) {
        match play() {
            Err(error) => suite.result(names[1], Err(error)),
            Ok(report) => {
                suite.result(names[0], from_previous(&report));
                suite.result(names[1], from_current(&report));
            }
        }
    }
    suite.finish()
}

fn from_previous(report: &Report) -> anyhow::Result<()> {
    let lost = &report.from_previous;
    println!("from the previous build: {lost:?}");
    ensure!(lost.streams.lost() == 0 && lost.requests.lost() <= LOST_BY_PREVIOUS, "{lost:#?}");
    Ok(())
}

fn from_current(report: &Report) -> anyhow::Result<()> {
    let lost = &report.from_current;
    println!("from this build: {lost:?}");
    ensure!(lost.requests.answered >= REQUESTS, "only {} requests", lost.requests.answered);
    ensure!(lost.requests.lost() == 0 && lost.streams.lost() == 0, "{lost:#?}");
    Ok(())
}

fn play() -> anyhow::Result<Report> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy").join("upgrade/upgrade.sh");
    let output = Command::new(LAB)
        .args(["upgrade", "--stage", &serde_json::to_string(Stage::shared(GuestKind::Process)?)?])
        .args(["--requests", &REQUESTS.to_string(), "--script"])
        .arg(script)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "the upgrade ended with {}", output.status);
    serde_json::from_slice(&output.stdout).context("the upgrade printed no report")
}
