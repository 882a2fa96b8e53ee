//! `nova why`.

use anyhow::ensure;
use nova_audit::{Code, Detail, Field, Outcome, Reason, SyscallReason, Verdict};
use nova_daemon::audit::LogReader;
use nova_engine::explain::{Forecast, ForecastVerdict, forecast};
use nova_engine::input::Input;
use nova_local::home::Home;
use nova_local::{names, records, rules};
use nova_local_api::{FORWARD_IDENTITY_PREFIX, State, Workload};
use nova_local_client::network::KnownProxies;
use serde_json::json;

use super::cluster::ClusterArgs;
use super::event::Event;
use super::files::{LogArgs, LogFiles};
use super::proposal::{Proposal, Restriction, lacks_grant, propose};
use super::remedy::{Deployment, explanation};
use super::{LOG_CONFLICT, log};
use super::{manifest, mcp};
use crate::node;
use crate::output::{self, escape};

#[derive(clap::Args)]
pub(crate) struct WhyArgs {
    /// ID from `nova observe`, a prefix of it, or an x-nova-decision-id
    pub(super) id: String,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    logs: LogArgs,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

/// The expected result of repeating a call.
#[derive(Default)]
struct Outlook {
    forecast: Option<Forecast>,
    text: String,
    /// The flag that would make the call work.
    flag: Option<String>,
}

/// Why a workload cannot take a call.
struct CalleeFailure {
    reason: Code<Reason>,
    /// The explanation for the user.
    cause: String,
}

impl WhyArgs {
    /// Returns the files that have the decision, or `None` for the local node.
    pub(crate) fn files(&self) -> anyhow::Result<Option<LogFiles>> {
        self.logs.select_for(&self.id)
    }
}

pub(crate) fn why(home: &Home, args: &WhyArgs) -> anyhow::Result<()> {
    let logs = log::open_flushed(home)?;
    let event = Event::find(&logs, &args.id)?;
    let text = explain(home, &logs, &event, args.json)?;
    output::print(&text)
}

/// Returns the output of `nova why`.
pub(super) fn explain(home: &Home, logs: &[LogReader], event: &Event, is_json: bool) -> anyhow::Result<String> {
    let workload = owner(home, event)?;
    let cause = explanation(event, Deployment::Local(workload.as_ref()));
    let outlook = outlook(home, logs, event)?;
    report(is_json, logs, event, &cause, outlook)
}

/// Explains a decision in a cluster. Only nodes have the bundles, so it makes no forecast.
pub(crate) fn why_in_cluster(args: &WhyArgs) -> anyhow::Result<()> {
    ensure!(!args.logs.is_set(), LOG_CONFLICT);

    let (_copy, logs, event) = args.cluster.find(&args.id)?;
    let is_denied = event.outcome() == Outcome::Denied || event.verdict() == Some(Verdict::WouldDeny);
    let outlook = match manifest::propose(&event, &logs, None) {
        Ok(_) => Outlook {
            forecast: None,
            text: "If `kubectl get policies` shows no held or invalid Policy for it, this prints one:".to_owned(),
            flag: Some(format!("nova allow {} {}", args.cluster.options(event.tenant()), event.id())),
        },
        Err(error) if is_denied => {
            Outlook { text: escape(&format!("No Policy is proposed: {error:#}.")), ..Outlook::default() }
        }
        Err(_) => Outlook::default(),
    };

    let cause = explanation(&event, Deployment::Cluster);
    let text = report(args.json, &logs, &event, &cause, outlook)?;
    output::print(&text)
}

fn report(is_json: bool, logs: &[LogReader], event: &Event, cause: &str, outlook: Outlook) -> anyhow::Result<String> {
    let callee = callee_record(logs, event)?;
    if is_json {
        let now = outlook.forecast.map(|now| json!({"verdict": now.verdict, "reason": now.reason, "rule": now.rule}));
        let report = json!({
            "short_id": event.id(), "call": event.call(), "cause": cause, "now": now, "advice": outlook.text,
            "flag": outlook.flag, "record": event.to_json(), "callee_record": callee.as_ref().map(Event::to_json),
        });
        return Ok(serde_json::to_string_pretty(&report)? + "\n");
    }

    let route = describe_route(event, callee.as_ref());
    let text = format!("{}\n{cause}\n{route}{}", heading(event, event.workload()), outlook.text);
    let flag = outlook.flag.map(|flag| format!("  {}\n", escape(&flag))).unwrap_or_default();
    Ok(format!("{}\n{flag}", output::wrap(text.trim_end())))
}

/// Returns two lines with the outcome, the call, its time and its reason.
pub(super) fn heading(event: &Event, workload: &str) -> String {
    let time = escape(event.time().split('.').next().unwrap_or_default()).replace('T', " ");

    // A few details are sentences of advice for rule authors.
    let detail = match &event.network().detail {
        Code::Known(Detail::Sentence(_)) => "",
        code => code.as_str(),
    };
    let code = [event.reason_label(), detail].map(escape).join(" ");

    format!("{:?}: {}: {}\n  at {time} UTC ({})", event.outcome(), escape(workload), event.call(), code.trim_end())
}

/// Returns the callee's record of an outbound call, if it is in these logs.
pub(super) fn callee_record(logs: &[LogReader], event: &Event) -> anyhow::Result<Option<Event>> {
    if event.network().dest_addr.is_empty() { Ok(None) } else { Event::by_call_id(logs, event.full_id()) }
}

/// Describes the replicas that were tried and the other end of a call between workloads, as complete lines.
pub(super) fn describe_route(event: &Event, callee: Option<&Event>) -> String {
    let record = event.network();
    let has_choice = callee.is_some() || !record.dest_skipped.is_empty() || record.is_refused_by_callee();
    let addresses = if has_choice { record.describe_addresses() } else { Vec::new() };
    let mut lines: Vec<String> = addresses.iter().map(|line| escape(line)).collect();
    if let Some(id) = callee.unwrap_or(event).call_id() {
        lines.push(format!("The caller's and the callee's records share the ID {}.", escape(id)));
    }
    if !record.trace_id.is_empty() {
        lines.push(format!("The trace ID is {}.", escape(&record.trace_id)));
    }
    if let Some(callee) = callee {
        lines.push(format!("The callee's record is {}: {}", callee.id(), explanation(callee, Deployment::Local(None))));
    }

    lines.iter().flat_map(|line| [line, "\n"]).collect()
}

/// Returns the workload that made the call. A later one with the same name is a different workload.
pub(super) fn owner(home: &Home, event: &Event) -> anyhow::Result<Option<Workload>> {
    Ok(records::list(home)?.into_iter().find(|workload| workload.pod_uid == event.pod_uid()))
}

/// Says where the grant for a removed workload belongs. A workload that has its name now is not granted anything,
/// because the record does not show that it is the same app.
pub(super) fn advise_without_owner(event: &Event, proposal: Option<&Proposal>) -> String {
    let advice = if proposal.is_some() { " Add this flag to its next `nova run`:" } else { "" };
    format!("{} no longer exists.{advice}", escape(event.workload()))
}

/// Returns the grant for a call on the local node.
pub(super) fn local_proposal(
    home: &Home,
    event: &Event,
    input: &Input,
    logs: &[LogReader],
    only: Option<&Restriction<'_>>,
) -> anyhow::Result<Proposal> {
    let mut proposal = propose(event, input, logs, only)?;

    let owner = owner(home, event)?;
    match (only, &owner) {
        (Some(_), _) => {}
        (None, None) => mcp::check_against_logs(event, input, logs)?,
        (None, Some(owner)) if lacks_grant(event) => {
            let resolved = names::prefer_workload(&proposal.grant, owner, &records::list(home)?);
            mcp::check_against_grants(&resolved, input, owner)?;
        }
        (None, Some(owner)) => proposal.repeat_matched_grant(event, owner),
    }

    let proxies = KnownProxies::load(home, owner.as_deref())?;
    proposal.localize(event, owner.as_ref(), &proxies)?;
    Ok(proposal)
}

/// Evaluates a call against the current records, which also works while the workload or the node is stopped.
pub(super) fn current_forecast(home: &Home, attempt: &Event, input: &Input) -> anyhow::Result<Forecast> {
    let name = input.workload().rsplit('/').next().unwrap_or_default();
    let policy = rules::preview(name, &records::list(home)?)?;
    Ok(forecast(&policy, input, attempt.network()))
}

pub(super) fn profile_advice(event: &Event) -> &'static str {
    match event.syscall().and_then(|syscall| syscall.reason.known()) {
        Some(SyscallReason::CallNotListed | SyscallReason::ProgramNotListed | SyscallReason::NoProfile) => {
            "To permit it, run the image with `nova run --record`, make it do this again, and then run `nova profile \
             approve`."
        }
        _ => "Recording it with `nova run --record` and `nova profile approve` would not permit it either.",
    }
}

fn outlook(home: &Home, logs: &[LogReader], event: &Event) -> anyhow::Result<Outlook> {
    if matches!(event.outcome(), Outcome::Closed | Outcome::Unused) || event.lacked_credential() {
        return Ok(Outlook::default());
    }

    if event.is_syscall() {
        let text = if event.is_failure() { profile_advice(event) } else { "" };
        return Ok(Outlook { text: text.to_owned(), ..Outlook::default() });
    }

    let Some(input) = event.input()? else { return Ok(Outlook::default()) };
    let Some(workload) = owner(home, event)? else {
        return outlook_without_owner(home, logs, event, &input);
    };

    // The grant of a port-forward ends with its command, so the current bundle says nothing about the next one.
    if event.is_inbound() && event.network().peer.starts_with(FORWARD_IDENTITY_PREFIX) {
        return Ok(Outlook::default());
    }

    // A later call may have shown that the destination is unreachable, or that it has recovered.
    let contact = event.last_contact(logs)?;
    let mut now = current_forecast(home, event, &input)?;
    let mut attempt = event;
    if let Some(contact) = &contact
        && (contact.is_failure() || event.is_destination_failure())
        && (now.verdict != ForecastVerdict::Deny || event.is_destination_failure())
    {
        now = current_forecast(home, contact, &input)?;
        attempt = contact;
    }

    let rule = if now.rule.is_empty() { "A rule".to_owned() } else { format!("Rule {}", now.rule) };
    if (now.verdict == ForecastVerdict::Allow
        || matches!(now.reason.known(), Some(Reason::Connect | Reason::CalleeUnavailable)))
        && let Some(CalleeFailure { reason, cause }) = callee_failure(home, logs, event, &input, &workload)?
    {
        now.verdict = ForecastVerdict::Unknown;
        now.reason = reason;
        return Ok(Outlook { forecast: Some(now), text: format!("{rule} matches now, but {cause}."), flag: None });
    }

    let (text, flag) = match now.verdict {
        ForecastVerdict::Allow if contact.is_none() => {
            (format!("{rule} now permits it. The destination has not been tried since."), None)
        }
        ForecastVerdict::Allow => (format!("{rule} permits it now."), None),
        ForecastVerdict::Unknown if now.reason == Reason::Connect => {
            ("The connection is accepted now, and each request in it is decided separately.".to_owned(), None)
        }
        _ if attempt.full_id() != event.full_id() && now.reason == attempt.network().reason => {
            (format!("{rule} matches now, but the latest attempt failed: see `nova why {}`.", attempt.id()), None)
        }
        ForecastVerdict::Unknown => ("No grant is missing, so it fails until this cause is fixed.".to_owned(), None),
        ForecastVerdict::Deny => match missing_grant(home, logs, event, &input, &workload) {
            Ok(proposal) => {
                let warnings = proposal.describe_warnings();
                (
                    format!("{warnings}It would be denied again. `nova allow {}` adds:", event.id()),
                    Some(proposal.flag()),
                )
            }
            Err(error) => (format!("It would be denied again. No grant is proposed: {error:#}."), None),
        },
    };
    Ok(Outlook { forecast: Some(now), text, flag })
}

fn outlook_without_owner(home: &Home, logs: &[LogReader], event: &Event, input: &Input) -> anyhow::Result<Outlook> {
    let proposal = local_proposal(home, event, input, logs, None);
    let remarks = match &proposal {
        Ok(proposal) => proposal.describe_warnings(),
        Err(error) if lacks_grant(event) => format!("No grant is proposed: {error:#}.\n"),
        Err(_) => String::new(),
    };

    let proposal = proposal.ok();
    let text = advise_without_owner(event, proposal.as_ref());
    Ok(Outlook { forecast: None, text: remarks + &text, flag: proposal.as_ref().map(Proposal::flag) })
}

/// Returns the grant that `nova allow` would add to `workload`, or why it would refuse.
fn missing_grant(
    home: &Home,
    logs: &[LogReader],
    event: &Event,
    input: &Input,
    workload: &Workload,
) -> anyhow::Result<Proposal> {
    let mut proposal = local_proposal(home, event, input, logs, None)?;
    let workloads = records::list(home)?;
    proposal.resolve(workload, &workloads);
    rules::added_rules(workload, proposal.grants(), &workloads)?;
    Ok(proposal)
}

/// Returns the reason and the cause if the call is to a workload that cannot take it. The caller's record does not show
/// the cause, which the callee's supervisor keeps to itself.
fn callee_failure(
    home: &Home,
    logs: &[LogReader],
    event: &Event,
    input: &Input,
    owner: &Workload,
) -> anyhow::Result<Option<CalleeFailure>> {
    let all = records::list(home)?;
    let callee = match input.host() {
        _ if event.is_inbound() => Some(owner),
        Some(host) if !names::is_external(host.as_str(), owner) => names::resolve(host.as_str(), owner, &all),
        _ => None,
    };
    let Some(callee) = callee else { return Ok(None) };
    let name = &callee.name;

    if !matches!(node::local(home).status(callee)?.state, State::Running { .. }) {
        let cause = format!("{name} is not running");
        return Ok(Some(CalleeFailure { reason: Reason::EndpointNotReady.into(), cause }));
    }

    let last = Event::newest(logs, Field::PodUid, &callee.pod_uid, |other| {
        let is_same_port = other.is_inbound() && other.network().dest_port == event.network().dest_port;
        is_same_port && (other.verdict() == Some(Verdict::Allow) || other.is_destination_failure())
    })?;
    let Some(last) = last.filter(Event::is_failure) else { return Ok(None) };

    let cause = format!("the latest call to {name} failed: see `nova why {}`", last.id());
    Ok(Some(CalleeFailure { reason: last.network().reason.clone(), cause }))
}
