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
    let command = Cli::command().after_long_help(
        "The tutorial is local/tutorial.md, and SUMMARY.md lists all guides. Both are in share/doc/nova-runtime/docs \
         under the installation prefix, which is /usr for the Debian package.",
    );
    clap_mangen::generate_to(command, dir).with_context(|| format!("failed to write to {}", dir.display()))
}
