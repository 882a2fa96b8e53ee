//! `nova-policy`: checks rules, compiles, signs and inspects bundles, and explains decisions.
//!
//! Exit codes: 0 success or allowed, 1 error, 2 bundle rejected or request denied, 3 invalid input files,
//! 4 calls newly allowed in a simulation.

mod cli;

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::run().unwrap_or_else(|error| {
        eprintln!("nova-policy: {error:#}");
        ExitCode::FAILURE
    })
}
