//! The command line: what an operator can ask, and what comes out.

mod audit;
mod check;
mod input;
mod tables;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_daemon::admin::AdminClient;
use nova_daemon::terminal::{CliError, EXIT_CODES};
use nova_supervisor::admin::protocol::Request;

pub(crate) use check::load;

/// The trusted supervisor of a node, and its operator's commands.
#[derive(Parser)]
#[command(name = "nova-supervisor", version, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run the supervisor in the foreground
    #[command(after_help = EXIT_CODES)]
    Run {
        /// supervisor.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Check the configuration and the endpoints file, and print every mistake; changes nothing
    #[command(after_help = EXIT_CODES)]
    Check {
        /// supervisor.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// A placement file to check as well; endpoints.file of the configuration is always checked
        #[arg(long, value_name = "FILE")]
        placements: Option<PathBuf>,
    },
    /// Show the endpoints and how far each may serve
    Endpoints(AdminClient),
    /// Show the open connections
    Connections(AdminClient),
    /// Show the active policy and what was wrong with the last bundle
    Policy(AdminClient),
    /// Say whether the node can serve; exit code 1 when it cannot, or one of its instances cannot
    Ready(AdminClient),
    /// Print what is counted and measured, in the text format of Prometheus
    Metrics(AdminClient),
    /// Decide a call on the active policy and show which test of which rule failed
    #[command(after_help = EXIT_CODES)]
    Explain {
        #[command(flatten)]
        client: AdminClient,
        #[command(flatten)]
        call: Box<input::ExplainArgs>,
    },
    /// Decide a recorded call again, on the policy of that moment and on today's
    #[command(after_help = EXIT_CODES)]
    Replay {
        #[command(flatten)]
        client: AdminClient,
        /// From the header x-nova-decision-id or an audit line
        decision_id: String,
    },
    /// Look after the audit log
    #[command(subcommand, after_help = EXIT_CODES)]
    Audit(audit::AuditCommand),
}

impl Command {
    /// Carries out everything but `run`.
    pub(crate) fn execute(self) -> Result<ExitCode, CliError> {
        match self {
            Self::Run { .. } => Err(CliError::Failure("run is not an operator's command".into())),
            Self::Check { config, placements } => check::check(&config, placements.as_deref()),
            Self::Endpoints(client) => client.show(&Request::Endpoints, tables::endpoints),
            Self::Connections(client) => client.show(&Request::Connections, tables::connections),
            Self::Policy(client) => client.show(&Request::Policy, tables::policy),
            Self::Ready(client) => client.check(&Request::Ready, tables::ready, |response| response["ready"] == true),
            Self::Metrics(client) => client.metrics(&Request::Metrics),
            Self::Explain { client: client, call } => {
                if let Some(pod) = call.socket_pod()? {
                    return client.show(&Request::ExplainSocket { pod }, tables::socket);
                }
                if let Some(pair) = call.pair.clone() {
                    let request = Request::ExplainPair { pair, revision: call.revision.clone() };
                    return client.show(&request, tables::call_ends);
                }
                let input = call.input()?;
                client.show(&Request::Explain { input }, tables::explanation)
            }
            Self::Replay { client: client, decision_id } => client.find(&Request::Replay { decision_id }, tables::replay),
            Self::Audit(command) => command.execute(),
        }
    }
}
