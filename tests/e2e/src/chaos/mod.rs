//! Chaos test: injects faults into a node under load, then checks its invariants.
//!
//! External clients and apps in guests send requests continuously and never retry. Meanwhile, on a schedule derived
//! from a seed, supervisors and the node agent are killed, pods come, go and restart, links are cut or slowed, rules and
//! identities change, and a disk fills up. Afterwards the clients' journal, the audit logs and the upstreams' records
//! must agree, and the node must have leaked no resources.
//!
//! A kill also frees whatever a daemon has leaked, and excuses missing records. A soak run therefore kills none, and
//! samples their resource usage instead.
//!
//! ```text
//! injectors -- faults --> node <-- requests -- clients
//!     |                    |                      |
//!  history          logs, upstreams            journal
//!     \--------------------+-------> checker <----/
//! ```

mod churn;
mod clients;
mod context;
mod faults;
mod history;
mod invariants;
mod logs;
mod publisher;
mod report;
mod resources;
mod trends;

use std::path::Path;
use std::process::ExitCode;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::mount::{MsFlags, mount};

pub use self::clients::RequestCounts;
use self::clients::{CLIENTS, Journal};
use self::context::{ChaosContext, request_paths};
pub use self::history::FaultCounts;
use self::history::FaultHistory;
use self::invariants::InvariantChecker;
use self::logs::AuditLogs;
use self::publisher::Publisher;
pub use self::report::Report;
use self::resources::ResourceSnapshot;
use self::trends::Process;
pub use self::trends::{Daemon, Resource, Trend, plot};
use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::deployment::Deployment;
use crate::lab::files::A;
use crate::lab::identities::Issuer;
use crate::lab::instance::SupervisorInstance;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};

/// Time allowed for logs to be flushed and connections to close. Pooled ones stay open for a minute.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Size of one instance's disk: above the 64 MiB of free space that the audit log requires, yet small enough to fill in
/// memory.
const SMALL_DISK_KIB: u64 = 160 * 1024;
/// Additional space for the audit log, for each second of the run.
const LOG_KIB_PER_SECOND: u64 = 100;

/// Arguments of `nova-scenario chaos`.
#[derive(clap::Args)]
pub struct Args {
    /// Seed of an earlier run to reproduce
    #[arg(long)]
    seed: Option<u64>,
    /// Duration of fault injection, in seconds
    #[arg(long, default_value_t = 180)]
    seconds: u64,
    /// Kill no daemon, and sample their memory, descriptors and tasks
    #[arg(long)]
    soak: bool,
}

/// The data that the threads of a run collected.
struct Observations {
    journal: Journal,
    trends: Vec<Trend>,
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
    mount_small_disk(&run_dir.join("node-b"), SMALL_DISK_KIB + args.seconds * LOG_KIB_PER_SECOND)?;
    let programs = [stage.binary("nova-supervisor"), stage.binary("nova-supervisor")];
    let setup = NodeOptions {
        kind: GuestKind::Process,
        deployment: Deployment::standard(GuestKind::Process)?,
        issuer: Issuer::Files,
        programs: &programs,
        keep_guests: true,
    };
    let mut node = LabNode::start(&stage, &setup, &run_dir)?;
    let result = run_scenario(&mut node, &programs[0], seed, args);

    if result.is_err() {
        eprintln!("{}", node.log_tails());
    }

    println!("{}", serde_json::to_string(&result?)?);
    Ok(ExitCode::SUCCESS)
}

fn run_scenario(node: &mut LabNode, supervisor: &Path, seed: u64, args: &Args) -> anyhow::Result<Report> {
    Publisher::new(node).republish()?;
    let baseline = step("record idle resource usage", || ResourceSnapshot::baseline(node))?;
    let history = FaultHistory::new();
    let sampled = if args.soak { trends::processes(node)? } else { Vec::new() };

    // The supervisor fault injector needs exclusive access to the instances, while all other threads share the node.
    let mut supervisors = std::mem::take(&mut node.supervisors);
    let context = ChaosContext::new(node, &history, seed, Duration::from_secs(args.seconds), !args.soak);
    let result = step("inject faults under load", || run_under_faults(&context, &mut supervisors, &sampled));
    let mut app_targets = std::mem::take(&mut *context.received());
    let bundles = context.publisher.bundle_count();
    node.supervisors = supervisors;

    let Observations { journal, trends } =
        result.with_context(|| format!("seed {seed}, fault history:\n{}", history.format_recent()))?;
    step("wait for recovery", || node.wait_until_serving())?;
    if !args.soak {
        resources::remove_dead_sockets(node)?;
    }

    app_targets.extend(request_paths(&node.guest(A).requests()?));
    let checker = InvariantChecker {
        journal: &journal,
        history: &history,
        app_paths: app_targets,
        stub_paths: request_paths(&node.external.records("stripe")?),
    };

    step("check invariants", || {
        Ok(Report {
            seed,
            seconds: args.seconds,
            requests: journal.count_requests(),
            faults: history.count(),
            bundles,
            trends,
            outcomes: checker.check_outcomes(),
            records: wait_until_settled(|| {
                Ok([checker.check_records(&AuditLogs::read(node)?), AuditLogs::verify_chains(node, supervisor)]
                    .concat())
            })?,
            agreement: wait_until_settled(|| Ok(checker.check_agreement(&AuditLogs::read(node)?)))?,
            leaks: find_leaks(node, &baseline)?,
        })
    })
}

/// Describes what the idle node holds beyond `baseline`.
fn find_leaks(node: &LabNode, baseline: &ResourceSnapshot) -> anyhow::Result<Vec<String>> {
    let mut leaks = wait_until_settled(|| Ok(ResourceSnapshot::capture(node)?.leaks_since(baseline)))?;

    // A count does not say which socket is left, and a rare leak takes an hour to repeat.
    if let Some(last) = leaks.last_mut() {
        last.push_str("\nsockets of the supervisors:\n");
        last.push_str(&resources::list_sockets(node)?);
    }

    Ok(leaks)
}

/// Runs the fault injectors and the clients until the deadline.
fn run_under_faults(
    context: &ChaosContext<'_>,
    supervisors: &mut [SupervisorInstance],
    sampled: &[Process],
) -> anyhow::Result<Observations> {
    std::thread::scope(|scope| {
        let injectors = [
            scope.spawn(move || faults::inject_supervisor_faults(context, supervisors)),
            scope.spawn(move || faults::inject_guest_faults(context)),
            scope.spawn(move || faults::inject_trust_faults(context)),
        ];

        let sampler = scope.spawn(move || trends::sample(context, sampled));
        let jobs = scope.spawn(move || churn::run_jobs(context));
        let request_threads = CLIENTS.map(|client| scope.spawn(move || clients::run_requests(context, client)));
        let stream_threads = [false, true].map(|is_app| scope.spawn(move || clients::run_streams(context, is_app)));
        let mut journal = Journal::default();

        for injector in injectors {
            join(injector)?;
        }

        for rounds in request_threads.into_iter().chain([jobs]) {
            journal.rounds.extend(join(rounds)?);
        }

        for streams in stream_threads {
            journal.streams.extend(join(streams)?);
        }

        Ok(Observations { journal, trends: join(sampler)? })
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

fn mount_small_disk(dir: &Path, size_kib: u64) -> anyhow::Result<()> {
    std::fs::create_dir(dir)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let options = format!("size={size_kib}k,mode=0755");
    mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options.as_str())).context("failed to mount tmpfs")
}
