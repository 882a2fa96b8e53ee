//! Entry point of `nova-conform`.

use std::process::ExitCode;

use clap::Parser;
use nova_conformance::ConformOptions;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    nova_conformance::run(&ConformOptions::parse()).await.unwrap_or_else(|error| {
        eprintln!("nova-conform: {error:#}");
        ExitCode::FAILURE
    })
}
