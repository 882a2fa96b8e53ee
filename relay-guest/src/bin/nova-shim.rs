//! `nova-shim`: `exec` starts a program whose syscalls the node decides, `forward` carries the questions.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nova_relay::shim::config::ForwardConfig;
use nova_relay::shim::exec::{self, ExecOptions};
use nova_relay::shim::forward::Forwarder;
use nova_relay::shim::socket::DEFAULT_SOCKET;
use nova_relay::{log, relay};
use tokio::signal::unix::{SignalKind, signal};

/// Puts the app's syscalls under the node's control.
#[derive(Debug, Parser)]
#[command(name = "nova-shim", version)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Becomes a program, under the filter that the node gives for it.
    Exec {
        /// Name of the forwarder's abstract socket.
        #[arg(long, default_value = DEFAULT_SOCKET)]
        socket: String,
        /// The forwarder's user: `relay_uid` of the guest, where nova-init runs the forwarder.
        #[arg(long, default_value_t = 0)]
        forwarder_uid: u32,
        /// The program and its arguments.
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
    /// Carries questions to the node. Reads its configuration, as JSON, from standard input, and prints `ready`.
    Forward,
}

fn main() -> ExitCode {
    match Cli::parse().command {
        Action::Exec { socket, forwarder_uid, command } => {
            let Err(error) = exec::exec(&ExecOptions { socket, forwarder_uid }, &command);
            eprintln!("nova-shim: {error}");
            ExitCode::from(error.exit_code())
        }
        Action::Forward => {
            log::to_stderr();
            match forward() {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    tracing::error!("nova-shim cannot forward: {error}");
                    ExitCode::FAILURE
                }
            }
        }
    }
}

fn forward() -> Result<(), Box<dyn std::error::Error>> {
    relay::harden_process()?;
    if !cfg!(target_feature = "crt-static") {
        tracing::warn!(
            "this nova-shim loads libraries: whoever sets the environment of `nova-shim exec`, or the libraries of its container, runs code \
             before the filter is there; build it as the README says"
        );
    }
    let config = ForwardConfig::read(std::io::stdin())?;
    // Each program that starts is open here for a moment.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result: Result<(), Box<dyn std::error::Error>> = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let forwarder = Forwarder::start(config)?;
        std::io::stdout().write_all(b"ready\n")?;
        forwarder.serve(terminate.recv()).await;
        Ok(())
    });
    // An app may hold up a thread.
    runtime.shutdown_background();
    result
}
