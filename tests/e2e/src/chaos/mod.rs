//! Chaos test: injects faults into a node under load, then checks its invariants.
//!
//! External clients and apps in guests send requests continuously and never retry. Meanwhile, on a schedule derived
//! from a seed, supervisors and the node agent are killed, pods restart, links are cut or slowed, rules and identities
//! change, and a disk fills up. Afterwards the clients' journal, the audit logs and the upstreams' records must agree,
//! and the node must have leaked no resources.
//!
//! ```text
//! injectors -- faults --> node <-- requests -- clients
//!     |                    |                      |
//!  history          logs, upstreams            journal
//!     \--------------------+-------> checker <----/
//! ```

mod clients;
mod context;
mod faults;
mod history;
mod invariants;
mod logs;
mod resources;

use std::path::Path;
use std::process::ExitCode;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use self::clients::{CLIENTS, Journal};
use self::context::{ChaosContext, request_paths, rules};
use self::history::FaultHistory;
use self::invariants::InvariantChecker;
use self::logs::AuditLogs;
use self::resources::ResourceSnapshot;
use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::deployment::Deployment;
use crate::lab::files::A;
use crate::lab::identities::Issuer;
use crate::lab::instance::SupervisorInstance;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};

/// Time allowed for logs to be flushed and connections to close.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// tmpfs options for one instance's disk: above the 64 MiB of free space that the audit log requires, yet small enough
/// to fill in memory.
const SMALL_DISK_OPTIONS: &str = "size=160m,mode=0755";

/// Arguments of `nova-scenario chaos`.
#[derive(clap::Args)]
pub struct Args {
    /// Seed of an earlier run to reproduce
    #[arg(long)]
    seed: Option<u64>,
    /// Duration of fault injection, in seconds
    #[arg(long, default_value_t = 180)]
    seconds: u64,
}

/// The result of a run, with invariant violations grouped by category.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// Seed that reproduces the run.
    pub seed: u64,
    /// Number of requests sent.
    pub requests: usize,
    /// Number of requests that got a response.
    pub succeeded: usize,
    /// Number of times that supervisors were killed.
    pub kills: usize,
    /// Requests with a missing or unexplained outcome at the client.
    pub outcomes: Vec<String>,
    /// Connections without exactly one audit record, and breaks in the audit chain.
    pub records: Vec<String>,
    /// Requests on which the upstreams and the audit logs disagree.
    pub agreement: Vec<String>,
    /// Resources that leaked, relative to the idle node.
    pub leaks: Vec<String>,
}

/// Runs the chaos test in fresh namespaces and prints the report as JSON.
///
/// # Errors
/// Fails if the lab cannot be set up or a component does not recover.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Process)? {
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };

    let stage = Artifacts::from_env()?;
    let seed = args.seed.unwrap_or_else(|| fastrand::u32(..).into());
    eprintln!("seed {seed}: set NOVA_CHAOS_SEED={seed} to reproduce this run");
    mount_small_disk(&run_dir.join("node-b"))?;
    let programs = [stage.binary("nova-supervisor"), stage.binary("nova-supervisor")];
    let setup = NodeOptions {
        kind: GuestKind::Process,
        deployment: Deployment::standard(GuestKind::Process)?,
        issuer: Issuer::Files,
        programs: &programs,
        keep_guests: true,
    };
    let mut node = LabNode::start(&stage, &setup, &run_dir)?;
    let result = run_scenario(&mut node, &programs[0], seed, Duration::from_secs(args.seconds));

    if result.is_err() {
        eprintln!("{}", node.log_tails());
    }

    println!("{}", serde_json::to_string(&result?)?);
    Ok(ExitCode::SUCCESS)
}

fn run_scenario(node: &mut LabNode, supervisor: &Path, seed: u64, duration: Duration) -> anyhow::Result<Report> {
    node.publish_rules(&rules(None))?;
    let baseline = step("record idle resource usage", || ResourceSnapshot::baseline(node))?;
    let history = FaultHistory::new();

    // The supervisor fault injector needs exclusive access to the instances, while all other threads share the node.
    let mut supervisors = std::mem::take(&mut node.supervisors);
    let context = ChaosContext::new(node, &history, seed, duration);
    let result = step("inject faults under load", || run_under_faults(&context, &mut supervisors));
    let mut app_targets = std::mem::take(&mut *context.received());
    node.supervisors = supervisors;
    let journal = result.with_context(|| format!("seed {seed}, fault history:\n{}", history.format_all()))?;

    step("wait for recovery", || {
        node.publish_rules(&rules(None))?;
        node.wait_until_serving()
    })?;

    app_targets.extend(request_paths(&node.guest(A).requests()?));
    let checker = InvariantChecker {
        journal: &journal,
        history: &history,
        app_paths: app_targets,
        stub_paths: request_paths(&node.external.records("stripe")?),
    };

    let calls = || journal.rounds.iter().flat_map(|round| round.results.iter().flatten());
    step("check invariants", || {
        Ok(Report {
            seed,
            requests: calls().count(),
            succeeded: calls().filter(|call| call.error.is_none()).count(),
            kills: history.kill_count(),
            outcomes: checker.check_outcomes(),
            records: wait_until_settled(|| {
                Ok([checker.check_records(&AuditLogs::read(node)?), AuditLogs::verify_chains(node, supervisor)]
                    .concat())
            })?,
            agreement: wait_until_settled(|| Ok(checker.check_agreement(&AuditLogs::read(node)?)))?,
            leaks: wait_until_settled(|| Ok(ResourceSnapshot::capture(node)?.leaks_since(&baseline)))?,
        })
    })
}

/// Runs the fault injectors and the clients until the deadline.
fn run_under_faults(context: &ChaosContext<'_>, supervisors: &mut [SupervisorInstance]) -> anyhow::Result<Journal> {
    std::thread::scope(|scope| {
        let injectors = [
            scope.spawn(move || faults::inject_supervisor_faults(context, supervisors)),
            scope.spawn(move || faults::inject_guest_faults(context)),
            scope.spawn(move || faults::inject_trust_faults(context)),
        ];

        let request_threads =
            CLIENTS.each_ref().map(|client| scope.spawn(move || clients::run_requests(context, client)));
        let stream_threads = [false, true].map(|is_app| scope.spawn(move || clients::run_streams(context, is_app)));
        let mut journal = Journal::default();

        for injector in injectors {
            join(injector)?;
        }

        for rounds in request_threads {
            journal.rounds.extend(join(rounds)?);
        }

        for streams in stream_threads {
            journal.streams.extend(join(streams)?);
        }

        Ok(journal)
    })
}

fn join<T>(thread: ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    thread.join().map_err(|_| anyhow!("chaos thread panicked"))?
}

/// Polls `check` until it reports no problems or [`SETTLE_TIMEOUT`] elapses, and returns its last result.
fn wait_until_settled(mut check: impl FnMut() -> anyhow::Result<Vec<String>>) -> anyhow::Result<Vec<String>> {
    let start = Instant::now();
    loop {
        let problems = check()?;
        if problems.is_empty() || start.elapsed() > SETTLE_TIMEOUT {
            return Ok(problems);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn mount_small_disk(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir(dir)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(SMALL_DISK_OPTIONS)).context("failed to mount tmpfs")
}
