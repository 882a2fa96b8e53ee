//! `cargo xtask setup`: checks for and installs external tools.

use std::process::ExitCode;

use anyhow::ensure;
use clap::ValueEnum;

use crate::tools::{TOOLS, Tool, ToolSet, system};

/// Arguments of `cargo xtask setup`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Tool sets to install [default: all]
    #[arg(value_enum)]
    needs: Vec<ToolSet>,
    /// Only report missing tools
    #[arg(long)]
    check: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let all = ToolSet::value_variants();
    let needs = if args.needs.is_empty() { all } else { &args.needs };
    if args.check { check(needs) } else { install(needs) }?;
    eprintln!("all tools are installed");
    Ok(ExitCode::SUCCESS)
}

/// Installs the missing tools. One failure does not stop the others; the error lists all failures.
pub(crate) fn install(needs: &[ToolSet]) -> anyhow::Result<()> {
    let mut failures = system::install(&missing_packages(needs));
    failures.extend(tools(needs).filter_map(|tool| tool.install().err()));
    ensure!(
        failures.is_empty(),
        "{}",
        failures.iter().map(|error| format!("{error:#}")).collect::<Vec<_>>().join("\n")
    );

    Ok(())
}

/// Fails with the names of the missing tools.
pub(crate) fn check(needs: &[ToolSet]) -> anyhow::Result<()> {
    let names: Vec<&str> = missing(needs).map(Tool::name).collect();
    ensure!(names.is_empty(), "missing {}", names.join(", "));
    Ok(())
}

/// Returns the Debian packages that are not installed.
fn missing_packages(needs: &[ToolSet]) -> Vec<&'static str> {
    missing(needs).filter_map(Tool::package).collect()
}

fn tools(needs: &[ToolSet]) -> impl Iterator<Item = &'static Tool> {
    TOOLS.iter().filter(|(sets, _)| sets.iter().any(|set| needs.contains(set))).map(|(_, tool)| tool)
}

fn missing(needs: &[ToolSet]) -> impl Iterator<Item = &'static Tool> {
    tools(needs).filter(|tool| tool.find().is_none())
}
