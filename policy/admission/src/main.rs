//! `nova-admission`: the validating webhook and the `EndpointPolicy` watcher.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use clap::{Args, Parser, Subcommand};
use http::uri::Authority;
use nova_admission::api::ApiClient;
use nova_admission::certificate::CertificateResolver;
use nova_admission::pod::ClusterConfig;
use nova_admission::server::{self, Webhook};
use nova_admission::table::PolicyTable;
use nova_admission::watch::PolicyWatcher;
use nova_alloc::enable_wipe_on_free;
use nova_daemon::component::ComponentRegistry;
use nova_daemon::config::SandboxConfig;
use nova_daemon::logging;
use nova_daemon::privileges::{self, CapabilitySet};
use nova_daemon::process::ShutdownSignal;
use nova_daemon::sandbox::{Sandbox, SandboxError};

#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;

/// Validate the Unix socket settings of pods and EndpointPolicies
#[derive(Parser)]
#[command(max_term_width = 80)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Run with seccomp alone if the kernel has no Landlock
    #[arg(long, global = true)]
    allow_no_landlock: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Run the validating webhook for pods and endpointpolicies
    Serve(ServeArgs),
    /// Maintain a file with the effective policy of each service
    Policies(PoliciesArgs),
}

#[derive(Args)]
struct ServeArgs {
    /// Listen address, printed to stdout (port 0 picks a free port)
    #[arg(long, default_value = "[::]:8443")]
    listen: SocketAddr,
    /// PEM certificate chain, reloaded on change
    #[arg(long)]
    certificate: PathBuf,
    /// PEM private key, reloaded on change
    #[arg(long)]
    key: PathBuf,
    /// Name of the CSI driver that provides socket volumes
    #[arg(long, default_value = nova_proto::uds::DRIVER)]
    driver: String,
    /// Runtime class whose pods are virtual machines (may be repeated)
    #[arg(long = "machine-class", default_value = "nova")]
    machines: Vec<String>,
}

#[derive(Args)]
struct PoliciesArgs {
    /// Output file, replaced atomically
    #[arg(long)]
    file: PathBuf,
    /// Host and port of the API server
    #[arg(long, default_value = "kubernetes.default.svc")]
    server: Authority,
    /// PEM CA of the API server, reread for each connection
    #[arg(long, default_value = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt")]
    ca: PathBuf,
    /// Service account token, reread for each connection
    ///
    /// The account needs get, list and watch on endpointpolicies.
    #[arg(long, default_value = "/var/run/secrets/kubernetes.io/serviceaccount/token")]
    token: PathBuf,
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

/// Runs everything on one thread whose freed memory is zeroed, since the key and token pass through library buffers.
fn run(Cli { command, allow_no_landlock }: Cli) -> anyhow::Result<()> {
    privileges::drop(CapabilitySet::empty(), None)?;
    enable_wipe_on_free();
    logging::init()?;
    confine(&command, allow_no_landlock)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut shutdown = ShutdownSignal::install()?;
        match command {
            Command::Serve(options) => serve(options, &mut shutdown).await,
            Command::Policies(options) => {
                tokio::select! {
                    never = watch_policies(options) => match never {},
                    () = shutdown.wait() => Ok(()),
                }
            }
        }
    })
}

fn confine(command: &Command, allow_no_landlock: bool) -> anyhow::Result<()> {
    // This program has no production mode. In a cluster, `runAsNonRoot` rejects root.
    if rustix::process::geteuid().is_root() {
        tracing::warn!("running as uid 0; set runAsNonRoot and runAsUser");
    }
    let mut sandbox = Sandbox::new(&SandboxConfig { allow_root: true, allow_no_landlock, read: Vec::new() });
    match command {
        Command::Serve(options) => {
            sandbox.read(&options.certificate);
            sandbox.read(&options.key);
        }
        Command::Policies(options) => {
            sandbox.read(&options.ca);
            sandbox.read(&options.token);
            sandbox.write(&options.file);
            sandbox.resolve(options.server.host());
        }
    }
    match sandbox.enter() {
        Err(SandboxError::NoLandlock) => {
            anyhow::bail!("Landlock is not available; enable it, or pass --allow-no-landlock")
        }
        result => Ok(result.map(drop)?),
    }
}

async fn serve(options: ServeArgs, shutdown: &mut ShutdownSignal) -> anyhow::Result<()> {
    let certificate = Arc::new(CertificateResolver::open(options.certificate, options.key)?);
    let tls = server::acceptor(Arc::clone(&certificate))?;
    let listener =
        server::listen(options.listen).await.with_context(|| format!("cannot listen on {}", options.listen))?;
    writeln!(io::stdout(), "listening on {}", listener.local_addr()?)?;
    tokio::spawn(ComponentRegistry::new(vec![certificate]).watch());
    let webhook = Webhook::new(ClusterConfig { driver: options.driver, vm_runtime_classes: options.machines });
    server::serve(listener, tls, Arc::new(webhook), shutdown.wait()).await;
    Ok(())
}

async fn watch_policies(PoliciesArgs { file, server, ca, token }: PoliciesArgs) -> std::convert::Infallible {
    PolicyWatcher::new(ApiClient { server, ca, token }, |table: &PolicyTable| table.write(&file)).run().await
}
