//! Shell completions and manual pages, generated from the command-line definition.

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;

use crate::Cli;

/// Prints the completion script for `shell`.
pub(crate) fn print_completions(shell: Shell) -> anyhow::Result<()> {
    // The generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "nova", &mut script);
    std::io::stdout().write_all(&script).context("failed to write the completion script")
}

/// Writes one manual page per command into `dir`, which must exist.
pub(crate) fn write_pages(dir: &Path) -> anyhow::Result<()> {
    clap_mangen::generate_to(Cli::command(), dir).with_context(|| format!("failed to write to {}", dir.display()))
}
