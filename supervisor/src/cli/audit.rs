//! `audit verify`: checks the audit log's hash chain for tampering. Works offline.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use nova_daemon::audit::{self, VerifyReport};
use nova_daemon::files;
use nova_daemon::terminal::{self, CliError};

#[derive(Subcommand)]
pub(crate) enum AuditCommand {
    /// Verify that the hash chain covers every byte of the log
    ///
    /// Exits with code 1 otherwise.
    Verify(VerifyArgs),
}

#[derive(Args)]
pub(crate) struct VerifyArgs {
    /// Audit log files, oldest first
    ///
    /// Accepts rotated files, also in gzip format, and the logs of the syscall supervisor.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Final hash from an earlier run, which must still be in the log
    ///
    /// Keep this hash somewhere other than the node.
    #[arg(long, value_name = "HASH", value_parser = parse_hash)]
    known: Option<String>,
    /// With --known, allow the start of the chain to be missing
    ///
    /// Use this after old log files have been deleted.
    #[arg(long, requires = "known")]
    partial: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Validates `--known`, so that a mistyped hash is not reported as a rewritten log.
fn parse_hash(text: &str) -> Result<String, &'static str> {
    let is_hash = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_hash { Ok(text.to_owned()) } else { Err("expected the 64 hexadecimal digits that an earlier run printed") }
}

impl AuditCommand {
    pub(super) fn execute(self) -> Result<ExitCode, CliError> {
        let Self::Verify(VerifyArgs { files, known, partial, json }) = self;
        let mut report = audit::verify(&files, known.as_deref()).map_err(|(file, error)| {
            let remedy = files::remedy(&error, "specify audit logs that this user can read");
            CliError::BadInput(format!("{}: {error}; {remedy}", file.display()))
        })?;
        if known.is_some() && report.begins_inside && !partial {
            let remedy = "name the older files too,\n  or pass --partial if they were deleted on purpose";
            report.faults.push(format!("the start of the chain is missing: {remedy}"));
        }
        let is_known_missing = known.is_some() && !report.has_known;
        let text = if json { render_json(&report)? } else { render_text(&report, is_known_missing) };
        terminal::print(&text)?;
        Ok(if report.faults.is_empty() && !is_known_missing { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn render_json(report: &VerifyReport) -> Result<String, CliError> {
    let text = serde_json::to_string(report).map_err(|error| CliError::Failure(error.to_string()))?;
    Ok(text + "\n")
}

fn render_text(report: &VerifyReport, is_known_missing: bool) -> String {
    let VerifyReport { lines, torn, begins_inside, faults, last, .. } = report;
    let mut text: String = faults.iter().flat_map(|fault| [fault, "\n"]).collect();
    if is_known_missing {
        text += "no record has the known hash: the log was truncated or rewritten, or an older\n  file is missing\n";
    }
    if *begins_inside {
        text += "the first record continues a chain that is not in these files\n";
    }
    for location in torn {
        text += &format!("{location} was torn by a crash or a full disk; the chain covers it\n");
    }
    if faults.is_empty() {
        return text + &format!("{lines} records form an unbroken chain; the last has the hash\n{last}\n");
    }
    text + "verification failed: compare these locations with a copy kept elsewhere\n"
}
