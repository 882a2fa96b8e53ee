//! `nova-init`: runs as a guest's PID 1 or as a service in it, and starts the other programs unprivileged through
//! `nova-init exec`.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_proto::serial::InitReport;
use nova_relay::init::source::ConfigSource;
use nova_relay::init::{self, hooks, privileges};
use rustix::thread::CapabilitySet;

/// Exit code when guest setup fails (`EX_CONFIG` in sysexits.h).
const EXIT_SETUP_FAILED: u8 = 78;
/// Exit code when a program cannot be executed, following shell convention.
const EXIT_EXEC_FAILED: u8 = 127;
/// The same for a program that exists.
const EXIT_NOT_EXECUTABLE: u8 = 126;

/// Prepare a guest, then run the relay and the app unprivileged
///
/// Sets up addresses, the hosts file and proxy environment variables.
#[derive(Debug, Parser)]
#[command(max_term_width = 80, name = "nova-init", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Action>,
    /// Guest configuration file, readable only by root
    ///
    /// `-` reads standard input. `vsock:15079` waits for the host to push the configuration to that port, and
    /// `unix:PATH` waits for it on that socket.
    #[arg(long, value_name = "FILE", default_value = "/nova/guest.json")]
    config: ConfigSource,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Drop all privileges and execute a program
    Exec {
        /// User and group ID to switch to
        #[arg(long)]
        uid: Option<u32>,
        /// Supplementary group ID (may be repeated)
        #[arg(long, requires = "uid")]
        group: Vec<u32>,
        /// Keep the privileges needed to inspect the app's syscalls
        ///
        /// These are `CAP_SYS_PTRACE`, `CAP_DAC_READ_SEARCH` and real-time priority.
        #[arg(long)]
        inspection: bool,
        /// Read the environment from standard input as a JSON object
        ///
        /// The program receives no other variables.
        #[arg(long)]
        environment: bool,
        /// The program and its arguments
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
    /// Make device nodes in the container's root unusable (an OCI hook)
    #[command(hide = true)]
    DisableDevices,
    /// Copy files from or to the container
    #[command(hide = true)]
    Files { job: String },
    /// Run a program, forward signals to it and reap orphans
    #[command(hide = true)]
    Reap {
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
    /// Start the service in a Kata guest (a hook of kata-agent)
    #[command(hide = true)]
    Prestart,
    /// Deliver a Kata guest's last data (a hook of kata-agent)
    #[command(hide = true)]
    Poststop,
    /// Run the service, and power off when it ends
    #[command(hide = true)]
    Watchdog,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    match cli.command {
        Some(Action::Exec { uid, group, inspection, environment, command }) => {
            let retained_caps = if inspection { privileges::INSPECTION_CAPS } else { CapabilitySet::empty() };
            let Err(error) = privileges::exec(uid, &group, retained_caps, environment, &command);
            eprintln!("nova-init: {error}");
            ExitCode::from(EXIT_EXEC_FAILED)
        }
        Some(Action::DisableDevices) => match init::container::disable_devices() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("nova-init: failed to set nodev on the container's root: {error}");
                ExitCode::from(EXIT_SETUP_FAILED)
            }
        },
        Some(Action::Files { job }) => match init::container::serve_files(&job) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{error}");
                ExitCode::FAILURE
            }
        },
        Some(Action::Reap { command }) => reap(&command).into(),
        Some(Action::Prestart) => match hooks::run_prestart() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => setup_failed(&error),
        },
        Some(Action::Poststop) => match hooks::run_poststop() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("nova-init: {error}");
                ExitCode::FAILURE
            }
        },
        Some(Action::Watchdog) => {
            let Err(error) = hooks::run_watchdog();
            setup_failed(&error)
        }
        None => match init::run(&cli.config) {
            Ok(code) => ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)),
            Err(error) => setup_failed(&error),
        },
    }
}

fn reap(command: &[OsString]) -> u8 {
    init::container::reap(command).unwrap_or_else(|error| {
        eprintln!("nova-init: failed to run {:?}: {error}", command[0]);
        if error.kind() == std::io::ErrorKind::NotFound { EXIT_EXEC_FAILED } else { EXIT_NOT_EXECUTABLE }
    })
}

fn setup_failed(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("{}", InitReport::Failed(&error.to_string()));
    ExitCode::from(EXIT_SETUP_FAILED)
}
