//! `nova events`.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::bail;
use nova_local::home::Home;
use nova_local_api::{Event, EventKind, Watch};

use crate::node;
use crate::ps::FilterArgs;
use crate::terminal::write_output;

#[derive(clap::Args)]
pub(crate) struct EventsArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(home: &Home, args: &EventsArgs) -> anyhow::Result<()> {
    let mut reply = node::client(home).call_and_hold(Watch { labels: args.filter.selector()? })?;
    while let Some(event) = reply.connection.next_event()? {
        let line = if args.json { serde_json::to_string(&event)? } else { describe(&event) };
        match write_output(false, format!("{line}\n").as_bytes()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
            written => written?,
        }
    }

    bail!("the node has exited, or the events were not read in time: see `nova ps --all` for the current state")
}

fn describe(event: &Event) -> String {
    let change = match event.kind {
        EventKind::Created => "created",
        EventKind::Started => "started",
        EventKind::Healthy => "healthy",
        EventKind::Unhealthy => "unhealthy",
        EventKind::Exited { exit_code: Some(code) } => &format!("exited ({code})"),
        EventKind::Exited { exit_code: None } => "exited",
        EventKind::Granted => "granted",
        EventKind::Revoked => "revoked",
        EventKind::Removed => "removed",
    };

    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(event.time));
    format!("{time} {} {change}", event.name)
}
