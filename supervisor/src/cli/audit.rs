//! The `audit` commands, which need no running supervisor.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use nova_daemon::audit::{self, VerifyReport};
use nova_daemon::files;
use nova_daemon::terminal::{self, CliError, cell};
use serde_json::json;

use super::decision_log::DecisionLogArgs;
use super::export::{ExportSummary, Exporter};

/// Number of records between updates of the progress line.
const PROGRESS_INTERVAL: u64 = 50_000;

#[derive(Subcommand)]
pub(crate) enum AuditCommand {
    /// Verify that the hash chain covers every byte of the log
    ///
    /// Exits with code 1 otherwise. Also accepts the log of the syscall supervisor.
    Verify(LogArgs),
    /// Export the logged decisions, so that OPA can decide them again
    ///
    /// Writes each decision's input, recorded result and bundle, and lists all other records in skipped.jsonl.
    /// Exits with code 1 if the hash chain is broken, a bundle is missing or an input was modified.
    ///
    /// To check the export, run this for each DIR/N/decisions-M.json:
    ///
    /// opa eval -b DIR/N/bundle.tar.gz -d DIR/check.rego -i FILE data.audit.report
    Export {
        #[command(flatten)]
        log: LogArgs,
        /// The supervisor's policy.store, another directory of bundles, or a bundle
        ///
        /// Can be repeated.
        #[arg(long, value_name = "PATH", required = true)]
        bundles: Vec<PathBuf>,
        /// Directory to create for the export
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Print the decisions in OPA's decision log format
    ///
    /// Prints one JSON event per line, and does not verify the hash chain. Warns about each line that is torn or whose
    /// input was modified, and exits with code 1 if there was one.
    Decisions(DecisionLogArgs),
}

#[derive(Args)]
pub(crate) struct LogArgs {
    /// The audit log, whose rotated files are read too
    ///
    /// With several files, in any order, only those are read. They may be in gzip format.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Final hash from an earlier run, which must still be in the log
    ///
    /// Keep this hash somewhere other than the node.
    #[arg(long, value_name = "HASH", value_parser = parse_hash)]
    known: Option<String>,
    /// Allow the start of the chain to be missing without a record of its deletion
    ///
    /// Use this if you or logrotate removed old files.
    #[arg(long)]
    partial: bool,
    /// Accept repeated lines in any order, as a log collector delivers them
    ///
    /// Takes one uncompressed file with the lines of one log.
    #[arg(long)]
    unordered: bool,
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
        let is_ok = match self {
            Self::Verify(log) => {
                let report = log.verify(|_, _, _| {})?;
                terminal::print(&if log.json { format!("{}\n", json!(report)) } else { render_chain(&report) })?;
                report.faults.is_empty()
            }
            Self::Export { log, bundles, out } => export(&log, &bundles, &out)?,
            Self::Decisions(args) => args.print()?,
        };
        Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl LogArgs {
    fn verify(&self, mut visit: impl FnMut(&Path, u64, &[u8])) -> Result<VerifyReport, CliError> {
        let mut records = 0;
        let visit = |path: &Path, number, line: &[u8]| {
            records += 1;
            if records % PROGRESS_INTERVAL == 0 {
                show_progress(&format!("{records} records read"));
            }
            visit(path, number, line);
        };

        let known = self.known.as_deref();
        let report = match self.files.as_slice() {
            files if !self.unordered => audit::verify_log(files, known, visit),
            [file] => audit::verify_unordered(file, known, visit).map_err(|error| (file.clone(), error)),
            _ => return Err(CliError::BadInput("--unordered takes one file; concatenate the parts of the log".into())),
        };

        show_progress("");
        let mut report = report.map_err(|(file, error)| {
            let remedy = files::remedy(&error, "specify audit logs that this user can read");
            CliError::BadInput(format!("{}: {error}; {remedy}", file.display()))
        })?;

        if report.begins_inside && report.deleted_start.is_none() && !self.partial {
            let remedy = "restore the older files, or pass --partial if they were removed on purpose";
            report.faults.push(format!("the start of the chain is missing, and no record explains that:\n  {remedy}"));
        }

        // Anyone who can delete files can also append the record of a deletion.
        if report.is_deletion_after_known && !self.partial {
            let remedy = "check it against the retention settings, then pass --partial";
            report.faults.push(format!("older files were deleted after the known hash was taken:\n  {remedy}"));
        }

        if report.lines == 0 && report.faults.is_empty() && !self.partial {
            report.faults.push("the log has no records: pass --partial if it has not been used yet".to_owned());
        }

        if self.known.is_some() && !report.has_known {
            let causes = "the log was truncated or rewritten, or an older\n  file is missing";
            report.faults.push(format!("no record has the known hash: {causes}"));
        }

        Ok(report)
    }
}

/// Returns whether the chain is intact and the export is complete.
fn export(log: &LogArgs, bundles: &[PathBuf], out: &Path) -> Result<bool, CliError> {
    let mut exporter = Exporter::create(out, bundles)?;
    let mut written = Ok(());
    let chain = log.verify(|path, number, line| {
        if written.is_ok() {
            written = exporter.add(&format!("{}:{number}", path.display()), line);
        }
    });

    let finished = chain.and_then(|chain| {
        let finish = || {
            let summary = written.and_then(|()| exporter.finish())?;
            let document = format!("{}\n", json!({"chain": chain, "decisions": summary}));
            std::fs::write(out.join("summary.json"), &document).map(|()| (chain, summary, document))
        };
        let remedy = "free disk space or choose another --out";
        finish().map_err(|error| CliError::Failure(format!("failed to export to {}: {error}; {remedy}", out.display())))
    });

    // This command created the directory. A partial export must not be mistaken for a complete one.
    let (chain, summary, document) = finished.inspect_err(|_| drop(std::fs::remove_dir_all(out)))?;
    terminal::print(&if log.json { document } else { render_chain(&chain) + &render_export(&summary) })?;
    Ok(chain.faults.is_empty() && !summary.is_incomplete())
}

fn show_progress(text: &str) {
    if io::stderr().is_terminal() {
        let _ = write!(io::stderr(), "\r\x1b[K{text}");
    }
}

fn render_chain(report: &VerifyReport) -> String {
    let VerifyReport { files, lines, torn, discarded, begins_inside, deleted_start, faults, last, .. } = report;
    let mut text: String = faults.iter().flat_map(|fault| [fault, "\n"]).collect();
    if let Some(deletion) = deleted_start {
        let file = cell(&deletion.file);
        let time = cell(&deletion.time);
        text += &format!("retention deleted the files up to {file}\n  at {time}\n");
    } else if *begins_inside && faults.is_empty() {
        text += "the first record continues a chain that is not in these files\n";
    }

    for location in torn {
        text += &format!("{location} was torn by a crash or a full disk; the chain covers it\n");
    }

    if *discarded > 0 {
        text += &format!("{discarded} records were discarded because the disk did not take them\n");
    }

    if faults.is_empty() {
        let span = if *files > 1 { format!(" across {files} files") } else { String::new() };
        return text + &format!("{lines} records form an unbroken chain{span}; the last has the hash\n{last}\n");
    }

    text + "verification failed: compare these locations with a copy kept elsewhere\n"
}

fn render_export(summary: &ExportSummary) -> String {
    let ExportSummary { exported, revisions, skipped } = summary;
    let total: u64 = skipped.values().sum();
    let mut text =
        format!("decisions exported: {exported} (revisions: {revisions})\nrecords in skipped.jsonl: {total}\n");
    for (reason, count) in skipped {
        let _ = writeln!(text, "{count:>10}  {:<12}  {}", <&str>::from(reason), reason.describe());
    }

    text
}
