//! Conformance checker for the control protocol. It acts as the supervisor of a node agent and reports which rules the
//! agent follows.
//!
//! The simulator receives the agent's updates, responds as a supervisor would, and passes both to the checker, which
//! keeps one view of the endpoint table per slot.
//!
//! The checker does not create pods. The user places, restarts and removes them during the run, and any rule that was
//! never exercised is reported as such.

mod check;
mod options;
mod responses;
mod rules;
mod simulator;
mod stream;
mod validate;
mod view;

use std::process::ExitCode;

use nova_daemon::terminal;
use serde::Serialize;

pub use self::options::{ConformOptions, Scenario};
pub use self::rules::{Outcome, Rule, Verdict};
use simulator::Simulator;

/// The result of a conformance run.
#[derive(Debug, Clone, Serialize)]
pub struct ConformanceReport {
    /// Whether no rule was violated and, with `--complete`, every rule was exercised.
    pub ok: bool,
    /// The verdict for each rule.
    pub rules: Vec<Verdict>,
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
    let rules = Simulator::new(options).run().await?;
    let is_failure = |verdict: &Verdict| match verdict.outcome {
        Outcome::Passed => false,
        Outcome::Failed => true,
        Outcome::NotExercised => options.complete,
    };
    Ok(ConformanceReport { ok: !rules.iter().any(is_failure), rules })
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
    terminal::table(["verdict", "rule", "observed", "remedy"], report.rules.iter().map(row).collect(), "no rules")
}
