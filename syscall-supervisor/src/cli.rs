//! Command-line interface.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use nova_daemon::admin::AdminClient;
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::logging;
use nova_daemon::terminal::{self, CliError, EXIT_CODES};
use nova_proto::admin::syscalls::Request;
use nova_syscall_config::Config;

use crate::{app, tables};

/// Default admin socket path, next to that of the network supervisor.
const DEFAULT_ADMIN_SOCKET: &str = "/run/nova/**/syscalls.sock";

/// Run or query a node's syscall supervisor
#[derive(Parser)]
#[command(max_term_width = 80, name = "nova-syscall-supervisor", version, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run in the foreground
    Run {
        /// Path to syscalls.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Validate the configuration and the files it refers to
    Check {
        /// Path to syscalls.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Check whether the node can decide syscalls (exit code 1 if not)
    Ready(AdminClient),
    /// List endpoints and their profiles
    Profiles(AdminClient),
    /// List denied syscalls and the command to propose a profile change
    Denials(AdminClient),
    /// List syscalls awaiting approval (dev nodes with `hold`)
    Waiting(AdminClient),
    /// Allow a held syscall once
    Allow {
        #[command(flatten)]
        client: AdminClient,
        /// Syscall ID, as shown by `waiting`
        id: u64,
    },
    /// Deny a held syscall
    Deny {
        #[command(flatten)]
        client: AdminClient,
        /// Syscall ID, as shown by `waiting`
        id: u64,
    },
    /// Re-evaluate a recorded syscall against the current profile
    Replay {
        #[command(flatten)]
        client: AdminClient,
        /// ID from an audit record or from `denials`
        id: String,
    },
    /// Print metrics in the Prometheus text format
    Metrics(AdminClient),
}

/// Runs the program and returns its exit code.
pub fn run() -> ExitCode {
    let success = |()| ExitCode::SUCCESS;
    let outcome = match parse_command() {
        Command::Run { config } => run_daemon(&config).map(success),
        Command::Check { config } => check(&config).map(success),
        Command::Ready(client) => client.ready(&Request::Ready, tables::ready),
        Command::Profiles(client) => client.show(&Request::Profiles, tables::profiles),
        Command::Denials(client) => client.show(&Request::Denials, tables::denials),
        Command::Waiting(client) => client.show(&Request::Waiting, tables::waiting),
        Command::Allow { client, id } => client.show(&Request::Word { id, allow: true }, tables::verdict),
        Command::Deny { client, id } => client.show(&Request::Word { id, allow: false }, tables::verdict),
        Command::Replay { client, id } => client.find(&Request::Replay { id }, tables::replay),
        Command::Metrics(client) => client.metrics(&Request::Metrics),
    };

    outcome.unwrap_or_else(|error| {
        eprintln!("{error}");
        error.exit_code()
    })
}

/// Parses the command line, with `--socket` defaulting to this daemon's admin socket.
fn parse_command() -> Command {
    let with_default_socket =
        |arg: clap::Arg| if arg.get_id() == "socket" { arg.default_value(DEFAULT_ADMIN_SOCKET) } else { arg };
    let matches = Cli::command().mut_subcommands(|command| command.mut_args(with_default_socket)).get_matches();
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command
}

fn run_daemon(config: &Path) -> Result<(), CliError> {
    logging::init().map_err(|error| CliError::BadInput(error.to_string()))?;
    app::run(&load(config)?).map_err(|error| CliError::Failure(format_error_chain(&error)))
}

fn load(path: &Path) -> Result<Config, CliError> {
    Config::load(path).map_err(|report| CliError::BadInput(report.to_string()))
}

fn check(path: &Path) -> Result<(), CliError> {
    let diagnostics = app::check_files(&load(path)?);
    if diagnostics.is_empty() {
        terminal::print("configuration is valid\n")
    } else {
        Err(CliError::BadInput(diagnostics.join("\n")))
    }
}
