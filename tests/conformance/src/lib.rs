//! Conformance checker for the control protocol. It acts as the supervisor of a node agent and reports which rules the
//! agent follows.
//!
//! The simulator receives the agent's updates, responds as a supervisor would, and passes both to the checker, which
//! keeps one view of the endpoint table per slot.
//!
//! The checker does not create pods. The user places, restarts and removes them during the run, and any rule that was
//! never exercised is reported as such.

mod addresses;
mod check;
mod responses;
mod rules;
mod simulator;
mod stream;
mod view;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use nova_daemon::terminal;
use serde::Serialize;

pub use self::rules::{Outcome, Rule, Verdict};
use simulator::Simulator;

/// Check a node agent's conformance by acting as its supervisor
///
/// Place, restart and remove pods while the check runs.
#[derive(Debug, Clone, Parser)]
#[command(name = "nova-conform", version, max_term_width = 80)]
pub struct ConformOptions {
    /// The agent's control socket; no other supervisor may be connected
    #[arg(long, value_name = "SOCKET")]
    pub control_socket: PathBuf,
    /// UID of the agent, if it is neither root nor the current user
    #[arg(long, value_name = "UID")]
    pub agent_uid: Option<u32>,
    /// Act as the dedicated supervisor of this workload (TENANT/NAME)
    #[arg(long, value_name = "WORKLOAD", default_value = "", hide_default_value = true)]
    pub dedicated: String,
    /// Scenario to simulate besides normal serving (repeatable)
    #[arg(long, value_enum, default_values_t = [Scenario::SecondSlot, Scenario::LostStream, Scenario::Restart])]
    pub scenario: Vec<Scenario>,
    /// Minimum delay before an IP address is reused, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    pub cooldown_ms: u64,
    /// Maximum duration; the run ends once every rule has been exercised
    #[arg(long, default_value_t = 60)]
    pub seconds: u64,
    /// Stop at the first violation
    #[arg(long)]
    pub fail_fast: bool,
    /// Fail if any rule was never exercised
    #[arg(long)]
    pub complete: bool,
    /// Print the report as a JSON object
    #[arg(long)]
    pub json: bool,
}

/// A supervisor behaviour to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// A second instance connects and stays connected
    SecondSlot,
    /// The stream breaks and the same instance reconnects immediately
    LostStream,
    /// The instance exits and a new one takes its slot
    Restart,
    /// SVIDs are never issued
    NoSvid,
    /// Health checks never succeed
    NeverHealthy,
    /// Drains never complete
    NeverDrained,
}

/// The result of a conformance run.
#[derive(Debug, Clone, Serialize)]
pub struct ConformanceReport {
    /// Whether no rule was violated and, with `--complete`, every rule was exercised.
    pub ok: bool,
    pub rules: Vec<Verdict>,
    /// Omissions that break no rule, but weaken the supervisors. Each says what to do.
    pub warnings: Vec<&'static str>,
}

/// Runs the conformance check and prints the report.
pub async fn run(options: &ConformOptions) -> anyhow::Result<ExitCode> {
    let report = check_agent(options).await?;
    let text = if options.json { format!("{}\n", serde_json::to_string(&report)?) } else { render_table(&report) };
    terminal::print(&text)?;
    Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the conformance check and returns the report. Fails if the agent is unreachable.
pub async fn check_agent(options: &ConformOptions) -> anyhow::Result<ConformanceReport> {
    let checker = Simulator::new(options).run().await?;
    let rules = checker.results.verdicts();
    let warnings = Vec::from_iter(checker.addresses.warning());

    let is_failure = |verdict: &Verdict| match verdict.outcome {
        Outcome::Passed => false,
        Outcome::Failed => true,
        Outcome::NotExercised => options.complete,
    };
    Ok(ConformanceReport { ok: !rules.iter().any(is_failure), rules, warnings })
}

fn render_table(report: &ConformanceReport) -> String {
    let row = |verdict: &Verdict| {
        let outcome = match verdict.outcome {
            Outcome::Passed => "passed",
            Outcome::Failed => "FAILED",
            Outcome::NotExercised => "not exercised",
        };
        [outcome, verdict.title, verdict.observed.as_str(), verdict.remedy].map(str::to_owned)
    };
    let rows = report.rules.iter().map(row).collect();
    let mut text = terminal::table(["verdict", "rule", "observed", "remedy"], rows, "no rules");

    for warning in &report.warnings {
        text.push_str(&textwrap::fill(&format!("warning: {warning}"), 80));
        text.push('\n');
    }
    text
}
