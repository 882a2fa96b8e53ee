//! Follows the upgrade guide under load and checks that no request is lost and no stream is truncated.

use std::path::Path;

use anyhow::{Context, ensure};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::upgrade::UpgradeReport;
use nova_testkit::workspace_root;

use crate::scenario::lab;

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
        // In about one stop out of several hundred, the kernel resets a TCP handshake that completes just as its
        // listener closes, even with tcp_migrate_req. `parts::accept` bounds that rate. The client sees the
        // reset either in `connect` or when it starts the TLS handshake.
        let resets = ["failed to connect: Connection reset", "TLS handshake failed: Connection reset"];
        let is_kernel_race =
            matches!(&phase.requests.examples[..], [only] if resets.iter().any(|reset| only.starts_with(reset)));
        ensure!(phase.requests.lost() == u64::from(is_kernel_race) && phase.streams.lost() == 0, "{phase:#?}");
    }

    Ok(())
}
