//! `nova-controller`: command line and process hardening.

use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_alloc::enable_wipe_on_free;
use nova_controller::admission::{self, WebhookOptions};
use nova_controller::placement::{self, PlacementOptions};
use nova_controller::run::{self, RunOptions};
use nova_controller::uninstall::{self, UninstallOptions};
use nova_daemon::config::SandboxConfig;
use nova_daemon::logging;
use nova_daemon::process::ShutdownSignal;
use nova_daemon::process::privileges::{self, CapabilitySet};
use nova_daemon::sandbox::{Sandbox, SandboxError};

#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;

const SERVICE_ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

/// Publish policy, identities and credentials to the nodes of a Kubernetes cluster
#[derive(Parser)]
#[command(version, max_term_width = 80)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Run with seccomp alone if the kernel has no Landlock
    #[arg(long, global = true)]
    allow_no_landlock: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Run the controller and the admission webhook
    Run(Box<RunOptions>),
    /// Run only the admission webhook
    Webhook(WebhookOptions),
    /// Check that the controller is pinned to nodes without tenant pods
    CheckPlacement(PlacementOptions),
    /// Clean up the nodes and the controller's objects before `helm uninstall`
    Uninstall(UninstallOptions),
}

fn main() -> ExitCode {
    match start(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Zeroes freed memory on every thread, since keys, tokens and credentials pass through library buffers.
fn start(Cli { command, allow_no_landlock }: Cli) -> anyhow::Result<()> {
    privileges::drop(CapabilitySet::empty(), None)?;
    enable_wipe_on_free();
    logging::init()?;
    confine(&command, allow_no_landlock)?;

    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).on_thread_start(enable_wipe_on_free).enable_all().build()?;
    let result = runtime.block_on(async {
        let mut shutdown = ShutdownSignal::install()?;
        match command {
            Command::Run(options) => Box::pin(run::run(*options, shutdown.wait())).await,
            Command::Webhook(options) => admission::serve(options, None, shutdown.wait()).await,
            Command::CheckPlacement(options) => Box::pin(placement::check(options)).await,
            Command::Uninstall(options) => Box::pin(uninstall::run(options)).await,
        }
    });

    // A reconciliation may still be running, and its result is of no use.
    runtime.shutdown_background();
    result
}

fn confine(command: &Command, allow_no_landlock: bool) -> anyhow::Result<()> {
    // This program has no production mode. In a cluster, `runAsNonRoot` rejects root.
    if rustix::process::geteuid().is_root() {
        tracing::warn!("running as uid 0; set runAsNonRoot and runAsUser");
    }

    let mut sandbox = Sandbox::new(&SandboxConfig { allow_root: true, allow_no_landlock, read: Vec::new() });
    match command {
        Command::Run(options) => {
            for file in options.files() {
                sandbox.read(file);
            }
        }
        Command::Webhook(options) => {
            for file in options.files() {
                sandbox.read(file);
            }
        }
        Command::CheckPlacement(_) | Command::Uninstall(_) => {}
    }

    if !matches!(command, Command::Webhook(options) if options.files().next().is_some()) {
        allow_api_access(&mut sandbox);
    }

    match sandbox.enter() {
        Ok(_) => Ok(()),
        Err(SandboxError::NoLandlock) => {
            anyhow::bail!("Landlock is not available; enable it, or pass --allow-no-landlock")
        }
        Err(error) => Err(error.into()),
    }
}

/// Allows the files of a client in a pod or with `KUBECONFIG`. Credential plugins cannot run.
fn allow_api_access(sandbox: &mut Sandbox) {
    match std::env::var_os("KUBECONFIG") {
        Some(paths) => {
            for path in std::env::split_paths(&paths) {
                sandbox.read(&path);
            }
        }
        None => sandbox.read(Path::new(SERVICE_ACCOUNT_TOKEN)),
    }
    sandbox.resolve("kubernetes.default.svc");
}
