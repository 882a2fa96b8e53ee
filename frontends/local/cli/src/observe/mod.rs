//! `nova observe`, `nova top`, `nova why`, `nova allow` and `nova suggest`.

mod allow;
mod cluster;
mod event;
mod files;
mod log;
mod manifest;
mod mcp;
mod notices;
mod peer;
mod platform;
mod proposal;
mod remedy;
mod suggest;
mod summary;
mod top;
mod why;

use std::collections::HashSet;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use nova_audit::{Code, Field, Outcome, Verdict};
use nova_daemon::audit::LogReader;
use nova_local::home::Home;
use nova_local::records;

pub(crate) use self::allow::{AllowArgs, allow, allow_in_cluster};
use self::cluster::{ClusterArgs, ClusterLog};
use self::event::{Event, may_be_failure};
use self::files::{LogArgs, LogFiles};
pub(crate) use self::notices::DenialNotices;
pub(crate) use self::peer::PeerFailures;
pub(crate) use self::platform::why_in_files;
pub(crate) use self::suggest::{ProposeArgs, SuggestArgs, propose_profile, suggest, suggest_in_cluster};
pub(crate) use self::summary::print_summary;
pub(crate) use self::top::{TopArgs, top, top_of_files};
pub(crate) use self::why::{WhyArgs, why, why_in_cluster};
use crate::output::{self, MIN_WIDTH, escape};

const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
const CLUSTER_FOLLOW_INTERVAL: Duration = Duration::from_secs(2);
const FILES_FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
const LOG_CONFLICT: &str = "--log reads files, so remove the options for Kubernetes";
const NAME_WIDTH: usize = 14;

#[derive(clap::Args)]
pub(crate) struct ObserveArgs {
    /// Show only this workload, as NAME or TENANT/NAME
    name: Option<String>,
    /// Show only calls that were denied, or that failed before a response
    #[arg(long)]
    denied: bool,
    /// Keep printing new decisions
    #[arg(short, long)]
    follow: bool,
    /// Number of past decisions to show
    #[arg(long, value_name = "N", default_value_t = 100)]
    tail: usize,
    /// Print one audit record per line, with its `short_id`
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(crate) logs: LogArgs,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Whether the logs are those of a platform, where the other end of a call may be on any node and in any tenant.
    #[arg(skip)]
    is_platform: bool,
}

/// `nova observe`.
pub(crate) fn observe(home: &Home, mut args: ObserveArgs) -> anyhow::Result<()> {
    // The records of a removed workload remain.
    if let Some(name) = &mut args.name
        && let Some(workload) = records::lookup(home, name)?
    {
        *name = workload.spec.name;
    }

    let logs = log::open_flushed(home)?;
    if let Some(time) = logs.iter().filter_map(LogReader::deleted_before).max() {
        let time = escape(time.split('.').next().unwrap_or_default()).replace('T', " ");
        output::note(&format!("nova: records from before {time} UTC have been deleted"));
    }

    print_events(args.history(&logs)?, logs, &args, |logs| {
        thread::sleep(FOLLOW_INTERVAL);
        log::open_added(home, logs);
        Ok(())
    })
}

/// `nova observe` on a platform's node, or with `--log`.
pub(crate) fn observe_files(files: &LogFiles, mut args: ObserveArgs) -> anyhow::Result<()> {
    args.is_platform = true;

    let logs = files.open()?;
    let events = args.history(&logs)?;
    if events.is_empty() && args.tail > 0 {
        output::note(&format!("nova: no matching decisions in {}", files.describe()));
    }

    print_events(events, logs, &args, |logs| {
        thread::sleep(FILES_FOLLOW_INTERVAL);
        files.open_added(logs);
        Ok(())
    })
}

/// `nova observe --cluster`.
pub(crate) fn observe_cluster(args: &ObserveArgs) -> anyhow::Result<()> {
    ensure!(!args.logs.is_set(), LOG_CONFLICT);

    let (mut copy, log) = ClusterLog::open(&args.cluster)?;
    if !args.denied && !args.json && !args.cluster.has_allowed_calls() {
        output::note("Showing denied and failed calls. For allowed ones too, add --audit-logs.");
    }

    let logs = vec![log];
    print_events(args.history(&logs)?, logs, args, |_| {
        thread::sleep(CLUSTER_FOLLOW_INTERVAL);
        copy.refresh()
    })
}

/// Prints `events`, and with `--follow` the new records of `logs` each time that `wait` returns.
fn print_events(
    mut events: Vec<Event>,
    mut logs: Vec<LogReader>,
    args: &ObserveArgs,
    mut wait: impl FnMut(&mut Vec<LogReader>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut text = if args.json { String::new() } else { columns("ID", "UTC", "WORKLOAD", "RESULT") + "CALL\n" };
    loop {
        events.sort_by(|a, b| a.time().cmp(b.time()));
        text.extend(events.drain(..).map(|event| args.format(&event)));

        match io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            result => result?,
        }
        if !args.follow {
            return Ok(());
        }

        text.clear();
        wait(&mut logs)?;
        for log in &mut logs {
            log.poll(|line| events.extend(args.select(line)))?;
        }
        args.drop_repeated_failures(&mut events);
    }
}

impl ObserveArgs {
    fn format(&self, event: &Event) -> String {
        if self.json {
            json_line(event)
        } else if self.cluster.is_all_namespaces() || self.is_platform {
            line_with_name(event, &event.workload_key())
        } else {
            line(event)
        }
    }

    fn history(&self, logs: &[LogReader]) -> anyhow::Result<Vec<Event>> {
        let mut events = Vec::new();
        for log in logs {
            let limit = events.len().saturating_add(self.tail);
            log.history(|line| {
                events.extend(self.select(line));
                if events.len() >= limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }

        self.drop_repeated_failures(&mut events);
        events.reverse();
        events.sort_by(|a, b| a.time().cmp(b.time()));
        Ok(events.split_off(events.len().saturating_sub(self.tail)))
    }

    fn select(&self, line: &str) -> Option<Event> {
        let qualified = self.name.as_deref().and_then(|name| name.split_once('/'));
        let name = qualified.map(|(_, name)| name).or(self.name.as_deref());
        if name.is_some() && Field::Workload.peek(line) != name {
            return None;
        }
        if self.denied && !may_be_failure(line) {
            return None;
        }

        let event = Event::parse(line)?;
        if (self.denied && !event.is_failure()) || qualified.is_some_and(|(tenant, _)| event.tenant() != tenant) {
            return None;
        }

        // Among all workloads, a successful call between two of them is listed as the caller's.
        let is_repeated = self.name.is_none() && event.is_from_workload() && event.outcome() == Outcome::Allowed;
        if is_repeated && !self.is_platform { None } else { Some(event) }
    }

    /// Removes the callee's record of a call whose caller reports a failure. `nova why` shows both.
    fn drop_repeated_failures(&self, events: &mut Vec<Event>) {
        if self.is_platform {
            return;
        }

        let failures = events.iter().filter(|event| event.is_failure());
        let ids: HashSet<String> = failures.map(|event| event.full_id().to_owned()).collect();
        events.retain(|event| event.call_id().is_none_or(|id| !ids.contains(id)));
    }
}

fn line(event: &Event) -> String {
    line_with_name(event, event.workload())
}

fn line_with_name(event: &Event, name: &str) -> String {
    let time = escape(event.time().get("2026-01-31T".len().."2026-01-31T12:00:00".len()).unwrap_or_default());
    let verdict = match (event.outcome(), event.record().verdict()) {
        (Outcome::Denied, _) => "deny",
        (Outcome::Failed, _) => "error",
        (Outcome::Closed, _) => "closed",
        (Outcome::Unused, _) => "unused",
        (_, Code::Known(Verdict::Recorded)) => "record",
        (_, verdict) => verdict.as_str(),
    };

    let start = columns(&event.id(), &time, &escape(name), &escape(verdict));
    format!("{start}{}\n", event.brief(output::line_limit().saturating_sub(start.len())))
}

fn columns(id: &str, time: &str, name: &str, verdict: &str) -> String {
    format!("{id:8} {time:8} {:NAME_WIDTH$} {verdict:6} ", shorten(name))
}

/// Cuts out the middle of a long name, since generated names differ only in the end.
fn shorten(name: &str) -> String {
    let length = name.chars().count();
    // Most of a wider terminal goes to the call.
    let width = NAME_WIDTH + (output::line_limit() - MIN_WIDTH) / 4;
    if length <= width {
        return name.to_owned();
    }

    let end: String = name.chars().skip(length - width / 2).collect();
    output::truncate(name, width / 2) + &end
}

fn json_line(event: &Event) -> String {
    let mut record = event.to_json();
    if !event.full_id().is_empty() {
        record.insert("short_id".to_owned(), event.id().into());
    }
    format!("{}\n", serde_json::Value::Object(record))
}

#[cfg(test)]
mod tests;
