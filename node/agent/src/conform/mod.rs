//! Plays the supervisor for a node agent, and says which rules of the control protocol the agent keeps.
//!
//! ```text
//! agent --updates--> stream --> player --> check --> view (one slot's table) --> rules (verdicts)
//!       <--answers-------------- player
//! ```
//! Pods are the agent's: somebody places, restarts and removes them meanwhile. A rule that never mattered is told as such.

mod answers;
mod check;
mod options;
mod player;
mod rules;
mod stream;
mod view;
mod whole;

use std::process::ExitCode;

use nova_daemon::terminal;
use serde::Serialize;

pub use self::options::{ConformOptions, Scenario};
pub use self::rules::{Outcome, Rule, Verdict};
use player::Simulator;

/// What came of it all.
#[derive(Debug, Clone, Serialize)]
pub struct ConformanceReport {
    /// Whether no rule was broken, and with `--complete` every one mattered.
    pub ok: bool,
    /// Every rule.
    pub rules: Vec<Verdict>,
}

/// Plays and prints what was seen.
///
/// # Errors
/// When the agent cannot be reached, or nobody can read the answer.
pub async fn run(options: &ConformOptions) -> anyhow::Result<ExitCode> {
    let report = check_agent(options).await?;
    let text = if options.json { format!("{}\n", serde_json::to_string(&report)?) } else { render_table(&report) };
    terminal::print(&text)?;
    Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Plays as `options` say.
///
/// # Errors
/// When the agent cannot be reached.
pub async fn check_agent(options: &ConformOptions) -> anyhow::Result<ConformanceReport> {
    let rules = Simulator::new(options).run().await?;
    let is_failure = |verdict: &Verdict| match verdict.outcome {
        Outcome::Ok => false,
        Outcome::Broken => true,
        Outcome::NotSeen => options.complete,
    };
    Ok(ConformanceReport { ok: !rules.iter().any(is_failure), rules })
}

fn render_table(report: &ConformanceReport) -> String {
    let row = |verdict: &Verdict| {
        let outcome = match verdict.outcome {
            Outcome::Ok => "ok",
            Outcome::Broken => "BROKEN",
            Outcome::NotSeen => "not seen",
        };
        [outcome, verdict.title, verdict.seen.as_str(), verdict.remedy].map(str::to_owned)
    };
    terminal::table(["verdict", "rule", "seen", "what to do"], report.rules.iter().map(row).collect(), "no rules")
}
