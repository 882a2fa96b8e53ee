//! `nova node`, and this command's client of the node.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, Once, PoisonError};

use anyhow::{Context, ensure};
use nova_agent::admin::display;
use nova_local::client::Client;
use nova_local::home::Home;
use nova_local::{admin, pid_file};
use nova_local_api::{Notes, Ready};
use nova_local_client::{Callbacks, LocalNode, Note, network};

use crate::{output, progress};

#[derive(clap::Subcommand)]
pub(crate) enum NodeCommand {
    /// Start the node; other commands do this when they need it
    Start,
    /// Stop all workloads and the node
    Stop,
    /// Show the node agent's view of pods and supervisors
    Status {
        /// Print the status as JSON
        #[arg(long)]
        json: bool,
    },
    /// Run the node in the foreground
    #[command(hide = true)]
    Run,
    /// Serve one call from standard input, without the daemon
    #[command(hide = true)]
    Call,
    /// Keep this login session open while the node runs
    #[command(hide = true)]
    HoldSession { cgroup: std::path::PathBuf },
}

pub(crate) fn run(home: &Home, command: &NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::Start => start(home),
        NodeCommand::Stop => Ok(client(home).shut_down()?),
        NodeCommand::Status { json } => print_status(home, *json),
        NodeCommand::Run => Ok(nova_local_node::run(home)?),
        NodeCommand::Call => Ok(nova_local_node::serve_one(home, io::stdin().lock(), io::stdout())?),
        NodeCommand::HoldSession { cgroup } => Ok(nova_local_node::hold_session(cgroup)?),
    }
}

fn start(home: &Home) -> anyhow::Result<()> {
    client(home).call(Ready {})?;
    network::warn_about_environment(&local(home))?;
    Ok(())
}

fn print_status(home: &Home, json: bool) -> anyhow::Result<()> {
    ensure!(pid_file::read(home.dir()).is_some(), "the node is not running: start it with `nova node start`");
    client(home).ensure_running()?;

    let status = admin::status(home).context("failed to query the node; run `nova doctor`")?;
    if json { output::print_json(&status) } else { output::print(&(display::format_status(&status) + "\n")) }
}

/// Returns the node, with its notes and progress going to stderr.
pub(crate) fn local(home: &Home) -> LocalNode {
    LocalNode::new(home, Callbacks { on_delay: report_delay, on_note: print_note, on_pull: progress::display })
}

pub(crate) fn client(home: &Home) -> Client {
    Client::new(home, report_delay)
}

fn report_delay() {
    static NOTE: Once = Once::new();
    NOTE.call_once(|| output::note("nova: waiting for the node; if this lasts, run `nova doctor` to find the cause"));
}

fn print_note(note: Note<'_>) {
    match note {
        // This names no workload, so a repetition is about another one.
        Note::ImpliedGrant { .. } => output::note(&format!("nova: {note}")),
        _ => print_notes(vec![note.to_string()]),
    }
}

/// Prints the node's remarks, each once per command.
pub(crate) fn print_notes(notes: Notes) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    for note in notes {
        if !printed.contains(&note) {
            output::note(&format!("nova: {note}"));
            printed.insert(note);
        }
    }
}
