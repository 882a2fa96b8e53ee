//! Loads the rules and workload files, and implements `lint` and `compile`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use nova_daemon::report::{self, Report};
use nova_engine::data::NodeData;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};

use super::{EXIT_INVALID, files};

/// Maximum size of a PEM file in bytes, far above any real CA list.
const MAX_PEM_BYTES: u64 = 1024 * 1024;

/// Input files shared by all commands that compile rules.
#[derive(Args)]
pub(super) struct SourceArgs {
    /// Rules file (as for every input file, - reads standard input)
    #[arg(long)]
    rules: PathBuf,
    /// Workload table: endpoints.yaml or placements.yaml
    #[arg(long)]
    workloads: PathBuf,
    /// Lab mode: allow loopback destinations
    #[arg(long)]
    lab: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("expected the supervisor's node.id: 1 to 253 characters of a-z 0-9 - .")]
pub(super) struct InvalidNodeIdError;

/// Validates a node ID with the same syntax as the supervisor's `node.id`. No supervisor would request a bundle for any
/// other name.
pub(super) fn parse_node_id(text: &str) -> Result<String, InvalidNodeIdError> {
    let is_valid_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.');
    let is_valid = (1..=253).contains(&text.len()) && text.bytes().all(is_valid_byte);
    if is_valid { Ok(text.to_owned()) } else { Err(InvalidNodeIdError) }
}

impl SourceArgs {
    /// Compiles for `node`, warning if it has no workloads, which usually means that the name is misspelled.
    pub(super) fn compile_for(&self, node: &str) -> anyhow::Result<Result<NodeData, Report>> {
        let compiled = self.compile(node)?;
        if compiled.as_ref().is_ok_and(|data| data.workloads.is_empty()) {
            eprintln!(
                "nova-policy: warning: {} has no workloads on node {node}, so all traffic there is denied; \
                 check --node",
                self.workloads.display()
            );
        }
        Ok(compiled)
    }

    /// Compiles for `node`. The outer error is an I/O failure; the inner one holds the diagnostics.
    fn compile(&self, node: &str) -> anyhow::Result<Result<NodeData, Report>> {
        let (rules, workloads) = (files::read(&self.rules)?, files::read(&self.workloads)?);
        let dir = self.rules.parent().unwrap_or(Path::new(".")).to_owned();
        let load = |name: &str| nova_daemon::files::read(&dir.join(name), MAX_PEM_BYTES).map_err(Into::into);
        let options = CompileOptions { node: node.to_owned(), lab: self.lab };
        let (rules_name, workloads_name) = (self.rules.display().to_string(), self.workloads.display().to_string());
        match (report::decode_utf8(&rules_name, &rules), report::decode_utf8(&workloads_name, &workloads)) {
            (Ok(rules), Ok(workloads)) => {
                let rules = SourceText { file: &rules_name, text: rules };
                Ok(compile_texts(rules, SourceText { file: &workloads_name, text: workloads }, &options, &load))
            }
            (rules, workloads) => {
                let mut diagnostics = rules.err().unwrap_or_default();
                diagnostics.append(workloads.err().unwrap_or_default());
                Ok(Err(diagnostics))
            }
        }
    }
}

/// Prints the diagnostics to stderr and returns the matching exit code.
pub(super) fn print_diagnostics(report: &Report) -> ExitCode {
    eprintln!("{report}");
    eprintln!("{} error(s), nothing was written", report.problems.len());
    ExitCode::from(EXIT_INVALID)
}

pub(super) fn lint(sources: &SourceArgs, json: bool) -> anyhow::Result<ExitCode> {
    let compiled = sources.compile("")?;
    let report = compiled.err().unwrap_or_default();
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else if report.is_empty() {
        println!("no errors");
    } else {
        println!("{report}");
    }
    Ok(if report.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_INVALID) })
}

pub(super) fn compile(sources: &SourceArgs, node: &str, output: Option<&Path>) -> anyhow::Result<ExitCode> {
    let data = match sources.compile_for(node)? {
        Ok(data) => data,
        Err(report) => return Ok(print_diagnostics(&report)),
    };
    let text = serde_json::to_string_pretty(&serde_json::json!({ "nova": data }))?;
    match output {
        Some(path) => files::write(path, text.as_bytes())?,
        None => println!("{text}"),
    }
    Ok(ExitCode::SUCCESS)
}
