//! A node in trouble. Callers outside and apps in guests call all the time and try nothing twice. Meanwhile supervisors and the node
//! agent are killed, pods start anew, links are cut or slow, rules and identities change, and a disk is full, as a seed says. Afterwards
//! the books must balance.
//!
//! ```text
//! hands --- trouble ---> node <--- calls --- callers
//!   |                     |                     |
//! history            logs, upstreams         journal
//!    \--------------------+----------> books <--/      rest: what is left afterwards
//! ```

mod books;
mod callers;
mod dice;
mod hands;
mod history;
mod logs;
mod rest;
mod scene;

use std::path::Path;
use std::process::ExitCode;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use self::books::InvariantChecker;
use self::callers::{CLIENTS, Journal};
use self::history::FaultHistory;
use self::logs::AuditLogs;
use self::rest::ResourceSnapshot;
use self::scene::{ChaosContext, rules, request_paths};
use crate::lab::files::A;
use crate::lab::identities::Issuer;
use crate::lab::instance::SupervisorInstance;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};
use crate::lab::stage::{GuestKind, Artifacts};

/// Logs are written and connections end in their own time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The disk of one instance: more than the 64 MiB that a log must have left, and small enough to be filled in memory.
const SMALL_DISK_OPTIONS: &str = "size=160m,mode=0755";

/// Arguments of `nova-lab chaos`.
#[derive(clap::Args)]
pub struct Args {
    /// Repeats the run that printed this seed
    #[arg(long)]
    seed: Option<u64>,
    /// How long the trouble goes on
    #[arg(long, default_value_t = 180)]
    seconds: u64,
}

/// A run: what does not balance, by sort.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// What repeats it.
    pub seed: u64,
    /// Requests that were sent.
    pub requests: usize,
    /// Those that were answered.
    pub answered: usize,
    /// How often supervisors were killed.
    pub kills: usize,
    /// Requests without an outcome at their callers.
    pub outcomes: Vec<String>,
    /// Connections without exactly one record, and lines that do not follow on each other.
    pub records: Vec<String>,
    /// Requests on which upstreams and audit logs do not agree.
    pub agreement: Vec<String>,
    /// What was not there before.
    pub rest: Vec<String>,
}

/// Plays it in namespaces of its own, and prints the report as JSON.
///
/// # Errors
/// When the stage cannot be set, or a part of the node does not come back.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Process)? {
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };
    let stage = Artifacts::from_env()?;
    let seed = args.seed.map_or_else(random_seed, Ok)?;
    eprintln!("seed {seed}: NOVA_CHAOS_SEED={seed} repeats this run");
    mount_small_disk(&run_dir.join("node-b"))?;
    let programs = [stage.binary("nova-supervisor"), stage.binary("nova-supervisor")];
    let setup = NodeOptions { kind: GuestKind::Process, issuer: Issuer::Files, programs: &programs, keep_guests: true };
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
    let baseline = step("what an idle node has", || ResourceSnapshot::baseline(node))?;
    let history = FaultHistory::new();
    // The hand that kills them has them meanwhile; everybody else has the node.
    let mut supervisors = std::mem::take(&mut node.supervisors);
    let context = ChaosContext::new(node, &history, seed, duration)?;
    let result = step("calls, and trouble", || run_under_faults(&context, &mut supervisors));
    let mut app_targets = std::mem::take(&mut *context.received());
    node.supervisors = supervisors;
    let journal = result.with_context(|| format!("seed {seed}, and so far\n{}", history.format_all()))?;
    step("the trouble is over", || {
        node.publish_rules(&rules(None))?;
        node.wait_until_serving()
    })?;
    app_targets.extend(request_paths(&node.guest(A).requests()?));
    let checker = InvariantChecker { journal: &journal, history: &history, app_paths: app_targets, stub_paths: request_paths(&node.external.records("stripe")?) };
    let calls = || journal.rounds.iter().flat_map(|round| round.results.iter().flatten());
    step("the books", || {
        Ok(Report {
            seed,
            requests: calls().count(),
            answered: calls().filter(|call| call.error.is_none()).count(),
            kills: history.kill_count(),
            outcomes: checker.check_outcomes(),
            records: wait_until_settled(|| Ok([checker.check_records(&AuditLogs::read(node)?), AuditLogs::verify_chains(node, supervisor)].concat()))?,
            agreement: wait_until_settled(|| Ok(checker.check_agreement(&AuditLogs::read(node)?)))?,
            rest: wait_until_settled(|| Ok(ResourceSnapshot::capture(node)?.leaks_since(&baseline)))?,
        })
    })
}

/// Everybody does his part until the time is over.
fn run_under_faults(context: &ChaosContext<'_>, supervisors: &mut [SupervisorInstance]) -> anyhow::Result<Journal> {
    std::thread::scope(|scope| {
        let injectors = [
            scope.spawn(move || hands::inject_supervisor_faults(context, supervisors)),
            scope.spawn(move || hands::inject_guest_faults(context)),
            scope.spawn(move || hands::inject_trust_faults(context)),
        ];
        let request_threads = CLIENTS.each_ref().map(|client| scope.spawn(move || callers::run_requests(context, client)));
        let stream_threads = [false, true].map(|is_app| scope.spawn(move || callers::run_streams(context, is_app)));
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
    thread.join().map_err(|_| anyhow!("a thread broke"))?
}

/// Looks until there is no problem, or the time is over; then these are the problems.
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
    mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(SMALL_DISK_OPTIONS)).context("a small disk")
}

fn random_seed() -> anyhow::Result<u64> {
    let mut bytes = [0; 4];
    getrandom::fill(&mut bytes).map_err(|error| anyhow!("a random seed: {error}"))?;
    Ok(u32::from_le_bytes(bytes).into())
}
