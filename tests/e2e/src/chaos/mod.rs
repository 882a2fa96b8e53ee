//! Chaos test: injects faults into a node under load, then checks its invariants.
//!
//! External clients and apps in guests send requests continuously and never retry. Meanwhile, on a schedule derived
//! from a seed, supervisors and the node agent are killed, pods come, go and restart, links are cut or slowed, rules and
//! identities change, and a disk fills up. The clients' journal, the audit logs and the upstreams' records must agree,
//! and afterwards the node must have leaked no resources.
//!
//! A kill also frees whatever a daemon has leaked, and excuses missing records. A soak run therefore kills none. It
//! sends a heavy load, needs a cause for every failed call, and samples the daemons' resource usage.
//!
//! ```text
//! injectors -- faults --> node <-- requests -- clients
//!     |                    |                      |
//!  history          logs, upstreams            journal
//!     \--------------------+-------> verifier <---/
//! ```

mod causes;
mod churn;
mod clients;
mod context;
mod faults;
mod history;
mod invariants;
mod logs;
mod outcomes;
mod publisher;
mod report;
mod resources;
mod traffic;
mod trends;
mod verifier;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::mount::{MsFlags, mount};

pub use self::causes::Cause;
use self::clients::{CLIENTS, STREAM_ROUTES};
use self::context::{ChaosContext, Mode};
pub use self::history::FaultCounts;
use self::history::FaultHistory;
use self::publisher::Publisher;
use self::report::Findings;
pub use self::report::{AuditCounts, CallCounts, Criterion, Problems, Report};
use self::resources::ResourceSnapshot;
pub use self::trends::TrendSummary;
use self::trends::{Process, Trend};
use self::verifier::Verifier;
use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::deployment::Deployment;
use crate::lab::files::{A, WORKLOADS};
use crate::lab::identities::Issuer;
use crate::lab::instance::SupervisorInstance;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};

/// Time allowed for logs to be flushed and connections to close. Pooled ones stay open for a minute.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Size of one instance's disk: enough for the logs that have not been checked and the 64 MiB that must stay free, yet
/// small enough to fill in memory.
const SMALL_DISK_MIB: u64 = 512;
/// Each endpoint's audit budget. It is the default on a disk with 200 GB free; that of the small disk would throttle.
const AUDIT_BYTES_PER_HOUR: i64 = 10_000_000_000;

/// Arguments of `nova-scenario chaos`.
#[derive(clap::Args)]
pub struct Args {
    /// Seed of an earlier run to reproduce
    #[arg(long)]
    seed: Option<u64>,
    /// Duration of fault injection, in seconds
    #[arg(long, default_value_t = 180)]
    seconds: u64,
    /// Send a heavy load, kill no daemon, and sample their resource usage
    #[arg(long)]
    soak: bool,
    /// Directory for the plot of a soak run, and for the logs around each problem
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The inputs of a run.
struct Plan<'a> {
    args: &'a Args,
    seed: u64,
    /// The resources of the idle node.
    baseline: ResourceSnapshot,
    /// The daemons whose resource usage is sampled.
    sampled: Vec<Process>,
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
    eprintln!("seed {seed}");

    mount_small_disk(&run_dir.join("node-b"))?;

    let mut deployment = Deployment::standard(GuestKind::Process)?;
    deployment.endpoints = publisher::with_short_drain(&deployment.endpoints);
    deployment.audit_bytes_per_hour = Some(AUDIT_BYTES_PER_HOUR);

    let programs = [stage.binary("nova-supervisor"), stage.binary("nova-supervisor")];
    let setup = NodeOptions {
        kind: GuestKind::Process,
        deployment,
        issuer: Issuer::Files,
        programs: &programs,
        keep_guests: true,
    };
    let mut node = LabNode::start(&stage, &setup, &run_dir)?;
    let result = run_scenario(&mut node, seed, args);

    if result.is_err() {
        eprintln!("{}", node.log_tails());
    }

    println!("{}", serde_json::to_string(&result?)?);
    Ok(ExitCode::SUCCESS)
}

fn run_scenario(node: &mut LabNode, seed: u64, args: &Args) -> anyhow::Result<Report> {
    Publisher::new(node).republish()?;
    let baseline = step("record idle resource usage", || ResourceSnapshot::baseline(node))?;
    let sampled = if args.soak { trends::processes(node)? } else { Vec::new() };

    // The supervisor fault injector needs exclusive access to the instances, while all other threads share the node.
    let mut supervisors = std::mem::take(&mut node.supervisors);
    let result = run_and_check(node, &mut supervisors, &Plan { args, seed, baseline, sampled });

    node.supervisors = supervisors;
    result
}

fn run_and_check(node: &LabNode, supervisors: &mut [SupervisorInstance], plan: &Plan<'_>) -> anyhow::Result<Report> {
    let Plan { args, seed, .. } = *plan;
    let mode = if args.soak { Mode::Soak } else { Mode::Kill };

    let history = FaultHistory::new();
    let context = ChaosContext::new(node, &history, seed, Duration::from_secs(args.seconds), mode);
    let mut verifier = Verifier::new(&context, supervisors, args.out.clone())?;

    let result = step("inject faults under load", || run_faults(&context, supervisors, &mut verifier, &plan.sampled));
    if result.is_err() {
        verifier.keep_logs("aborted")?;
    }
    let trends = result.with_context(|| format!("seed {seed}, fault history:\n{}", history.format_recent()))?;

    if let Some(dir) = args.out.as_ref().filter(|_| args.soak) {
        std::fs::write(dir.join("plot.svg"), trends::plot(&trends)?).context("failed to save the plot")?;
    }

    step("wait for recovery", || recover(&context, supervisors))?;
    let leaks = step("wait until the node is idle", || find_leaks(node, supervisors, &plan.baseline))?;
    let findings = step("check the last calls", || wait_until_settled(|| verifier.check_rest(), has_all_records))?;

    let mut criteria = findings.criteria(leaks);
    if args.soak {
        criteria.extend(findings.soak_criteria(args.seconds, &trends));
    }

    let report = Report {
        seed,
        seconds: args.seconds,
        calls: findings.calls,
        faults: history.count(),
        bundles: context.publisher.bundle_count(),
        audit: verifier.audit,
        trends: trends.iter().map(Trend::summary).collect(),
        criteria,
    };

    if !report.has_passed() {
        verifier.keep_logs("end")?;
    }
    Ok(report)
}

/// Waits until every permanent pod serves, and collects what the last faults have left.
fn recover(context: &ChaosContext<'_>, supervisors: &mut [SupervisorInstance]) -> anyhow::Result<()> {
    supervisors.iter_mut().try_for_each(SupervisorInstance::check_alive)?;
    for workload in WORKLOADS {
        faults::wait_until_serving(context.node, workload)?;
    }

    if context.mode == Mode::Kill {
        resources::remove_dead_sockets(context.node)?;
    }
    context.collect_app_requests(A)
}

fn has_all_records(findings: &Findings) -> bool {
    findings.records.count == 0 && findings.agreement.count == 0
}

/// Describes what the idle node holds beyond `baseline`.
fn find_leaks(
    node: &LabNode,
    supervisors: &[SupervisorInstance],
    baseline: &ResourceSnapshot,
) -> anyhow::Result<Vec<String>> {
    let compare = || Ok(ResourceSnapshot::capture(node, supervisors)?.leaks_since(baseline));
    let mut leaks = wait_until_settled(compare, Vec::is_empty)?;

    // A count does not say which socket is left, and a rare leak takes an hour to repeat.
    if let Some(last) = leaks.last_mut() {
        last.push_str("\nsockets of the supervisors:\n");
        last.push_str(&resources::list_sockets(node)?);
    }

    Ok(leaks)
}

/// Runs the fault injectors, the clients and the verifier until the deadline, and returns the samples.
fn run_faults(
    context: &ChaosContext<'_>,
    supervisors: &mut [SupervisorInstance],
    verifier: &mut Verifier<'_>,
    sampled: &[Process],
) -> anyhow::Result<Vec<Trend>> {
    std::thread::scope(|scope| {
        let mut threads = vec![
            scope.spawn(move || report_error(faults::inject_supervisor_faults(context, supervisors))),
            scope.spawn(move || report_error(faults::inject_guest_faults(context))),
            scope.spawn(move || report_error(faults::inject_trust_faults(context))),
            scope.spawn(move || report_error(churn::run_jobs(context))),
            scope.spawn(move || report_error(verifier.run())),
        ];

        threads.extend(CLIENTS.map(|client| scope.spawn(move || report_error(traffic::run_requests(context, client)))));
        threads
            .extend(STREAM_ROUTES.map(|route| scope.spawn(move || report_error(traffic::run_streams(context, route)))));
        let sampler = scope.spawn(move || report_error(trends::sample(context, sampled)));

        threads.into_iter().try_for_each(join)?;
        join(sampler)
    })
}

/// Prints the error of a thread at once, because the others may run for hours before it is joined.
fn report_error<T>(result: anyhow::Result<T>) -> anyhow::Result<T> {
    result.inspect_err(|error| eprintln!("\nthe run will fail: {error:#}"))
}

fn join<T>(thread: ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    thread.join().map_err(|_| anyhow!("chaos thread panicked"))?
}

/// Polls `check` until its result `is_settled` or [`SETTLE_TIMEOUT`] elapses, and returns its last result.
fn wait_until_settled<T>(
    mut check: impl FnMut() -> anyhow::Result<T>,
    is_settled: impl Fn(&T) -> bool,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        let result = check()?;
        if is_settled(&result) || start.elapsed() > SETTLE_TIMEOUT {
            return Ok(result);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn mount_small_disk(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir(dir)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let options = format!("size={SMALL_DISK_MIB}m,mode=0755");
    mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options.as_str())).context("failed to mount tmpfs")
}
