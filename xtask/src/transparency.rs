//! `cargo xtask transparency`: runs each client and server pair both directly and through the supervisor.

use std::process::ExitCode;

use anyhow::Context;

use crate::stage::Stage;
use crate::tools::ToolSet;
use crate::{paths, setup};

/// Arguments of `cargo xtask transparency`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only rows whose name contains this, e.g. `curl to go`
    #[arg(long)]
    only: Option<String>,
    /// Print one JSON object instead of the table
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    setup::install(&[ToolSet::Namespaces, ToolSet::Lab, ToolSet::Interop])?;
    let mut cargo = paths::cargo();
    cargo.args(["test", "--quiet", "--workspace", "--test", "interop", "--", "--table"]).args(&args.only);
    cargo.envs(Stage::default().env()?);
    let status = cargo.args(args.json.then_some("--json")).status().context("cargo test")?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
