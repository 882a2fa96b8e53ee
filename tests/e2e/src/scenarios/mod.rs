//! Eighteen end-to-end scenarios that run against a real node.
//!
//! Results are based on the observations of apps, upstreams and clients rather than on the node's own status.

mod containment;
mod egress;
mod escape;
mod guest;
mod ingress;
pub mod kata;
mod operations;
mod report;
mod secrets;
mod syscalls;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::deployment::Deployment;
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Role};
use crate::lab::net::Network;
use crate::lab::node::{LabNode, NodeOptions, step};

/// Arguments of `nova-scenario lab`.
#[derive(clap::Args)]
pub struct Args {
    /// Kind of guest to run the workloads in
    #[arg(long, value_enum, default_value = "process")]
    pub guest: GuestKind,
    /// Obtain workload identities from a real SPIRE server
    #[arg(long)]
    spire: bool,
    /// Give x root in its microVM, and run the containment scenarios instead
    #[arg(long)]
    root_guest: bool,
    /// Print one JSON object instead of the table
    #[arg(long)]
    json: bool,
    /// Directory in which to save the logs and the audit log
    #[arg(long)]
    save: Option<PathBuf>,
    /// Run only these scenarios (comma-separated numbers)
    #[arg(long, value_delimiter = ',')]
    scenarios: Vec<u8>,
}

/// One scenario and its expected result.
struct Scenario {
    id: u8,
    title: &'static str,
    expected: &'static str,
    run: fn(&mut LabNode, &mut Checks, &mut SharedState) -> anyhow::Result<()>,
}

/// All scenarios, in execution order. Number 12 runs last because it drains a workload that the others need.
const SCENARIOS: [Scenario; 18] = [
    egress::ALLOWED,
    egress::DENIED_METHOD,
    egress::NO_RULE,
    ingress::COMPROMISED_CALLER,
    egress::CREDENTIAL_INJECTION,
    ingress::PARTNER,
    ingress::CLOSED_PORT,
    escape::NO_BYPASS,
    egress::TUNNEL,
    guest::GUEST_FACILITIES,
    operations::REPLAY,
    operations::RULE_CHANGE,
    egress::CANONICAL_PATH,
    escape::IMPERSONATION,
    secrets::NO_SECRETS_IN_GUESTS,
    syscalls::PROFILE,
    syscalls::HOSTILE,
    operations::DRAIN,
];

/// The scenarios of `--root-guest`, in execution order. Allowed traffic starts only after those that count packets.
const CONTAINMENT_SCENARIOS: [Scenario; 9] = [
    containment::CONFINED_VMM,
    containment::TAKEOVER,
    containment::NO_NETWORK,
    containment::DENIED_ON_LINK,
    containment::ALLOWED_ON_LINK,
    containment::NO_OTHER_VSOCK,
    ingress::COMPROMISED_CALLER,
    egress::CREDENTIAL_INJECTION,
    secrets::NO_SECRETS_IN_GUESTS,
];

/// State passed from one scenario to later ones.
#[derive(Default)]
struct SharedState {
    /// Decision ID of the denial in scenario 3.
    denial_id: Option<String>,
    /// Whether scenario 20 has killed x's relay, after which x accepts no clients.
    is_x_compromised: bool,
}

/// The observations of one scenario, in order.
#[derive(Default)]
struct Checks {
    observations: Vec<String>,
    failed: bool,
}

impl Checks {
    /// Records an observation, and fails the scenario unless `ok`.
    fn record(&mut self, observation: impl Into<String>, ok: bool) {
        let observation = observation.into();
        self.observations.push(if ok { observation } else { format!("UNEXPECTED: {observation}") });
        self.failed |= !ok;
    }
}

/// The result of one scenario.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ScenarioResult {
    /// Scenario number.
    pub id: u8,
    /// Scenario title.
    pub title: String,
    /// Whether all checks passed.
    pub ok: bool,
    /// Description of the expected result.
    pub expected: String,
    /// The observations, separated by semicolons.
    pub observed: String,
    /// Duration in seconds.
    pub seconds: f64,
}

/// The result of a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    /// The kind of guest used.
    pub guest: String,
    /// Whether all scenarios passed.
    pub ok: bool,
    /// Scenario results, sorted by number.
    pub scenarios: Vec<ScenarioResult>,
}

/// Runs the scenarios in fresh namespaces.
///
/// # Errors
/// Fails if the lab cannot be set up.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(!args.root_guest || args.guest == GuestKind::Microvm, "--root-guest needs --guest microvm");
    let run_dir = match isolate::enter(args.guest)? {
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };

    eprintln!("run directory: {}", run_dir.display());
    let stage = Artifacts::from_env()?;
    let programs = [stage.binary("nova-supervisor")];
    let issuer = if args.spire { Issuer::Spire } else { Issuer::Dev };
    let setup = NodeOptions {
        kind: args.guest,
        deployment: Deployment::standard(args.guest)?,
        issuer,
        programs: &programs,
        keep_guests: false,
    };

    let create_network = |log_dir: &Path| {
        let mut net = Network::create(log_dir)?;
        if args.root_guest {
            net.agent_options = containment::backdoor_options(&stage, &run_dir)?;
        }
        Ok(net)
    };

    let mut node = LabNode::start_on(create_network, &stage, &setup, &run_dir)?;
    let scenarios: &[Scenario] = if args.root_guest { &CONTAINMENT_SCENARIOS } else { &SCENARIOS };
    let report = run_selected(&mut node, scenarios, &args.scenarios);
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("{}", report::render_table(&report));
    }

    match &args.save {
        Some(dir) => node.save_logs(dir)?,
        None if !report.ok => eprintln!("{}\n(use --save <DIR> to keep all logs)", node.log_tails()),
        None => {}
    }

    step("stopping the node", || node.stop())?;
    Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_selected(node: &mut LabNode, all: &[Scenario], only: &[u8]) -> Report {
    let mut state = SharedState::default();
    let is_selected = |scenario: &&Scenario| only.is_empty() || only.contains(&scenario.id);
    let mut scenarios: Vec<ScenarioResult> =
        all.iter().filter(is_selected).map(|row| run_scenario(row, node, &mut state)).collect();
    scenarios.sort_by_key(|result| result.id);
    Report { guest: node.kind.name().into(), ok: scenarios.iter().all(|result| result.ok), scenarios }
}

fn run_scenario(scenario: &Scenario, node: &mut LabNode, state: &mut SharedState) -> ScenarioResult {
    let start = Instant::now();
    eprint!("scenario {}: {} ...", scenario.id, scenario.title);

    let mut checks = Checks::default();
    if let Err(error) = node.check_alive().and_then(|()| (scenario.run)(node, &mut checks, state)) {
        checks.record(format!("{error:#}"), false);
    }

    let seconds = start.elapsed().as_secs_f64();
    eprintln!(" {} ({seconds:.1} s)", if checks.failed { "FAILED" } else { "ok" });

    ScenarioResult {
        id: scenario.id,
        title: scenario.title.into(),
        ok: !checks.failed,
        expected: scenario.expected.into(),
        observed: checks.observations.join("; "),
        seconds: (seconds * 10.0).round() / 10.0,
    }
}
