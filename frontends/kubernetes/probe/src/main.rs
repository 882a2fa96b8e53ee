//! `nova-probe`: runs a Kubernetes HTTP, TCP or gRPC probe from inside the container.
//!
//! The admission webhook uses this program for hooks, and for network probes that the supervisors do not run.
//! It follows the kubelet's behaviour, as described in
//! <https://kubernetes.io/docs/concepts/configuration/liveness-readiness-startup-probes/>.

mod grpc;
mod self_test;
mod target;
mod web;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::{Parser, Subcommand};

use crate::target::Target;

/// Probe an app, and exit with 1 if it is unhealthy
#[derive(Parser)]
#[command(max_term_width = 80, version)]
struct Cli {
    #[command(subcommand)]
    probe: Probe,
    /// Allow a name in --host
    // Only before the subcommand, where the webhook sees it and applies the container's syscall profile.
    #[arg(long)]
    resolve: bool,
    /// Timeout in seconds [default: none]
    #[arg(long, global = true)]
    timeout: Option<u64>,
}

#[derive(Subcommand)]
enum Probe {
    /// Expect a status from 200 to 399
    Http(web::Options),
    /// Expect the port to accept a connection
    Tcp(Target),
    /// Expect SERVING from grpc.health.v1.Health/Check
    Grpc(grpc::Options),
    #[command(hide = true, subcommand)]
    SelfTest(self_test::Role),
}

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(Cli { probe, resolve, timeout }: Cli) -> anyhow::Result<()> {
    if let Probe::Http(web::Options { target, .. }) | Probe::Grpc(grpc::Options { target, .. }) | Probe::Tcp(target) =
        &probe
    {
        ensure!(resolve || !target.needs_resolver(), "--host is a name; pass --resolve before the subcommand");
    }

    let probe = async {
        match probe {
            Probe::Http(options) => web::probe(options).await,
            Probe::Tcp(target) => target.connect().await.map(drop),
            Probe::Grpc(options) => grpc::probe(options).await,
            Probe::SelfTest(role) => self_test::run(role).await,
        }
    };

    let timeout = timeout.map_or(Duration::MAX, Duration::from_secs);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async { tokio::time::timeout(timeout, probe).await });

    // Do not wait for a name lookup that is still blocked.
    runtime.shutdown_background();

    match result {
        Ok(result) => result,
        Err(_) => bail!("probe timed out after {timeout:?}"),
    }
}
