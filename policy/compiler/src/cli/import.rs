//! The `import` command.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use nova_policy::import::{AllowedCallers, generate_rules};

use super::{EXIT_INVALID, files};

/// Arguments of `import`.
#[derive(Args)]
pub(super) struct ImportArgs {
    /// JSON map of allowed callers
    ///
    /// The format is {"callee": ["caller", ..]}, at the top level or under "allowed_callers".
    file: PathBuf,
    /// Tenant of all workloads in the map
    #[arg(long)]
    tenant: String,
    /// Name of the callee port that callers may connect to
    #[arg(long, default_value = "https")]
    port: String,
    /// Write the rules to this file instead of standard output
    #[arg(short, long)]
    output: Option<PathBuf>,
}

pub(super) fn run(args: &ImportArgs) -> anyhow::Result<ExitCode> {
    let callers = AllowedCallers::from_json(&files::read_text(&args.file)?)?;
    match (generate_rules(&callers, &args.tenant, &args.port), &args.output) {
        (Ok(rules), Some(path)) => files::write(path, rules.as_bytes())?,
        (Ok(rules), None) => print!("{rules}"),
        (Err(diagnostics), _) => {
            for diagnostic in &diagnostics {
                eprintln!("{}: {diagnostic}", args.file.display());
            }

            eprintln!("{} error(s); nothing was written", diagnostics.len());
            return Ok(ExitCode::from(EXIT_INVALID));
        }
    }

    Ok(ExitCode::SUCCESS)
}
