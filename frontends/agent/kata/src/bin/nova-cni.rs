//! `nova-cni`: a CNI plugin for pods without a network interface. See `docs/node/kata.md`.

use std::io::{self, Read, Write};
use std::process::ExitCode;

use nova_kata::cni::{self, CniArgs, CniError, ErrorCode};
use serde_json::Value;

/// Maximum size of the network configuration in bytes.
const MAX_CONFIG_SIZE: u64 = 1 << 20;

const USAGE: &str = "\
CNI plugin that allocates a pod's address but creates no interface

Usage: CNI_COMMAND=<ADD|DEL|CHECK|VERSION> nova-cni < network.json

A container runtime runs this plugin. See docs/node/kata.md to install it.";

fn main() -> ExitCode {
    let args = CniArgs::from_environment();
    if args.command.is_empty() && std::env::args_os().any(|arg| arg == "--help" || arg == "-h") {
        return print(USAGE, ExitCode::SUCCESS);
    }

    match run(&args) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(result)) => print(&result.to_string(), ExitCode::SUCCESS),
        // Serializing a struct of strings and integers cannot fail.
        Err(error) => print(&serde_json::to_string(&error).unwrap_or_default(), ExitCode::FAILURE),
    }
}

/// Prints `output` and returns `code`, or a failure if stdout cannot be written.
fn print(output: &str, code: ExitCode) -> ExitCode {
    match writeln!(io::stdout(), "{output}") {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

fn run(args: &CniArgs) -> Result<Option<Value>, CniError> {
    if args.command.is_empty() {
        // Probably run from a shell, where reading stdin would block.
        return Err(CniError::new(ErrorCode::InvalidEnvironment, "CNI_COMMAND missing in the environment")
            .with_details("this is a CNI plugin and must be invoked by a container runtime"));
    }

    let mut configuration = Vec::new();
    let read = io::stdin().lock().take(MAX_CONFIG_SIZE).read_to_end(&mut configuration);
    read.map_err(|error| CniError::new(ErrorCode::Io, "cannot read the network configuration").with_details(error))?;
    cni::execute(args, &configuration)
}
