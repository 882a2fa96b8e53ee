//! The command-line interface.

mod audit;
mod check;
mod decision_log;
mod export;
mod input;
mod tables;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_daemon::admin::AdminClient;
use nova_daemon::terminal::{CliError, EXIT_CODES};
use nova_proto::admin::supervisor::Request;

pub(crate) use check::load;

/// The trusted per-node supervisor and its admin commands
#[derive(Parser)]
#[command(max_term_width = 80, name = "nova-supervisor", version, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run the supervisor in the foreground
    #[command(after_help = EXIT_CODES)]
    Run {
        /// Path to supervisor.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Validate the configuration and the endpoints file
    #[command(after_help = EXIT_CODES)]
    Check {
        /// Path to supervisor.toml
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Also validate this placements file
        ///
        /// The file named by endpoints.file in the configuration is always validated.
        #[arg(long, value_name = "FILE")]
        placements: Option<PathBuf>,
    },
    /// Show the endpoints and their state
    Endpoints(AdminClient),
    /// Show the ready addresses of workloads on all nodes
    Replicas(AdminClient),
    /// Derive a workload's fixed dependencies from its egress rules
    ///
    /// The workload needs no endpoint. Only the response of the first instance whose bundle covers it is printed,
    /// without the instance name.
    #[command(after_help = EXIT_CODES)]
    Dependencies {
        #[command(flatten)]
        client: AdminClient,
        /// The calling workload
        #[arg(value_name = "TENANT/WORKLOAD")]
        workload: String,
    },
    /// Show the open connections, and requests in progress for over a second
    Connections(AdminClient),
    /// Show the active policy and the last bundle error
    Policy(AdminClient),
    /// Check that the node can serve
    ///
    /// Exits with code 1 if the node or any of its instances is not ready.
    Ready(AdminClient),
    /// Print metrics in the Prometheus text format
    Metrics(AdminClient),
    /// Evaluate a call and show which check of which rule failed
    #[command(after_help = EXIT_CODES)]
    Explain {
        #[command(flatten)]
        client: AdminClient,
        #[command(flatten)]
        call: Box<input::ExplainArgs>,
    },
    /// Re-evaluate a recorded call against its original and current policy
    #[command(after_help = EXIT_CODES)]
    Replay {
        #[command(flatten)]
        client: AdminClient,
        /// ID from the x-nova-decision-id header or an audit record
        decision_id: String,
    },
    /// Verify, export or follow the audit log
    #[command(subcommand, after_help = EXIT_CODES)]
    Audit(audit::AuditCommand),
}

impl Command {
    /// Executes any command other than `run`.
    pub(crate) fn execute(self) -> Result<ExitCode, CliError> {
        match self {
            Self::Run { .. } => Err(CliError::Failure("run is not an admin command".into())),
            Self::Check { config, placements } => check::check(&config, placements.as_deref()),
            Self::Endpoints(client) => client.show(&Request::Endpoints, tables::endpoints),
            Self::Replicas(client) => client.show(&Request::Replicas, tables::replicas),
            Self::Dependencies { client, workload } => {
                client.first(&Request::Dependencies { workload }, tables::dependencies)
            }
            Self::Connections(client) => client.show(&Request::Connections, tables::connections),
            Self::Policy(client) => client.show(&Request::Policy, tables::policy),
            Self::Ready(client) => client.ready(&Request::Ready, tables::ready),
            Self::Metrics(client) => client.metrics(&Request::Metrics),
            Self::Explain { client, call } => {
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
            Self::Replay { client, decision_id } => client.find(&Request::Replay { decision_id }, tables::replay),
            Self::Audit(command) => command.execute(),
        }
    }
}
