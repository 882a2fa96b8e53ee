//! `nova-cni`: the CNI plugin of pods without a network interface. Container runtimes call it; see `docs/kata.md`.

use std::io::{self, Read, Write};
use std::process::ExitCode;

use nova_kata::cni::{self, Call, Code, Failure};
use serde_json::Value;

/// Longest configuration that is read, in bytes.
const LONGEST: u64 = 1 << 20;

fn main() -> ExitCode {
    let (said, code) = match run() {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(answer)) => (answer.to_string(), ExitCode::SUCCESS),
        // A struct of texts and numbers is always JSON.
        Err(failure) => (serde_json::to_string(&failure).unwrap_or_default(), ExitCode::FAILURE),
    };
    match writeln!(io::stdout(), "{said}") {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

fn run() -> Result<Option<Value>, Failure> {
    let call = Call::from_environment();
    if call.command.is_empty() {
        // Somebody tries it in a shell: nothing would come on standard input.
        return Err(Failure::new(Code::Variables, "CNI_COMMAND missing in the environment")
            .with("this is a CNI plugin: a container runtime calls it, as its network's configuration says"));
    }
    let mut configuration = Vec::new();
    let read = io::stdin().lock().take(LONGEST).read_to_end(&mut configuration);
    read.map_err(|error| Failure::new(Code::Io, "cannot read the network's configuration").with(error))?;
    cni::answer(&call, &configuration)
}
