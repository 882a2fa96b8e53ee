//! Helpers for scenarios that check several properties of one expensive run.

use std::process::{Command, Stdio};

use anyhow::ensure;

/// Prepares a `nova-scenario` command whose progress goes to the test's output.
pub(crate) fn lab(subcommand: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-scenario"));
    command.arg(subcommand).stderr(Stdio::inherit());
    command
}

/// Returns an error that lists every failed check by name.
pub(crate) fn check_all<N: std::fmt::Display>(
    checks: impl IntoIterator<Item = (N, anyhow::Result<()>)>,
) -> anyhow::Result<()> {
    let failures: Vec<_> =
        checks.into_iter().filter_map(|(name, result)| Some(format!("{name}: {:#}", result.err()?))).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
