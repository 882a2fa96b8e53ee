//! The scenario: eighteen rows played against a real node, each judged by what apps, upstreams and callers saw, not by what the
//! node says of itself.

mod calls;
mod escape;
mod guest;
mod operate;
mod outside;
mod report;
mod secrets;
mod syscalls;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};
use crate::lab::stage::{GuestKind, Artifacts};

/// Arguments of `nova-lab demo`.
#[derive(clap::Args)]
pub struct Args {
    /// What the guests are
    #[arg(long, value_enum, default_value = "process")]
    pub guest: GuestKind,
    /// Take the workloads' identities from a real SPIRE
    #[arg(long)]
    spire: bool,
    /// Print one JSON object instead of the table
    #[arg(long)]
    json: bool,
    /// Leave the node up and print the commands to try it by hand
    #[arg(long)]
    keep: bool,
    /// Folder that gets the logs and the audit log of the run
    #[arg(long)]
    save: Option<PathBuf>,
    /// Only these rows, in the scenario's order
    #[arg(long, value_delimiter = ',')]
    rows: Vec<u8>,
}

/// One row: what is played and what must come out.
struct Scenario {
    id: u8,
    title: &'static str,
    expected: &'static str,
    run: fn(&mut LabNode, &mut Checks, &mut SharedState) -> anyhow::Result<()>,
}

/// In the order in which they are played: row 12 ends a workload that the others need.
const SCENARIOS: [Scenario; 18] = [
    calls::ALLOWED,
    calls::DENIED_METHOD,
    calls::NO_RULE,
    outside::COMPROMISED_CALLER,
    calls::CREDENTIAL_INJECTION,
    outside::PARTNER,
    outside::CLOSED_PORT,
    escape::NO_BYPASS,
    calls::TUNNEL,
    guest::GUEST_FACILITIES,
    operate::REPLAY,
    operate::RULE_CHANGE,
    calls::CANONICAL_PATH,
    escape::IMPERSONATION,
    secrets::NO_SECRETS_IN_GUESTS,
    syscalls::PROFILE,
    syscalls::HOSTILE,
    operate::DRAIN,
];

/// What rows tell later rows.
#[derive(Default)]
struct SharedState {
    /// Decision id of the denial in row 3.
    denial_id: Option<String>,
}

/// What a row found, in order.
#[derive(Default)]
struct Checks {
    observations: Vec<String>,
    failed: bool,
}

impl Checks {
    /// Notes one finding, and whether it is as expected.
    fn record(&mut self, observation: impl Into<String>, ok: bool) {
        let observation = observation.into();
        self.observations.push(if ok { observation } else { format!("NOT AS EXPECTED: {observation}") });
        self.failed |= !ok;
    }
}

/// A row as it was played.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ScenarioResult {
    /// Number in the table.
    pub id: u8,
    /// What was played.
    pub what: String,
    /// Whether everything came out as expected.
    pub ok: bool,
    /// What was expected.
    pub expected: String,
    /// What was seen.
    pub got: String,
    /// How long it took.
    pub seconds: f64,
}

/// A run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    /// What the guests were.
    pub guest: String,
    /// Whether every row came out as expected.
    pub ok: bool,
    /// The rows, by number.
    pub rows: Vec<ScenarioResult>,
}

/// Plays the scenario in namespaces of its own.
///
/// # Errors
/// When the stage cannot be set.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(args.guest)? {
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };
    eprintln!("run folder {}", run_dir.display());
    let stage = Artifacts::from_env()?;
    let programs = [stage.binary("nova-supervisor")];
    let issuer = if args.spire { Issuer::Spire } else { Issuer::Dev };
    let setup = NodeOptions { kind: args.guest, issuer, programs: &programs, keep_guests: false };
    let mut node = LabNode::start(&stage, &setup, &run_dir)?;
    let report = run_scenarios(&mut node, &args.rows);
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("{}", report::render_table(&report));
    }
    match &args.save {
        Some(dir) => node.save_logs(dir)?,
        None if !report.ok => eprintln!("{}\n(--save <folder> keeps all logs)", node.log_tails()),
        None => {}
    }
    if args.keep {
        report::print_example_commands(&mut node)?;
        loop {
            std::thread::park();
        }
    }
    step("taking the node down", || node.stop())?;
    Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Plays the rows against a running node.
pub fn run_scenarios(node: &mut LabNode, only: &[u8]) -> Report {
    let mut state = SharedState::default();
    let is_selected = |scenario: &&Scenario| only.is_empty() || only.contains(&scenario.id);
    let mut rows: Vec<ScenarioResult> = SCENARIOS.iter().filter(is_selected).map(|row| run_scenario(row, node, &mut state)).collect();
    rows.sort_by_key(|result| result.id);
    Report { guest: node.kind.name().into(), ok: rows.iter().all(|result| result.ok), rows }
}

fn run_scenario(scenario: &Scenario, node: &mut LabNode, state: &mut SharedState) -> ScenarioResult {
    let start = Instant::now();
    eprint!("row {}: {} ...", scenario.id, scenario.title);
    let mut checks = Checks::default();
    if let Err(error) = node.check_alive().and_then(|()| (scenario.run)(node, &mut checks, state)) {
        checks.record(format!("{error:#}"), false);
    }
    let seconds = start.elapsed().as_secs_f64();
    eprintln!(" {} ({seconds:.1} s)", if checks.failed { "FAILED" } else { "ok" });
    ScenarioResult {
        id: scenario.id,
        what: scenario.title.into(),
        ok: !checks.failed,
        expected: scenario.expected.into(),
        got: checks.observations.join("; "),
        seconds: (seconds * 10.0).round() / 10.0,
    }
}
