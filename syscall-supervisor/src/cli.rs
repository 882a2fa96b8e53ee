//! The command line.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use nova_daemon::admin::Ask;
use nova_daemon::terminal::{self, CliError, EXIT_CODES};

use crate::config::Config;
use crate::questions::Question;
use crate::{app, tables};

/// Where the operator's socket is when nobody says it: beside that of the network's supervisor.
const SOCKET: &str = "/run/nova/**/syscalls.sock";

/// The syscall supervisor of a node, and its operator's commands.
#[derive(Parser)]
#[command(name = "nova-syscall-supervisor", version, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run in the foreground
    Run {
        /// syscalls.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Check the configuration and the files that it names, and print every mistake; changes nothing
    Check {
        /// syscalls.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Say whether the node can decide; exit code 1 when it cannot
    Ready(Ask),
    /// Show which endpoint runs under which profile
    Profiles(Ask),
    /// Show what was refused, and the command that makes a proposal of it
    Denials(Ask),
    /// Show the calls that wait for an answer, on a dev node with `hold`
    Waiting(Ask),
    /// Let a call that waits go on, this once
    Allow {
        #[command(flatten)]
        how: Ask,
        /// From `waiting`
        id: u64,
    },
    /// Let a call that waits fail now
    Deny {
        #[command(flatten)]
        how: Ask,
        /// From `waiting`
        id: u64,
    },
    /// Decide a recorded call again, by the profile of today
    Replay {
        #[command(flatten)]
        how: Ask,
        /// From an audit line or `denials`
        id: String,
    },
    /// Print what is counted and measured, in the text format of Prometheus
    Metrics(Ask),
}

/// The whole program.
pub fn run() -> ExitCode {
    let done = |()| ExitCode::SUCCESS;
    let outcome = match command() {
        Command::Run { config } => {
            load(&config).and_then(|config| app::run(&config).map_err(CliError::Failure)).map(done)
        }
        Command::Check { config } => check(&config).map(done),
        Command::Ready(how) => how.check(&Question::Ready, tables::ready, |answer| answer["ready"] == true),
        Command::Profiles(how) => how.show(&Question::Profiles, tables::profiles),
        Command::Denials(how) => how.show(&Question::Denials, tables::denials),
        Command::Waiting(how) => how.show(&Question::Waiting, tables::waiting),
        Command::Allow { how, id } => how.show(&Question::Word { id, allow: true }, tables::word),
        Command::Deny { how, id } => how.show(&Question::Word { id, allow: false }, tables::word),
        Command::Replay { how, id } => how.find(&Question::Replay { id }, tables::replay),
        Command::Metrics(how) => how.metrics(&Question::Metrics),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("{error}");
        error.code()
    })
}

/// What the command line says. Questions go to this daemon's socket by default.
fn command() -> Command {
    let own_socket = |arg: clap::Arg| if arg.get_id() == "socket" { arg.default_value(SOCKET) } else { arg };
    let matches = Cli::command().mut_subcommands(|command| command.mut_args(own_socket)).get_matches();
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command
}

fn load(path: &Path) -> Result<Config, CliError> {
    Config::load(path).map_err(|report| CliError::BadInput(report.to_string()))
}

fn check(path: &Path) -> Result<(), CliError> {
    let mistakes = app::mistakes(&load(path)?);
    if mistakes.is_empty() { terminal::print("no mistakes\n") } else { Err(CliError::BadInput(mistakes.join("\n"))) }
}
