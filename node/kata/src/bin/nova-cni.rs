//! `nova-cni`: the CNI plugin of pods without a network interface. Container runtimes call it; see `docs/kata.md`.

use std::io::{self, Read, Write};
use std::process::ExitCode;

use nova_kata::cni::{self, CniArgs, ErrorCode, CniError};
use serde_json::Value;

/// Longest configuration that is read, in bytes.
const MAX_CONFIG_SIZE: u64 = 1 << 20;

fn main() -> ExitCode {
    let (output, code) = match run() {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(result)) => (result.to_string(), ExitCode::SUCCESS),
        // A struct of texts and numbers is always JSON.
        Err(error) => (serde_json::to_string(&error).unwrap_or_default(), ExitCode::FAILURE),
    };
    match writeln!(io::stdout(), "{output}") {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

fn run() -> Result<Option<Value>, CniError> {
    let args = CniArgs::from_environment();
    if args.command.is_empty() {
        // Somebody tries it in a shell: nothing would come on standard input.
        return Err(CniError::new(ErrorCode::InvalidEnvironment, "CNI_COMMAND missing in the environment")
            .with_details("this is a CNI plugin: a container runtime calls it, as its network's configuration says"));
    }
    let mut configuration = Vec::new();
    let read = io::stdin().lock().take(MAX_CONFIG_SIZE).read_to_end(&mut configuration);
    read.map_err(|error| CniError::new(ErrorCode::Io, "cannot read the network's configuration").with_details(error))?;
    cni::execute(&args, &configuration)
}
