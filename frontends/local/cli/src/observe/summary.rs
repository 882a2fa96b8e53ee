//! The list of denials that ends a foreground run.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_audit::{Detail, DetailCode, Field, Phase, Reason};
use nova_daemon::audit::LogReader;
use nova_local::admin::Instance;
use nova_local::home::Home;
use nova_local_api::Workload;

use super::event::{Event, may_be_failure};
use super::log;
use super::proposal::propose;
use crate::output;

const MAX_GROUPS: usize = 8;
/// Limits the time that a flood of denials can add to a run.
const MAX_RECORDS: usize = 2_000;
const MAX_LINES: usize = 200_000;
/// The time around a successful request in which a connection that was closed unused counts as a spare one.
const SPARE_WINDOW: Duration = Duration::from_secs(5);

/// Prints a summary of the denials of a workload that has just exited to stderr. Prints nothing if there were none.
pub(crate) fn print_summary(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    log::flush(&Instance::serving(home, workload), |name| name == workload.name)?;

    let logs = log::open_all(home)?;
    let text = summarize(&logs, workload)?;
    if !text.is_empty() {
        output::note(&text);
    }
    Ok(())
}

pub(super) fn summarize(logs: &[LogReader], workload: &Workload) -> anyhow::Result<String> {
    let (mut events, is_complete) = failures(logs, workload)?;
    events.sort_by(|a, b| b.time().cmp(a.time()));
    let total: u64 = events.iter().map(Event::count).sum();

    // Each group is represented by its newest event.
    let mut groups: Vec<(String, Event)> = Vec::new();
    let mut is_cut = false;
    for event in events {
        let key = format!("{} {}", event.reason_label(), event.call());
        if let Some((_, newest)) = groups.iter_mut().find(|(other, _)| *other == key) {
            newest.add_repetition(&event);
        } else if groups.len() < MAX_GROUPS {
            groups.push((key, event));
        } else {
            is_cut = true;
        }
    }

    if groups.is_empty() {
        return Ok(String::new());
    }

    let calls = if total == 1 { "call was" } else { "calls were" };
    let mut text = format!("nova: {}{total} {calls} denied or failed:\n", if is_complete { "" } else { "at least " });
    for (_, event) in groups.iter().rev() {
        let start = format!("  {:8}  ", event.id());
        text += &format!("{start}{}\n", event.brief(output::note_limit() - start.len()));
    }

    if is_cut {
        text += &format!("These are the latest. See the others with `nova observe --denied {}`.\n", workload.name);
    }

    if groups.iter().any(|(_, event)| event.lacked_credential()) {
        text += "A preset or no_credentials removed the app's own credential, and the server\n\
                 refused the request. Pass the credential with `--secret NAME@HOST`.\n";
    }

    let can_grant = groups.iter().any(|(_, event)| is_grantable(event));
    let advice = if can_grant { ", or grant it with `nova allow ID`" } else { "" };
    Ok(format!("{text}Explain one with `nova why ID`{advice}."))
}

/// Judges by the record alone, since searching the logs would delay the end of the run.
fn is_grantable(event: &Event) -> bool {
    if event.is_syscall() {
        return false;
    }

    let Ok(Some(input)) = event.input() else { return false };
    propose(event, &input, &[], None).is_ok()
}

/// An inbound failure is left to the caller's summary, unless the workload's limits caused it.
fn is_listed(event: &Event) -> bool {
    if event.is_inbound() {
        return matches!(event.reason(), Some(Reason::LimitConnections | Reason::LimitProcess));
    }

    event.is_failure() || event.lacked_credential()
}

/// Returns the workload's latest failed calls, and whether these are all of them.
fn failures(logs: &[LogReader], workload: &Workload) -> anyhow::Result<(Vec<Event>, bool)> {
    // Records from different threads are not strictly in order.
    let start = UNIX_EPOCH + Duration::from_millis(workload.created_at).saturating_sub(Duration::from_secs(2));
    let start = humantime::format_rfc3339_micros(start).to_string();

    let mut events = Vec::new();
    let mut trusted = BTreeSet::new();
    let mut is_complete = true;
    for log in logs {
        let mut lines = 0;
        let limit = events.len() + MAX_RECORDS;
        log.history(|line| {
            lines += 1;
            trusted.extend(TrustedCall::parse(line, workload));
            if line.contains(&workload.pod_uid)
                && (may_be_failure(line) || line.contains(DetailCode::AppCredentialsRemoved.as_str()))
                && let Some(event) = Event::parse(line)
                && event.pod_uid() == workload.pod_uid
                && is_listed(&event)
                && !event.is_ignored_by(workload)
            {
                events.push(event);
            }

            if lines >= MAX_LINES || events.len() >= limit {
                is_complete = false;
                return ControlFlow::Break(());
            }

            let is_older = Field::Time.peek(line).is_some_and(|time| *time < *start);
            if is_older { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }

    events.retain(|event| !is_spare_connection(event, &trusted));
    Ok((events, is_complete))
}

/// An intercepted request, which shows that the app trusted the CA.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TrustedCall {
    host: String,
    time: SystemTime,
}

impl TrustedCall {
    fn parse(line: &str, workload: &Workload) -> Option<Self> {
        if !line.contains(&workload.pod_uid) || Field::Phase.peek_code(line) != Some(Phase::Request) {
            return None;
        }

        let time = humantime::parse_rfc3339(Field::Time.peek(line)?).ok()?;
        Some(Self { host: Field::DestHost.peek(line)?.to_owned(), time })
    }
}

/// HTTP/2 clients such as Go's open several connections at once, and close all but one. That looks the same as a client
/// that rejects the CA without an alert.
fn is_spare_connection(event: &Event, trusted: &BTreeSet<TrustedCall>) -> bool {
    let is_silent =
        matches!(event.network().detail.known(), Some(Detail::Sentence(rejection)) if rejection.is_silent());
    if event.reason() != Some(Reason::ClientRejectedCa) || !is_silent {
        return false;
    }

    let Ok(time) = humantime::parse_rfc3339(event.time()) else { return false };
    let host = &event.network().dest_host;
    let earliest = TrustedCall { host: host.to_owned(), time: time - SPARE_WINDOW };
    let latest = TrustedCall { host: host.to_owned(), time: time + SPARE_WINDOW };
    trusted.range(earliest..=latest).next().is_some()
}
