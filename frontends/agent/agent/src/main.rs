//! Entry point of `nova-agent`, the node agent.

use std::io::{Write, stderr};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use nova_agent::admin::client::send_request;
use nova_agent::admin::{AdminRequest, NodeStatus, display};
use nova_agent::cli::{Cli, Command};
use nova_agent::commands::spire_proxy;
use nova_agent::mux::Mux;
use nova_agent::pods::PodStatus;
use nova_agent::{app, console, load_placements};
use nova_alloc::{AccountingAllocator, enable_wipe_on_free};
use nova_daemon::logging;
use nova_daemon::terminal::{CliError, print};
use nova_launcher::{Launch, exec_kata_qemu, kill_user_processes};
use tokio::signal::unix::{SignalKind, signal};

/// The exit code that shells report for SIGTERM.
const TERMINATED: u8 = 143;

#[global_allocator]
static ALLOCATOR: AccountingAllocator = AccountingAllocator;

fn main() -> ExitCode {
    match dispatch(Cli::parse().command) {
        Ok(code) => code,
        Err(error) => {
            // stderr may be a closed pipe.
            let _ = writeln!(stderr(), "nova-agent: {error:#}");
            error.downcast_ref().map_or(ExitCode::FAILURE, CliError::exit_code)
        }
    }
}

fn dispatch(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Launch { launch } => return Launch::run(&launch),
        Command::JailQemu { shim, qemu, args } => {
            nova_kata::version::check(&shim)?;
            let Err(error) = exec_kata_qemu(&qemu, args);
            return Err(error);
        }
        Command::Vacate { user } => kill_user_processes(user)?,
        Command::Run(options) => {
            logging::init()?;
            // Keys of dedicated pods pass through gRPC buffers that are not otherwise zeroed.
            enable_wipe_on_free();
            runtime()?.block_on(app::run(*options))?;
        }
        Command::Guest(command) => {
            // The configuration contains the boot token.
            enable_wipe_on_free();
            return Ok(runtime()?.block_on(command.run())?);
        }
        Command::SpireProxy(options) => {
            logging::init()?;
            enable_wipe_on_free();
            runtime()?.block_on(spire_proxy::run(options))?;
        }
        Command::Mux { socket, guest, host_port, max_connections } => {
            logging::init()?;
            nova_daemon::process::privileges::raise_file_limit().context("failed to raise the open file limit")?;

            let mux = Mux { socket, guest, host_ports: host_port, max_connections };
            return runtime()?.block_on(until_terminated(mux.run()));
        }
        Command::Monitor { config } => {
            logging::init()?;
            return runtime()?.block_on(until_terminated(console::run(&config)));
        }
        Command::Check { placements } => return check(&placements),
        Command::Status { json, agent } => print_status(&agent.run_dir, json)?,
        Command::Wait { phase, pod, timeout, agent } => {
            let timeout_ms = timeout.saturating_mul(1000);
            send_request::<()>(&agent.run_dir, &AdminRequest::Wait { phase, pod_uid: pod, timeout_ms })?;
        }
        Command::Drain { pod_uid, agent } => {
            send_and_print(&agent.run_dir, &AdminRequest::Drain { pod_uid }, "drained")?
        }
        Command::Restart { pod_uid, agent } => {
            send_and_print(&agent.run_dir, &AdminRequest::Restart { pod_uid }, "restarted")?
        }
        Command::Sandbox { pod_uid, sandbox, agent } => {
            send_and_print(&agent.run_dir, &AdminRequest::Sandbox { pod_uid, sandbox }, "is ready for its containers")?;
        }
        Command::Stop { agent } => send_and_print(&agent.run_dir, &AdminRequest::Stop, "stopped")?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds a single-threaded runtime. `PR_SET_PDEATHSIG` fires when the spawning thread exits, so children must be
/// spawned from the main thread.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("failed to start the Tokio runtime")
}

/// Runs `task` until it ends or SIGTERM arrives, which PID 1 of a jail would otherwise ignore.
async fn until_terminated<E: Into<anyhow::Error>>(
    task: impl Future<Output = Result<(), E>>,
) -> anyhow::Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = task => result.map(|()| ExitCode::SUCCESS).map_err(Into::into),
        _ = terminate.recv() => Ok(ExitCode::from(TERMINATED)),
    }
}

fn check(placements: &Path) -> anyhow::Result<ExitCode> {
    match load_placements(placements, None, None) {
        Ok(loaded) => {
            let noun = if loaded.len() == 1 { "placement" } else { "placements" };
            print(&format!("{} {noun}, no errors\n", loaded.len()))?;
            Ok(ExitCode::SUCCESS)
        }
        Err(report) => {
            let _ = writeln!(stderr(), "{report}");
            Ok(ExitCode::FAILURE)
        }
    }
}

fn print_status(run_dir: &Path, json: bool) -> anyhow::Result<()> {
    let status: NodeStatus = send_request(run_dir, &AdminRequest::Status)?;
    let text = if json { serde_json::to_string(&status)? } else { display::format_status(&status) };
    Ok(print(&(text + "\n"))?)
}

fn send_and_print(run_dir: &Path, request: &AdminRequest, success_message: &str) -> anyhow::Result<()> {
    let text = match send_request::<Option<PodStatus>>(run_dir, request)? {
        Some(pod) => format!("{} {success_message}, generation {}\n", pod.pod_uid, pod.generation),
        None => format!("{success_message}\n"),
    };
    Ok(print(&text)?)
}
