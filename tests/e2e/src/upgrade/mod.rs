//! Rolling upgrade under load.
//!
//! External clients and guest apps send requests continuously, without retries, while the `deploy/upgrade` script
//! replaces one supervisor instance after the other. The lab acts as the service manager.

mod clients;
mod manager;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::ensure;
use nova_programs::load::LoadOutcome;
use serde::{Deserialize, Serialize};

use self::clients::BackgroundLoad;
use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::deployment::Deployment;
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};

/// Arguments of `nova-scenario upgrade`.
#[derive(clap::Args)]
pub struct Args {
    /// Supervisor binary to upgrade from [default: the current build]
    #[arg(long)]
    from: Option<PathBuf>,
    /// Path of the upgrade script
    #[arg(long)]
    script: PathBuf,
    /// Minimum number of requests to send while this build replaces itself
    #[arg(long, default_value_t = 20_000)]
    requests: u64,
}

/// Client results accumulated over one or more upgrades.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct UpgradeStats {
    /// Number of times that both instances were replaced.
    pub upgrades: u64,
    /// Short requests.
    pub requests: LoadOutcome,
    /// Streaming responses that last several seconds.
    pub streams: LoadOutcome,
}

/// Result of `nova-scenario upgrade`.
#[derive(Debug, Serialize, Deserialize)]
pub struct UpgradeReport {
    /// Upgrade from the previous build to this one.
    pub from_previous: UpgradeStats,
    /// Upgrades from this build to itself.
    pub from_current: UpgradeStats,
}

/// Runs the scenario in private namespaces and prints the report as JSON.
///
/// # Errors
/// Fails if the lab cannot be set up or the upgrade script fails.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Process)? {
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };

    let stage = Artifacts::from_env()?;
    let previous = args.from.clone().unwrap_or_else(|| stage.binary("nova-supervisor"));
    let previous = write_wrapper(&run_dir, "previous", &previous)?;
    let current = write_wrapper(&run_dir, "current", &stage.binary("nova-supervisor"))?;
    let installed = manager::install(&run_dir, &previous)?;
    let setup = NodeOptions {
        kind: GuestKind::Process,
        deployment: Deployment::standard(GuestKind::Process)?,
        issuer: Issuer::Dev,
        programs: &installed,
        keep_guests: false,
    };
    let mut node = LabNode::start(&stage, &setup, &run_dir)?;
    let result = run_upgrades(&mut node, args, &current);

    if result.is_err() {
        eprintln!("{}", node.log_tails());
    }

    println!("{}", serde_json::to_string(&result?)?);
    step("stopping the node", || node.stop())?;
    Ok(ExitCode::SUCCESS)
}

fn run_upgrades(node: &mut LabNode, args: &Args, current: &Path) -> anyhow::Result<UpgradeReport> {
    let mut report = UpgradeReport { from_previous: UpgradeStats::default(), from_current: UpgradeStats::default() };
    step("upgrade from the previous build", || upgrade(node, args, current, &mut report.from_previous))?;

    // From here on, a new process must get its policy from its own store and its endpoints from the node agent.
    fs::remove_file(node.run_dir.join("node/bundle.tar.gz"))?;
    while report.from_current.requests.succeeded < args.requests {
        step("upgrade from this build", || upgrade(node, args, current, &mut report.from_current))?;
    }

    Ok(report)
}

/// Replaces both instances under load and adds the client results to `stats`.
fn upgrade(node: &mut LabNode, args: &Args, to: &Path, stats: &mut UpgradeStats) -> anyhow::Result<()> {
    let load = BackgroundLoad::start(node)?;
    let result = manager::upgrade(node, &args.script, to);
    let (requests, streams) = load.finish()?;
    result?;
    ensure!(
        requests.succeeded > 0 && streams.succeeded > 0,
        "no successful requests or streams: {requests:?} {streams:?}"
    );

    stats.upgrades += 1;
    stats.requests.merge(requests);
    stats.streams.merge(streams);
    Ok(())
}

/// Writes a wrapper script for `real`. The run directory is in memory, so copying the binary itself would be expensive.
fn write_wrapper(run_dir: &Path, name: &str, real: &Path) -> anyhow::Result<PathBuf> {
    let path = run_dir.join(name);
    fs::write(&path, format!("#!/bin/sh\nexec '{}' \"$@\"\n", real.display()))?;
    manager::make_executable(&path)?;
    Ok(path)
}
