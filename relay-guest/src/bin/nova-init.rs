//! `nova-init`: the first process of a guest, or a service in it. `nova-init exec` is how it starts the others without privileges.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_relay::init::source::ConfigSource;
use nova_relay::init::{self, privileges};
use rustix::thread::CapabilitySet;

/// Exit code when the guest could not be prepared (EX_CONFIG of sysexits.h).
const EXIT_SETUP_FAILED: u8 = 78;
/// Exit code when a program could not be started, as shells use it.
const EXIT_EXEC_FAILED: u8 = 127;

/// Prepares a guest (addresses, hosts file, proxy variables), then runs the relay and the app without privileges.
#[derive(Debug, Parser)]
#[command(name = "nova-init", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Action>,
    /// The guest's configuration, a file that only root can read. `-` reads standard input; `vsock:15079` waits until the host pushes one
    /// to that port, `unix:PATH` until somebody does at that socket.
    #[arg(long, value_name = "FILE", default_value = "/nova/guest.json")]
    config: ConfigSource,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Drops every privilege and becomes a program.
    Exec {
        /// User and group to become.
        #[arg(long)]
        uid: Option<u32>,
        /// Further group of that user. May be repeated.
        #[arg(long, requires = "uid")]
        group: Vec<u32>,
        /// Keeps what it takes to look at the app's calls: CAP_SYS_PTRACE, CAP_DAC_READ_SEARCH and a real-time priority.
        #[arg(long)]
        inspection: bool,
        /// Reads the program's environment from standard input, as a JSON object. It gets no other variable.
        #[arg(long)]
        environment: bool,
        /// The program and its arguments.
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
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
        None => match init::run(&cli.config) {
            Ok(code) => ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)),
            Err(error) => {
                eprintln!("nova-init: {error}");
                ExitCode::from(EXIT_SETUP_FAILED)
            }
        },
    }
}
