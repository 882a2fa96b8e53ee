//! The `nova-supervisor` binary: runs the supervisor or queries a running instance.

mod cli;

use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
use nova_daemon::logging;
use nova_daemon::terminal::CliError;
use nova_supervisor::app::{AppError, preflight};
use nova_supervisor::net::routes::{HELPER_COMMAND, run_helper};

#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;

fn main() -> ExitCode {
    if let Some(code) = try_run_route_helper() {
        return code;
    }

    let outcome = match cli::Cli::parse().command {
        cli::Command::Run { config } => run(&config),
        other => other.execute().map_err(Into::into),
    };

    outcome.unwrap_or_else(|error| {
        eprintln!("{error:#}");
        error.downcast_ref::<CliError>().map_or(ExitCode::FAILURE, CliError::exit_code)
    })
}

fn run(config: &Path) -> anyhow::Result<ExitCode> {
    logging::init().map_err(|error| CliError::BadInput(error.to_string()))?;
    let config = cli::load(config)?;
    match nova_supervisor::app::run(config) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(AppError::Diagnostics(diagnostics)) => Err(CliError::BadInput(diagnostics.join("\n")).into()),
        Err(error) => Err(anyhow::anyhow!(preflight::error_chain(error))),
    }
}

/// Runs the route helper if the process was started as one.
///
/// The supervisor re-executes itself with this internal subcommand, which is hidden from the CLI.
fn try_run_route_helper() -> Option<ExitCode> {
    let mut args = std::env::args().skip(1);
    if args.next().as_deref() != Some(HELPER_COMMAND) {
        return None;
    }
    let slot = args.next().and_then(|slot| slot.parse().ok());
    let subnets: Option<Vec<_>> = args.map(|subnet| subnet.parse().ok()).collect();
    Some(slot.zip(subnets).map_or(ExitCode::FAILURE, |(slot, subnets)| run_helper(slot, subnets)))
}
