//! A node that is upgraded while it is used. Callers outside and apps in guests call all the time and try nothing twice, while the
//! script of `deploy/upgrade` replaces the program of one instance after the other; the lab is its service manager.

mod calls;
mod manager;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use self::calls::Calls;
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Side};
use crate::lab::node::{Node, Setup, step};
use crate::lab::stage::{GuestKind, Stage};
use crate::programs::load::Outcome;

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
pub struct Lost {
    /// How often both instances were replaced.
    pub upgrades: u64,
    /// Short requests.
    pub requests: Outcome,
    /// Answers that took seconds.
    pub streams: Outcome,
}

/// A run.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// From the previous build to this one.
    pub from_previous: Lost,
    /// From this build to this build.
    pub from_current: Lost,
}

/// Plays it in namespaces of its own, and prints the report as JSON.
///
/// # Errors
/// When the stage cannot be set, or the script gives up.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Process)? {
        Side::Outer(code) => return Ok(code),
        Side::Inner(run_dir) => run_dir,
    };
    let stage = Stage::from_env()?;
    let previous = args.from.clone().unwrap_or_else(|| stage.host("nova-supervisor"));
    let previous = program(&run_dir, "previous", &previous)?;
    let current = program(&run_dir, "current", &stage.host("nova-supervisor"))?;
    let installed = manager::install(&run_dir, &previous)?;
    let setup = Setup { kind: GuestKind::Process, issuer: Issuer::Dev, programs: &installed, keeps_guests: false };
    let mut node = Node::start(&stage, &setup, &run_dir)?;
    let played = play(&mut node, args, &current);
    if played.is_err() {
        eprintln!("{}", node.last_words());
    }
    println!("{}", serde_json::to_string(&played?)?);
    step("taking the node down", || node.stop())?;
    Ok(ExitCode::SUCCESS)
}

fn play(node: &mut Node, args: &Args, current: &Path) -> anyhow::Result<Report> {
    let mut report = Report { from_previous: Lost::default(), from_current: Lost::default() };
    step("upgrade from the previous build", || upgrade(node, args, current, &mut report.from_previous))?;
    // From here on, a process that starts has the policy from its own store alone, and the endpoints from the node agent.
    fs::remove_file(node.run.join("node/bundle.tar.gz"))?;
    while report.from_current.requests.answered < args.requests {
        step("upgrade from this build", || upgrade(node, args, current, &mut report.from_current))?;
    }
    Ok(report)
}

/// Replaces both instances, and adds what was lost meanwhile.
fn upgrade(node: &mut Node, args: &Args, to: &Path, lost: &mut Lost) -> anyhow::Result<()> {
    let calls = Calls::begin(node)?;
    let upgraded = manager::upgrade(node, &args.script, to);
    let (requests, streams) = calls.end()?;
    upgraded?;
    ensure!(requests.answered > 0 && streams.answered > 0, "nobody was answered: {requests:?} {streams:?}");
    lost.upgrades += 1;
    lost.requests.take(requests);
    lost.streams.take(streams);
    Ok(())
}

/// A program that can be copied for nothing: the folder of the run is in memory.
fn program(run_dir: &Path, name: &str, real: &Path) -> anyhow::Result<PathBuf> {
    let path = run_dir.join(name);
    fs::write(&path, format!("#!/bin/sh\nexec '{}' \"$@\"\n", real.display()))?;
    manager::make_executable(&path)?;
    Ok(path)
}
