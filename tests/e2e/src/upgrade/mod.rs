//! A node that is upgraded while it is used. Callers outside and apps in guests call all the time and try nothing twice, while the
//! script of `deploy/upgrade` replaces the program of one instance after the other; the lab is its service manager.

mod calls;
mod manager;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use self::calls::BackgroundLoad;
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};
use crate::lab::stage::{GuestKind, Artifacts};
use crate::programs::load::LoadOutcome;

/// Arguments of `nova-lab upgrade`.
#[derive(clap::Args)]
pub struct Args {
    /// The supervisor to start from [default: the current build]
    #[arg(long)]
    from: Option<PathBuf>,
    /// The upgrade script
    #[arg(long)]
    script: PathBuf,
    /// Requests that are sent at least while this build replaces itself
    #[arg(long, default_value_t = 20_000)]
    requests: u64,
}

/// What callers got while both instances were replaced, once or more often.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct UpgradeStats {
    /// How often both instances were replaced.
    pub upgrades: u64,
    /// Short requests.
    pub requests: LoadOutcome,
    /// Answers that took seconds.
    pub streams: LoadOutcome,
}

/// A run.
#[derive(Debug, Serialize, Deserialize)]
pub struct UpgradeReport {
    /// From the previous build to this one.
    pub from_previous: UpgradeStats,
    /// From this build to this build.
    pub from_current: UpgradeStats,
}

/// Plays it in namespaces of its own, and prints the report as JSON.
///
/// # Errors
/// When the stage cannot be set, or the script gives up.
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
    let setup = NodeOptions { kind: GuestKind::Process, issuer: Issuer::Dev, programs: &installed, keep_guests: false };
    let mut node = LabNode::start(&stage, &setup, &run_dir)?;
    let result = run_upgrades(&mut node, args, &current);
    if result.is_err() {
        eprintln!("{}", node.log_tails());
    }
    println!("{}", serde_json::to_string(&result?)?);
    step("taking the node down", || node.stop())?;
    Ok(ExitCode::SUCCESS)
}

fn run_upgrades(node: &mut LabNode, args: &Args, current: &Path) -> anyhow::Result<UpgradeReport> {
    let mut report = UpgradeReport { from_previous: UpgradeStats::default(), from_current: UpgradeStats::default() };
    step("upgrade from the previous build", || upgrade(node, args, current, &mut report.from_previous))?;
    // From here on, a process that starts has the policy from its own store alone, and the endpoints from the node agent.
    fs::remove_file(node.run_dir.join("node/bundle.tar.gz"))?;
    while report.from_current.requests.answered < args.requests {
        step("upgrade from this build", || upgrade(node, args, current, &mut report.from_current))?;
    }
    Ok(report)
}

/// Replaces both instances, and adds what was lost meanwhile.
fn upgrade(node: &mut LabNode, args: &Args, to: &Path, stats: &mut UpgradeStats) -> anyhow::Result<()> {
    let load = BackgroundLoad::start(node)?;
    let result = manager::upgrade(node, &args.script, to);
    let (requests, streams) = load.finish()?;
    result?;
    ensure!(requests.answered > 0 && streams.answered > 0, "nobody was answered: {requests:?} {streams:?}");
    stats.upgrades += 1;
    stats.requests.merge(requests);
    stats.streams.merge(streams);
    Ok(())
}

/// A program that can be copied for nothing: the folder of the run is in memory.
fn write_wrapper(run_dir: &Path, name: &str, real: &Path) -> anyhow::Result<PathBuf> {
    let path = run_dir.join(name);
    fs::write(&path, format!("#!/bin/sh\nexec '{}' \"$@\"\n", real.display()))?;
    manager::make_executable(&path)?;
    Ok(path)
}
