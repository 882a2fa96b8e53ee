//! Follows the upgrade guide under load and checks that no request is lost and no stream is truncated.

use std::path::Path;

use anyhow::{Context, ensure};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::upgrade::{UpgradeReport, UpgradeStats};
use nova_testkit::workspace_root;

use crate::scenario::lab;

/// Even the shortest phase stops two instances, and each stop can reset a handshake.
const MIN_TOLERATED_RESETS: u64 = 2;
/// One more reset is tolerated per this many successful requests. The highest rate observed is one in 3,400.
/// `parts::accept` bounds the rate per closed listener.
const REQUESTS_PER_RESET: u64 = 2_500;

#[test]
#[ignore = "system: needs user namespaces and curl"]
fn from_current_build() -> anyhow::Result<()> {
    upgrade(None, 1_000)
}

/// Starts from the current build until there is a release.
#[test]
#[ignore = "long: takes minutes"]
fn from_latest_release() -> anyhow::Result<()> {
    upgrade(Artifacts::from_env()?.previous.as_deref(), 20_000)
}

/// Upgrades to the current build, and then repeatedly to itself until `requests` have been served.
fn upgrade(from: Option<&Path>, requests: u64) -> anyhow::Result<()> {
    let script = workspace_root().join("deploy/upgrade/upgrade.sh");
    let mut command = lab("upgrade");
    command.args(["--requests", &requests.to_string(), "--script"]).arg(script);

    if let Some(from) = from {
        command.arg("--from").arg(from);
    }

    let output = command.output()?;
    ensure!(output.status.success(), "upgrade failed with {}", output.status);

    let report: UpgradeReport = serde_json::from_slice(&output.stdout).context("failed to parse the upgrade report")?;
    println!("{report:?}");
    ensure!(report.from_current.requests.succeeded >= requests, "too few requests");

    for phase in [report.from_previous, report.from_current] {
        check_losses(&phase)?;
    }

    Ok(())
}

/// Fails if a stream was lost, or a request was lost for any reason but an occasional handshake reset.
fn check_losses(phase: &UpgradeStats) -> anyhow::Result<()> {
    ensure!(phase.streams.lost() == 0, "streams failed: {phase:#?}");

    // Only the first few messages are kept. A failure without a message counts as another error.
    let requests = &phase.requests;
    let resets = requests.examples.iter().filter(|error| is_handshake_reset(error)).count() as u64;
    ensure!(requests.lost() == resets, "requests failed: {phase:#?}");

    let max_resets = MIN_TOLERATED_RESETS + requests.succeeded / REQUESTS_PER_RESET;
    ensure!(resets <= max_resets, "more than {max_resets} handshakes were reset: {phase:#?}");
    Ok(())
}

/// Recognizes a kernel race: a TCP handshake that completes just as its listener closes is reset, even with
/// `tcp_migrate_req`. The client sees the reset either in `connect` or when it starts the TLS handshake.
fn is_handshake_reset(error: &str) -> bool {
    error.starts_with("failed to connect: Connection reset")
        || error.starts_with("TLS handshake failed: Connection reset")
}
