//! `nova suggest`: turns the calls in audit logs into one Policy, or into flags for a local workload.
//!
//! ```text
//! fetch --> calls --> rollout --> policy <--> replay      in a cluster
//!           calls --> flags                               on the local node
//! fetch --> profile                                       `nova profile propose`
//! ```
//!
//! Each rule starts as the exact one that `nova allow` proposes. Only [`paths`] adds wildcards. A call counts as covered
//! only if the compiled result allows it.

mod calls;
mod fetch;
mod flags;
mod paths;
mod policy;
mod profile;
mod record_log;
mod replay;
mod report;
mod rollout;
mod services;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use anyhow::Context;
use nova_audit::{Direction, Field};
use nova_daemon::audit::LogReader;
use nova_local::home::Home;
use nova_local::records;
use nova_local_api::Workload;
use nova_local_client::network::KnownProxies;
use serde_json::json;

use self::calls::CallLog;
use self::flags::Suggestion;
pub(crate) use self::profile::{ProposeArgs, propose_profile};
use self::record_log::RecordLog;
use super::cluster::NOVA_NAMESPACE;
use super::event::Event;
use super::log;
use crate::kubectl::Kubectl;
use crate::output;
use crate::rules::manage;

#[derive(clap::Args)]
pub(crate) struct SuggestArgs {
    /// Local workload to print flags for
    #[arg(required_unless_present = "Kubectl", conflicts_with_all = ["Kubectl", "nova_namespace"])]
    workload: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    kubectl: Kubectl,
    /// Namespace that nova is installed in
    #[arg(long, value_name = "NAMESPACE", default_value = NOVA_NAMESPACE)]
    nova_namespace: String,
}

impl SuggestArgs {
    pub(crate) fn is_for_cluster(&self) -> bool {
        self.kubectl.is_selected()
    }
}

/// `nova suggest --cluster`.
pub(crate) fn suggest_in_cluster(args: &SuggestArgs) -> anyhow::Result<()> {
    let namespace = fetch::namespace(&args.kubectl)?;
    let earlier = fetch::earlier_rules(&args.kubectl, &namespace.name)?;

    let mut log = CallLog::default();
    fetch::records(&args.kubectl, &namespace.name, &args.nova_namespace, &mut log)?;
    let services = fetch::other_services(&args.kubectl, &namespace.name, &log)?;

    let suggestion = policy::suggest(&namespace, services, earlier, log)?;
    if args.json {
        return report::print_json(&suggestion.to_json());
    }

    output::print(&suggestion.to_yaml()?)?;
    output::note(&suggestion.report.lines().join("\n"));
    Ok(())
}

/// `nova suggest WORKLOAD`.
pub(crate) fn suggest(home: &Home, args: &SuggestArgs) -> anyhow::Result<()> {
    let name = args.workload.as_deref().context("name a workload, or pass --cluster")?;
    let logs = log::open_flushed(home)?;
    let workload = match records::lookup(home, name)? {
        Some(workload) => workload,
        None => removed_workload(&logs, name)?,
    };

    let suggestion = suggest_flags(home, &logs, &workload)?;
    if args.json {
        return report::print_json(&json!({"flags": suggestion.flags, "report": suggestion.report}));
    }
    print_flags(&suggestion)
}

/// `nova allow --all WORKLOAD`. Calls that are denied while the user reads the list are not added.
pub(super) fn allow_all(home: &Home, name: &str, is_confirmed: bool) -> anyhow::Result<()> {
    let workload = records::find(home, name)?;
    let suggestion = suggest_flags(home, &log::open_flushed(home)?, &workload)?;

    print_flags(&suggestion)?;
    if suggestion.flags.is_empty() {
        let hint = if suggestion.report.not_covered.is_empty() { "" } else { " For those calls, use `nova allow ID`." };
        return output::say(&format!("Nothing to add.{hint}"));
    }
    if !is_confirmed {
        // The count reveals a list that was padded to scroll its start away.
        output::confirm(&format!("{} chose these calls. Allow all {}?", workload.name, suggestion.flags.len()))?;
    }

    manage::add(home, &workload, &suggestion.grants)?;
    output::say("The grants are active.")
}

fn suggest_flags(home: &Home, logs: &[LogReader], workload: &Workload) -> anyhow::Result<Suggestion> {
    let proxies = KnownProxies::load(home, Some(workload))?;
    let calls = local_calls(logs, workload)?;
    flags::suggest(workload.clone(), records::list(home)?, proxies, calls)
}

fn print_flags(Suggestion { flags, report, .. }: &Suggestion) -> anyhow::Result<()> {
    if !flags.is_empty() {
        output::print(&(flags.join(" \\\n") + "\n"))?;
    }

    output::note(&report.lines().join("\n"));
    Ok(())
}

/// Returns a stand-in for the last workload that had this name.
fn removed_workload(logs: &[LogReader], name: &str) -> anyhow::Result<Workload> {
    let last = Event::newest(logs, Field::Workload, name, |_| true)?;
    let last = last.with_context(|| format!("no workload {name:?} in the audit logs: see `nova observe`"))?;
    Ok(flags::stand_in(name, last.pod_uid()))
}

fn local_calls(logs: &[LogReader], workload: &Workload) -> anyhow::Result<CallLog> {
    let mut calls = CallLog::default();
    for log in logs {
        if let Some(time) = log.deleted_before() {
            calls.add_gap(format!("records from before {time} have been deleted"));
        }

        log.history(|line| {
            if Field::PodUid.peek(line) == Some(&workload.pod_uid)
                && Field::Direction.peek_code(line) == Some(Direction::Egress)
                && let Some(event) = calls.parse(line)
            {
                calls.add(event);
            }
            ControlFlow::Continue(())
        })?;
    }

    Ok(calls)
}
