//! `nova doctor`: checks the prerequisites of the host and the health of the local node, without starting it.

mod health;
mod prerequisites;

use std::process::ExitCode;

use serde::Serialize;

use crate::home::Home;
use crate::output;

#[derive(clap::Args)]
pub(crate) struct DoctorArgs {
    /// Print the checks as JSON
    #[arg(long)]
    json: bool,
}

/// The workloads or features that depend on a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Scope {
    All,
    Microvm,
    Container,
    /// A feature or a protection that workloads can run without.
    Optional,
}

#[derive(Debug, Serialize)]
struct Check {
    name: String,
    ok: bool,
    needed_for: Scope,
    detail: String,
    /// The command that fixes the problem, or instructions if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
}

/// The detail of a check that passed, or the problem and its fix.
type Outcome = Result<String, (String, String)>;

#[derive(Debug, Serialize)]
struct Report {
    /// Whether microVMs can run.
    microvm: bool,
    /// Whether `--isolation container` can run.
    container: bool,
    checks: Vec<Check>,
}

pub(crate) fn run(home: &Home, args: &DoctorArgs) -> anyhow::Result<ExitCode> {
    let report = Report::new(prerequisites::check(home).into_iter().chain(health::check(home)).collect());
    if args.json { output::print_json(&report) } else { output::print(&report.to_text()) }?;
    Ok(if report.microvm || report.container { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn problem(detail: impl Into<String>, fix: impl Into<String>) -> Outcome {
    Err((detail.into(), fix.into()))
}

impl Check {
    fn new(name: impl Into<String>, needed_for: Scope, outcome: Outcome) -> Self {
        let (detail, fix) = outcome.map_or_else(|(detail, fix)| (detail, Some(fix)), |detail| (detail, None));
        Self { name: name.into(), ok: fix.is_none(), needed_for, detail, fix }
    }

    fn to_text(&self) -> String {
        // Failure reasons can contain the output of a guest.
        let (name, detail) = (output::escape(&self.name), output::escape(&self.detail));
        let Some(fix) = &self.fix else {
            return output::truncate(format!("ok    {name:24} {detail}").trim_end(), output::WIDTH) + "\n";
        };
        let (status, scope) = match self.needed_for {
            Scope::All => ("FAIL", ""),
            Scope::Microvm => ("FAIL", " (for microVMs)"),
            Scope::Container => ("warn", " (for --isolation container)"),
            Scope::Optional => ("warn", ""),
        };
        output::wrap(&format!("{status}  {name}{scope}\n      {detail}\n      fix: {fix}")) + "\n"
    }
}

impl Report {
    fn new(checks: Vec<Check>) -> Self {
        let works = |scope| checks.iter().all(|check| check.ok || ![Scope::All, scope].contains(&check.needed_for));
        Self { microvm: works(Scope::Microvm), container: works(Scope::Container), checks }
    }

    /// Lists the problems last, where they stay visible.
    fn to_text(&self) -> String {
        let (passed, failed): (Vec<_>, Vec<_>) = self.checks.iter().partition(|check| check.ok);
        let summary = match (self.microvm, self.container) {
            (true, true) => "Workloads can run in microVMs and with --isolation container.",
            (true, false) => "Workloads can run in microVMs.",
            (false, true) => "Workloads can run only with --isolation container.",
            (false, false) => "Workloads cannot run.",
        };
        passed.into_iter().chain(failed).map(Check::to_text).collect::<String>() + "\n" + summary + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_disables_only_its_scope() {
        for (scope, expected) in [
            (Scope::Optional, (true, true)),
            (Scope::Container, (true, false)),
            (Scope::Microvm, (false, true)),
            (Scope::All, (false, false)),
        ] {
            let report = Report::new(vec![Check::new("x", scope, problem("\x1b[2J\nforged ".repeat(20), "true"))]);
            assert_eq!((report.microvm, report.container), expected);
            let text = report.to_text();
            assert!(text.lines().all(|line| line.len() <= output::WIDTH && !line.starts_with("forged")), "{text}");
            assert!(!text.contains('\x1b') && text.contains("fix: true"), "{text}");
        }
    }
}
