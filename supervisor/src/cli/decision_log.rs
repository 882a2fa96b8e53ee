//! `audit decisions`: converts audit records to the events of OPA's decision log.
//!
//! See <https://www.openpolicyagent.org/docs/management-decision-logs>.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use nova_audit::{NetworkRecord, OpenCalls, Record, RecordKind};
use nova_daemon::audit::{FLUSH_INTERVAL, LogReader};
use nova_daemon::files;
use nova_daemon::terminal::CliError;
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::input::Input;
use serde_json::{Value, json};

#[derive(Args)]
pub(crate) struct DecisionLogArgs {
    /// Audit logs or rotated files, uncompressed
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Then wait for new records, across rotations and restarts
    #[arg(short, long)]
    follow: bool,
}

/// The reason why a line that may hold a decision has no event.
#[derive(Debug, strum::Display)]
enum ConvertError {
    #[strum(to_string = "a line that is not a record")]
    Malformed,
    #[strum(to_string = "a record that was modified, or is from a newer release")]
    Modified,
}

/// Writes events to standard output until that fails.
#[derive(Default)]
struct EventPrinter {
    open_calls: OpenCalls,
    has_skipped: bool,
    write_error: Option<io::Error>,
}

impl DecisionLogArgs {
    /// Prints the events, and returns whether every line was understood.
    pub(super) fn print(&self) -> Result<bool, CliError> {
        let mut readers = Vec::new();
        for path in &self.files {
            // A reader would wait for a mistyped path to appear.
            files::open(path).map_err(|error| unreadable(path, &error.into()))?;
            readers.push(LogReader::from_start(path.clone()));
        }

        let mut printer = EventPrinter::default();
        loop {
            for (path, reader) in self.files.iter().zip(&mut readers) {
                reader.poll(|line| printer.print(path, line)).map_err(|error| unreadable(path, &error))?;
            }

            match &printer.write_error {
                None if self.follow => std::thread::sleep(FLUSH_INTERVAL),
                Some(error) if error.kind() != ErrorKind::BrokenPipe => {
                    return Err(CliError::Failure(format!("cannot write to standard output: {error}")));
                }
                _ => return Ok(!printer.has_skipped),
            }
        }
    }
}

impl EventPrinter {
    fn print(&mut self, log: &Path, line: &str) {
        if self.write_error.is_some() {
            return;
        }

        let written = match convert(log, line, &mut self.open_calls) {
            Ok(Some(event)) => writeln!(io::stdout(), "{event}"),
            Ok(None) => Ok(()),
            Err(error) => {
                self.has_skipped = true;
                writeln!(io::stderr(), "skipped {error}:\n  check {} with `audit verify`", log.display())
            }
        };
        self.write_error = written.err();
    }
}

/// Returns the event for a line of `log`, or `None` if it records no decision of the policy.
fn convert(log: &Path, line: &str, open_calls: &mut OpenCalls) -> Result<Option<Value>, ConvertError> {
    let record = Record::parse(line).map_err(|_| ConvertError::Malformed)?;
    let record = match record {
        Record::Network(record) => record,
        // Any other JSON object parses as a syscall event, such as a line of an OTLP file.
        Record::Syscall(event) if event.time.is_empty() => return Err(ConvertError::Malformed),
        Record::Syscall(_) | Record::Log(_) => return Ok(None),
    };

    // The `open` record of a stream may be in another file.
    if open_calls.is_duplicate(&record) || record.kind == RecordKind::Close || record.kind == RecordKind::Lost {
        return Ok(None);
    }

    let input = Input::from_audit_record(&record).map_err(|_| ConvertError::Modified)?;
    let Some(input) = input else { return Ok(None) };

    let mut event = json!({
        "type": "openpolicyagent.org/decision_logs",
        "labels": {"id": log.to_string_lossy(), "version": env!("CARGO_PKG_VERSION")},
        "decision_id": record.id(),
        "timestamp": record.time,
        "bundles": {"nova": {"revision": record.revision}},
        "path": "nova/authz/decision",
        "input": input,
        "result": recorded_decision(&record)?,
        "custom": {"verdict": record.verdict, "reason": record.reason, "count": record.count.unwrap_or(1)},
    });
    if !record.trace_id.is_empty() {
        event["trace_id"] = json!(record.trace_id);
    }

    Ok(Some(event))
}

/// Returns the policy's own result, which a later check or failure may have overruled.
fn recorded_decision(record: &NetworkRecord) -> Result<Decision, ConvertError> {
    let code = if record.policy_reason.is_absent() { &record.reason } else { &record.policy_reason };
    let reason: DecisionReason = code.as_str().parse().map_err(|_| ConvertError::Modified)?;
    let credential = if reason == DecisionReason::Rule { record.credential.as_str() } else { "" };

    Ok(Decision {
        allow: reason.allows(),
        would_deny: reason == DecisionReason::WouldDeny,
        rule_id: record.rule.as_str().into(),
        credential: credential.into(),
        reason,
        site_message: None,
    })
}

fn unreadable(path: &Path, error: &io::Error) -> CliError {
    let remedy = files::remedy(error, "specify audit logs that this user can read");
    CliError::BadInput(format!("{}: {error}; {remedy}", path.display()))
}
