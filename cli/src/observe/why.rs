//! `nova why`.

use anyhow::Context;
use nova_engine::Policy;
use nova_engine::explain::{Forecast, ForecastVerdict, forecast};
use nova_engine::input::Input;
use serde_json::json;

use super::event::Event;
use super::log::{self, Log};
use super::proposal::propose;
use crate::home::Home;
use crate::output::{self, escape};
use crate::rules;
use crate::workload::Workload;

/// Explanations by reason, or by reason and detail: `CODE SENTENCES`, where `{field}` is a field of the record.
const EXPLANATIONS: &str = include_str!("reasons.txt");

#[derive(clap::Args)]
pub(crate) struct WhyArgs {
    /// ID from `nova observe`, a prefix of it, or an x-nova-decision-id
    id: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// What would happen if the call were repeated.
#[derive(Default)]
struct Outlook {
    forecast: Option<Forecast>,
    text: String,
    /// The flag that would make the call work.
    flag: Option<String>,
}

pub(crate) fn why(home: &Home, args: &WhyArgs) -> anyhow::Result<()> {
    let logs = log::open_all(home)?;
    let event = Event::find(&logs, &args.id)?;
    let (cause, outlook) = (explanation(&event), outlook(home, &logs, &event)?);
    if args.json {
        let now = outlook.forecast.map(|now| json!({"verdict": now.verdict, "reason": now.reason, "rule": now.rule}));
        return output::print_json(&json!({
            "short_id": event.id(), "call": event.call(), "cause": cause, "now": now, "advice": outlook.text,
            "flag": outlook.flag, "record": event.0,
        }));
    }
    let outcome = match event.text("verdict") {
        "deny" => "Denied",
        "error" => "Failed",
        _ => "Allowed",
    };
    let time = escape(event.text("time").split('.').next().unwrap_or_default()).replace('T', " ");
    let heading = format!("{outcome}: {}: {}", escape(event.text("workload")), event.call());
    // A few details are sentences of advice for rule authors.
    let detail = Some(event.text("detail")).filter(|detail| !detail.contains(' ')).unwrap_or_default();
    let code = [event.reason(), detail].map(escape).join(" ");
    let text = format!("{heading}\n  at {time} UTC ({})\n{cause}\n{}", code.trim_end(), outlook.text);
    let flag = outlook.flag.map(|flag| format!("  {}\n", escape(&flag))).unwrap_or_default();
    output::print(&format!("{}\n{flag}", output::wrap(text.trim_end())))
}

/// Returns the workload that made the call. A later one with the same name is a different workload.
pub(super) fn owner(home: &Home, event: &Event) -> anyhow::Result<Option<Workload>> {
    Ok(Workload::list(home)?.into_iter().find(|workload| workload.pod_uid == event.text("pod_uid")))
}

/// Evaluates a call against the node's latest bundle, which also works while the node is stopped.
pub(super) fn current_forecast(home: &Home, attempt: &Event, input: &Input) -> anyhow::Result<Forecast> {
    let path = home.join("node/policy/bundle.tar.gz");
    let bundle = std::fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
    let policy = Policy::load(nova_engine::dangerous_unverified(&bundle)?)?;
    Ok(forecast(&policy, input, &attempt.0))
}

pub(super) fn profile_advice(event: &Event) -> &'static str {
    match event.reason() {
        "call_not_listed" | "program_not_listed" | "no_profile" => {
            "To permit it, run the image with `nova run --record`, make it do this again, and then run `nova profile \
             approve`."
        }
        _ => "Recording it with `nova run --record` and `nova profile approve` would not permit it either.",
    }
}

fn outlook(home: &Home, logs: &[Log], event: &Event) -> anyhow::Result<Outlook> {
    if event.is_syscall() {
        let text = if event.is_failure() { profile_advice(event) } else { "" };
        return Ok(Outlook { text: text.to_owned(), ..Outlook::default() });
    }
    let Some(input) = Input::from_audit_record(&event.0)? else { return Ok(Outlook::default()) };
    let name = escape(event.text("workload"));
    let Some(workload) = owner(home, event)? else {
        let flag = propose(event, &input, logs, None).ok().map(|proposal| rules::flag(&proposal.grant));
        let advice = if flag.is_some() { " Its next run needs this flag:" } else { "" };
        return Ok(Outlook { forecast: None, text: format!("{name} no longer exists.{advice}"), flag });
    };
    // A later call may have shown that the destination is unreachable, or that it has recovered.
    let contact = event.last_contact(logs)?;
    let supersedes = |contact: &&Event| contact.is_failure() || event.is_destination_failure();
    let mut now = current_forecast(home, event, &input)?;
    let mut attempt = event;
    if let Some(contact) = contact.as_ref().filter(supersedes)
        && (now.verdict != ForecastVerdict::Deny || event.is_destination_failure())
    {
        (now, attempt) = (current_forecast(home, contact, &input)?, contact);
    }
    let rule = if now.rule.is_empty() { "A rule".to_owned() } else { format!("Rule {}", now.rule) };
    let (text, flag) = match now.verdict {
        ForecastVerdict::Allow if contact.is_none() => {
            (format!("{rule} now permits it. The destination has not been tried since."), None)
        }
        ForecastVerdict::Allow => (format!("{rule} permits it now."), None),
        ForecastVerdict::Unknown if now.reason == "connect" => {
            ("The connection is accepted now, and each request in it is decided separately.".to_owned(), None)
        }
        _ if attempt.full_id() != event.full_id() && now.reason == attempt.reason() => {
            (format!("{rule} matches now, but the latest attempt failed: see `nova why {}`.", attempt.id()), None)
        }
        ForecastVerdict::Unknown => ("No grant is missing, so it fails until this cause is fixed.".to_owned(), None),
        ForecastVerdict::Deny => {
            let proposal = propose(event, &input, logs, None).and_then(|proposal| {
                rules::with_grant(&workload, &proposal.grant, &Workload::list(home)?).map(|_| proposal.grant)
            });
            match proposal {
                Ok(grant) => {
                    (format!("It would be denied again. `nova allow {}` adds:", event.id()), Some(rules::flag(&grant)))
                }
                Err(error) => (format!("It would be denied again. No grant is proposed: {error:#}."), None),
            }
        }
    };
    Ok(Outlook { forecast: Some(now), text, flag })
}

/// Explains the recorded outcome in sentences.
fn explanation(event: &Event) -> String {
    let lookup = |code: &str| EXPLANATIONS.lines().find_map(|line| line.strip_prefix(code)?.strip_prefix(' '));
    let template = lookup(&format!("{}/{}", event.reason(), event.text("detail"))).or_else(|| lookup(event.reason()));
    let template = template.unwrap_or("See {reason} in docs/reference/reasons.md or docs/syscalls.md. {fault}");
    // Text and field names alternate. Substituted values are never scanned again.
    let parts = template.split(['{', '}']).enumerate();
    let parts = parts.map(|(index, part)| if index % 2 == 0 { part.to_owned() } else { escape(event.text(part)) });
    parts.collect::<String>().trim_end().to_owned()
}
