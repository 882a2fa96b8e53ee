//! The command line.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use nova_daemon::admin::AdminClient;
use nova_daemon::terminal::{self, CliError, EXIT_CODES};

use crate::config::Config;
use crate::questions::AdminRequest;
use crate::{app, tables};

/// Where the operator's socket is when nobody says it: beside that of the network's supervisor.
const DEFAULT_ADMIN_SOCKET: &str = "/run/nova/**/syscalls.sock";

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
    Ready(AdminClient),
    /// Show which endpoint runs under which profile
    Profiles(AdminClient),
    /// Show what was refused, and the command that makes a proposal of it
    Denials(AdminClient),
    /// Show the calls that wait for an answer, on a dev node with `hold`
    Waiting(AdminClient),
    /// Let a call that waits go on, this once
    Allow {
        #[command(flatten)]
        client: AdminClient,
        /// From `waiting`
        id: u64,
    },
    /// Let a call that waits fail now
    Deny {
        #[command(flatten)]
        client: AdminClient,
        /// From `waiting`
        id: u64,
    },
    /// Decide a recorded call again, by the profile of today
    Replay {
        #[command(flatten)]
        client: AdminClient,
        /// From an audit line or `denials`
        id: String,
    },
    /// Print what is counted and measured, in the text format of Prometheus
    Metrics(AdminClient),
}

/// The whole program.
pub fn run() -> ExitCode {
    let success = |()| ExitCode::SUCCESS;
    let outcome = match parse_command() {
        Command::Run { config } => {
            load(&config).and_then(|config| app::run(&config).map_err(CliError::Failure)).map(success)
        }
        Command::Check { config } => check(&config).map(success),
        Command::Ready(client) => client.check(&AdminRequest::Ready, tables::ready, |response| response["ready"] == true),
        Command::Profiles(client) => client.show(&AdminRequest::Profiles, tables::profiles),
        Command::Denials(client) => client.show(&AdminRequest::Denials, tables::denials),
        Command::Waiting(client) => client.show(&AdminRequest::Waiting, tables::waiting),
        Command::Allow { client, id } => client.show(&AdminRequest::Word { id, allow: true }, tables::verdict),
        Command::Deny { client, id } => client.show(&AdminRequest::Word { id, allow: false }, tables::verdict),
        Command::Replay { client, id } => client.find(&AdminRequest::Replay { id }, tables::replay),
        Command::Metrics(client) => client.metrics(&AdminRequest::Metrics),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("{error}");
        error.exit_code()
    })
}

/// What the command line says. Questions go to this daemon's socket by default.
fn parse_command() -> Command {
    let with_default_socket = |arg: clap::Arg| if arg.get_id() == "socket" { arg.default_value(DEFAULT_ADMIN_SOCKET) } else { arg };
    let matches = Cli::command().mut_subcommands(|command| command.mut_args(with_default_socket)).get_matches();
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command
}

fn load(path: &Path) -> Result<Config, CliError> {
    Config::load(path).map_err(|report| CliError::BadInput(report.to_string()))
}

fn check(path: &Path) -> Result<(), CliError> {
    let diagnostics = app::check_files(&load(path)?);
    if diagnostics.is_empty() { terminal::print("no mistakes\n") } else { Err(CliError::BadInput(diagnostics.join("\n"))) }
}
