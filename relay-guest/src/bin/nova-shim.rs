//! `nova-shim`: `exec` starts a program under syscall supervision, and `forward` relays its seccomp notifications to
//! the node.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nova_relay::relay::harden_process;
use nova_relay::shim::config::ForwardConfig;
use nova_relay::shim::exec::{self, ExecOptions};
use nova_relay::shim::forward::Forwarder;
use nova_relay::shim::socket::DEFAULT_SOCKET;
use tokio::signal::unix::{SignalKind, signal};

/// Put the app's syscalls under the node's control
#[derive(Debug, Parser)]
#[command(max_term_width = 80, name = "nova-shim", version)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Execute a program under the seccomp filter provided by the node
    Exec {
        /// Name of the forwarder's abstract socket
        #[arg(long, default_value = DEFAULT_SOCKET)]
        socket: String,
        /// User ID of the forwarder
        ///
        /// This is the guest's `relay_uid` when nova-init runs the forwarder.
        #[arg(long, default_value_t = 0)]
        forwarder_uid: u32,
        /// Require the forwarder to be outside this PID namespace
        #[arg(long)]
        forwarder_outside: bool,
        /// Use the profile that the node gave this container of a pod, if any
        #[arg(long, conflicts_with_all = ["forwarder_uid", "forwarder_outside"])]
        pod: bool,
        /// The program and its arguments
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
    /// Forward seccomp notifications to the node
    ///
    /// Reads its JSON configuration from standard input and prints `ready` once it is serving.
    Forward,
}

fn main() -> ExitCode {
    match Cli::parse().command {
        Action::Exec { socket, forwarder_uid, forwarder_outside, pod, command } => {
            let Err(error) = if pod {
                exec::exec_in_pod(&socket, &command)
            } else {
                exec::exec(&ExecOptions { socket, forwarder_uid, forwarder_outside }, &command)
            };
            eprintln!("nova-shim: {error}");
            ExitCode::from(error.exit_code())
        }
        Action::Forward => {
            nova_relay::init_logging();
            match forward() {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    tracing::error!("nova-shim forward failed: {error}");
                    ExitCode::FAILURE
                }
            }
        }
    }
}

fn forward() -> Result<(), Box<dyn std::error::Error>> {
    harden_process()?;
    if !cfg!(any(static_link, target_feature = "crt-static")) {
        tracing::warn!(
            "nova-shim is dynamically linked: control of the environment of `nova-shim exec` or of its \
             container's libraries allows running code before the filter is installed; install the static C \
             library (libc6-dev or glibc-static) and build it again"
        );
    }

    let config = ForwardConfig::read(std::io::stdin())?;

    // Every program being executed is briefly held open here.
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

    // Do not wait for worker threads, which an app may have blocked.
    runtime.shutdown_background();
    result
}
