//! `nova-policy import`

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use nova_policy::import::{AllowedCallers, generate_rules};

use super::{EXIT_INVALID, files};

/// What to import, and what the map does not say.
#[derive(Args)]
pub(super) struct ImportArgs {
    /// Today's map: {"callee": ["caller", ..]}, alone or under "allowed_callers"
    file: PathBuf,
    /// Tenant of all workloads in it
    #[arg(long)]
    tenant: String,
    /// Port of the callees that their callers may come to
    #[arg(long, default_value = "https")]
    port: String,
    /// Where to write the rules; standard output when absent
    #[arg(short, long)]
    output: Option<PathBuf>,
}

pub(super) fn run(args: &ImportArgs) -> anyhow::Result<ExitCode> {
    let callers = AllowedCallers::from_json(&files::read_text(&args.file)?)?;
    match generate_rules(&callers, &args.tenant, &args.port) {
        Ok(rules) => write(args.output.as_deref(), &rules),
        Err(diagnostics) => {
            diagnostics.iter().for_each(|diagnostic| eprintln!("{}: {diagnostic}", args.file.display()));
            eprintln!("{} mistake(s), nothing was written", diagnostics.len());
            Ok(ExitCode::from(EXIT_INVALID))
        }
    }
}

fn write(output: Option<&Path>, rules: &str) -> anyhow::Result<ExitCode> {
    match output {
        Some(path) => files::write(path, rules.as_bytes())?,
        None => print!("{rules}"),
    }
    Ok(ExitCode::SUCCESS)
}
