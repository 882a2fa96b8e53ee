//! `nova doctor`: diagnoses the nodes on this host and checks the prerequisites of `nova run`. It changes nothing.

mod causes;
mod cluster;
mod discover;
mod health;
mod kvm;
mod prerequisites;
mod systemd;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use nova_local::home::Home;
use nova_local::{admin, audit_budget, host, pid_file};
use serde::Serialize;

use self::discover::Node;
use crate::kubectl::Kubectl;
use crate::output;

/// How long after its start the local node may still be coming up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum problems with one ID, and symptoms of one problem, in the text output.
const MAX_LISTED: usize = 3;

#[derive(clap::Args)]
#[command(after_help = "Without options, finds the node of `nova run` and the daemons under /etc/nova, /run/nova and \
    /run/nova-agent. Exits with code 1 if the node has a failure or no workload can run. Warnings leave it at 0. \
    With --cluster, only lists the namespaces in audit mode.")]
pub(crate) struct DoctorArgs {
    /// Check the supervisor with this configuration (repeatable)
    #[arg(long, value_name = "FILE", conflicts_with = "Kubectl")]
    config: Vec<PathBuf>,
    /// Check the supervisor on this admin socket (repeatable)
    #[arg(long, value_name = "PATH", conflicts_with = "Kubectl")]
    socket: Vec<PathBuf>,
    /// Check the nova-agent with this --run-dir, and its supervisors
    #[arg(long, value_name = "DIR", conflicts_with = "Kubectl")]
    agent_dir: Option<PathBuf>,
    /// Time after which a daemon counts as hung
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=30))]
    timeout: u64,
    /// Print the checks as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    kubectl: Kubectl,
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
    /// The running node, as opposed to a prerequisite.
    Node,
}

/// The result of a check, most severe first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Fail,
    Warn,
    /// A deliberate setting that is worth knowing about.
    Note,
    Ok,
}

#[derive(Debug, Serialize)]
struct Check {
    /// A stable identifier, such as `dns.failing`.
    id: String,
    /// The prerequisite, or the daemons that the check concerns.
    name: String,
    status: Status,
    needed_for: Scope,
    detail: String,
    /// The command that fixes the problem, or instructions if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
    /// Other problems that follow from this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    symptoms: Vec<String>,
}

/// The detail of a check that passed, or the problem and its fix.
type Outcome = Result<String, (String, String)>;

#[derive(Debug, Serialize)]
struct Report {
    /// Whether the exit code is 0.
    ok: bool,
    /// Whether the host has the prerequisites of microVMs, if they were checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    microvm: Option<bool>,
    /// Likewise for `--isolation container`.
    #[serde(skip_serializing_if = "Option::is_none")]
    container: Option<bool>,
    /// Failures first, and among those the root causes.
    checks: Vec<Check>,
}

pub(crate) fn run(args: &DoctorArgs) -> anyhow::Result<ExitCode> {
    let is_cluster = args.kubectl.is_selected();
    let checks = if is_cluster { cluster::check(&args.kubectl)? } else { check_host(args)? };

    let report = Report::new(checks);
    if args.json {
        output::print_json(&report)?;
    } else if is_cluster {
        // The summary is about a node.
        output::print(&report.checks.iter().map(Check::to_text).collect::<String>())?;
    } else {
        output::print(&report.to_text())?;
    }

    Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn check_host(args: &DoctorArgs) -> anyhow::Result<Vec<Check>> {
    host::restrict_path()?;
    let timeout = Duration::from_secs(args.timeout);

    let named = Node::named(&args.config, &args.socket, args.agent_dir.as_deref());
    let mut checks = Vec::new();
    if named.is_empty() {
        let system = Node::system();
        let home = Home::locate()?;

        // An operator's node does not need the tools of `nova run`.
        let is_local_user = system.is_empty() || home.join("node").exists();
        if is_local_user {
            checks.extend(check_local_node(&home, timeout));
            checks.extend(prerequisites::check(&home));
            checks.extend(systemd::check(&home));

            let is_agent_hung = checks.iter().any(|check| check.id == "agent.hung");
            checks.extend(kvm::check(&home, is_agent_hung));
        }

        for mut check in health::check(system, timeout) {
            // `nova run` does not depend on the operator's node, which this user may not examine.
            if is_local_user && check.id == "access.denied" {
                check.status = Status::Warn;
            }
            checks.push(check);
        }
    } else {
        checks = health::check(named, timeout);
    }

    Ok(checks)
}

fn check_local_node(home: &Path, timeout: Duration) -> Vec<Check> {
    let local = Node::local(home);
    let is_running = pid_file::read(home).is_some();

    // This is also the state after a reboot, which the next command repairs. A killed daemon leaves its supervisors.
    if !is_running && health::is_stopped(&local, timeout) {
        let outcome = match audit_budget::from_env() {
            Ok(_) => Ok("not running; starts on first use".to_owned()),
            Err(error) => Err(("not running, and cannot start".to_owned(), error.to_string())),
        };

        let check = Check::new("local node", Scope::Node, outcome);
        return vec![Check { id: "node".to_owned(), ..check }];
    }

    let started = fs::metadata(home.join("node/node.pid")).and_then(|metadata| metadata.modified());
    if is_running
        && let Ok(started) = started
        && let Ok(elapsed) = started.elapsed()
        && let Some(remaining) = STARTUP_TIMEOUT.checked_sub(elapsed)
    {
        let _timed_out = admin::wait_for(remaining, || health::is_settled(&local, timeout).then_some(()));
    }

    health::check(local, timeout)
}

fn problem(detail: impl Into<String>, fix: impl Into<String>) -> Outcome {
    Err((detail.into(), fix.into()))
}

impl Check {
    /// Creates the check of a prerequisite.
    fn new(name: &str, needed_for: Scope, outcome: Outcome) -> Self {
        let status = match (&outcome, needed_for) {
            (Ok(_), _) => Status::Ok,
            (Err(_), Scope::Container | Scope::Optional) => Status::Warn,
            (Err(_), _) => Status::Fail,
        };

        let (detail, fix) = match outcome {
            Ok(detail) => (detail, None),
            Err((detail, fix)) => (detail, Some(fix)),
        };

        let words = name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let id = format!("host.{}", words.collect::<Vec<_>>().join("_").to_lowercase());
        Self { id, name: name.to_owned(), status, needed_for, detail, fix, symptoms: Vec::new() }
    }

    fn to_text(&self) -> String {
        // Failure reasons can contain the output of a guest.
        let name = output::escape(&self.name);
        let detail = output::escape(&self.detail);
        let line = |text: String| output::wrap(&output::truncate(text.trim_end(), output::line_limit())) + "\n";
        let label = match self.status {
            Status::Ok => return line(format!("ok    {name:24} {detail}")),
            Status::Note => return line(format!("note  {detail}")),
            Status::Warn => "warn",
            Status::Fail => "FAIL",
        };

        let title = match self.needed_for {
            Scope::Node => format!("{} ({name})", self.id),
            Scope::Microvm => format!("{name} (for microVMs)"),
            Scope::Container => format!("{name} (for --isolation container)"),
            Scope::All | Scope::Optional => name,
        };

        let fix = output::escape(self.fix.as_deref().unwrap_or_default());
        let wrapped = output::wrap(&format!("{label}  {title}\n      {detail}\n      fix: {fix}"));
        let mut text: String = wrapped.lines().map(break_line).collect();
        for symptom in self.symptoms.iter().take(MAX_LISTED) {
            text += &line(format!("      effect: {}", output::escape(symptom)));
        }

        if self.symptoms.len() > MAX_LISTED {
            text += &format!("      and {} more effects\n", self.symptoms.len() - MAX_LISTED);
        }

        text
    }
}

/// Splits an ASCII line that one long word has made too wide.
fn break_line(line: &str) -> String {
    const INDENT: &str = "        ";

    match line.split_at_checked(output::line_limit()) {
        Some((head, tail)) if !tail.is_empty() => {
            let options = output::wrap_options().break_words(true).initial_indent(INDENT).subsequent_indent(INDENT);
            format!("{head}\n{}\n", textwrap::fill(tail, options))
        }
        _ => format!("{line}\n"),
    }
}

impl Report {
    fn new(mut checks: Vec<Check>) -> Self {
        checks.sort_by_key(|check| check.status);

        let microvm = Self::meets_prerequisites(&checks, Scope::Microvm);
        let container = Self::meets_prerequisites(&checks, Scope::Container);
        let may_run_workloads = microvm != Some(false) || container != Some(false);
        let is_broken = checks.iter().any(|check| check.needed_for == Scope::Node && check.status == Status::Fail);

        Self { ok: !is_broken && may_run_workloads, microvm, container, checks }
    }

    /// Returns whether the host has the prerequisites of `scope`, or `None` if none were checked.
    fn meets_prerequisites(checks: &[Check], scope: Scope) -> Option<bool> {
        if checks.iter().all(|check| check.needed_for == Scope::Node) {
            return None;
        }

        let mut needed = checks.iter().filter(|check| [Scope::All, scope].contains(&check.needed_for));
        Some(needed.all(|check| check.status == Status::Ok))
    }

    /// Returns whether microVMs lack at most KVM.
    fn can_emulate(&self) -> bool {
        let mut needed = self.checks.iter().filter(|check| [Scope::All, Scope::Microvm].contains(&check.needed_for));
        needed.all(|check| check.status == Status::Ok || check.id == "host.kvm")
    }

    /// Lists the problems last, where they stay visible.
    fn to_text(&self) -> String {
        let (problems, passed): (Vec<_>, Vec<_>) = self.checks.iter().partition(|check| check.status <= Status::Warn);
        let mut text: String = passed.into_iter().map(Check::to_text).collect();
        for group in problems.chunk_by(|a, b| a.id == b.id) {
            text.extend(group.iter().take(MAX_LISTED).map(|check| check.to_text()));
            if group.len() > MAX_LISTED {
                text += &format!("      and {} more like this; --json lists all\n", group.len() - MAX_LISTED);
            }
        }

        let is_failure = |check: &&&Check| check.needed_for == Scope::Node && check.status == Status::Fail;
        let summary = match (problems.iter().find(is_failure), self.microvm.zip(self.container)) {
            (Some(first), _) => &format!("The node has a problem. Start with {}.", first.id),
            (None, None) if problems.is_empty() => "No problems found.",
            (None, None) => "The node works, but has warnings.",
            (None, Some((true, true))) => "Workloads can run in microVMs and with --isolation container.",
            (None, Some((true, false))) => "Workloads can run in microVMs.",
            (None, Some((false, true))) if self.can_emulate() => {
                "Workloads can run only with --isolation container or --allow-emulation."
            }
            (None, Some((false, false))) if self.can_emulate() => "Workloads can run only with --allow-emulation.",
            (None, Some((false, true))) => "Workloads can run only with --isolation container.",
            (None, Some((false, false))) => "Workloads cannot run.",
        };
        format!("{text}\n{summary}\n")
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
            let report = Report::new(vec![Check::new("x", scope, problem("broken", "true"))]);
            assert_eq!(report.microvm.zip(report.container), Some(expected));
        }
    }

    #[test]
    fn offers_emulation_only_for_kvm() {
        for (name, summary) in [("KVM", "only with --allow-emulation.\n"), ("xz", "cannot run.\n")] {
            let microvm = Check::new(name, Scope::Microvm, problem("broken", "true"));
            let container = Check::new("x", Scope::Container, problem("broken", "true"));
            assert!(Report::new(vec![microvm, container]).to_text().ends_with(summary));
        }
    }

    #[test]
    fn escapes_and_wraps_untrusted_text() {
        let hostile = "\x1b[2J\nforged \u{202e}".repeat(20) + &"x".repeat(200);
        let check = Check::new(&hostile, Scope::Node, problem(&hostile, &hostile));
        let text = Check { symptoms: vec![hostile; 5], ..check }.to_text();
        assert!(text.lines().all(|line| line.len() <= output::MIN_WIDTH && !line.starts_with("forged")), "{text}");
        assert!(text.is_ascii() && !text.contains('\x1b'), "{text}");
    }
}
