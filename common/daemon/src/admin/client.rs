//! The commands that ask: one question to each instance of a daemon, and the answers for people or for programs.

use std::path::PathBuf;
use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::find;
use super::question::{InstanceResponse, QueryResults};
use crate::metrics::MetricsSnapshot;
use crate::terminal::{self, CliError, cell};

/// How to ask the running daemon: options of a command.
#[derive(Debug, clap::Args)]
// By default the group is called as the type, and a command `ask` would have a group of that name as well.
#[group(id = "operator_socket")]
pub struct AdminClient {
    /// The [admin] socket of its configuration, once for each instance; `/**/` stands for one folder or none
    #[arg(long, value_name = "PATH", default_value = "/run/nova/**/admin.sock")]
    pub socket: Vec<PathBuf>,
    /// Print the raw JSON object; where several instances are asked, one a line for each, with its name
    #[arg(long)]
    pub json: bool,
}

/// Makes text for people out of an answer.
pub type RenderFn = fn(&Value) -> Result<String, serde_json::Error>;

impl AdminClient {
    /// Asks all instances, and prints their answers. Exit code 0 says that all have answered.
    ///
    /// # Errors
    /// When no instance has an answer, or nobody reads it.
    pub fn show(&self, request: &impl Serialize, render: RenderFn) -> Result<ExitCode, CliError> {
        self.check(request, render, |_| true)
    }

    /// The same, where exit code 0 also says that each answer `holds`.
    ///
    /// # Errors
    /// When no instance has an answer, or nobody reads it.
    pub fn check(
        &self,
        request: &impl Serialize,
        render: RenderFn,
        predicate: fn(&Value) -> bool,
    ) -> Result<ExitCode, CliError> {
        let results = self.query(request)?;
        let all_match = results.responses.iter().all(|response| predicate(&response.value));
        let code = self.print(results, render)?;
        Ok(if all_match { code } else { ExitCode::FAILURE })
    }

    /// Asks for something that one of the instances has: the others may well not know it.
    ///
    /// # Errors
    /// When no instance has it, or nobody reads it.
    pub fn find(&self, request: &impl Serialize, render: RenderFn) -> Result<ExitCode, CliError> {
        let mut results = self.query(request)?;
        if !results.responses.is_empty() {
            results.errors.clear();
        }
        self.print(results, render)
    }

    /// Asks for metrics, and prints those of all instances as one text: each number says whose it is in the label `supervisor`. That one
    /// has no answer is a number as well: who collects them must get those of the others, and so exit code 0.
    ///
    /// # Errors
    /// When no instance has an answer, or nobody reads it.
    pub fn metrics(&self, request: &impl Serialize) -> Result<ExitCode, CliError> {
        let mut unresponsive = find::sockets(&self.socket);
        let mut results = QueryResults::collect(&unresponsive, request)?;
        if self.json {
            return self.print(results, |response| Ok(response.to_string()));
        }
        let (mut merged, mut has_any) = (MetricsSnapshot::default(), false);
        for response in std::mem::take(&mut results.responses) {
            match MetricsSnapshot::deserialize(&response.value) {
                Ok(snapshot) => {
                    has_any = true;
                    unresponsive.retain(|socket| *socket != response.socket);
                    merged.merge(snapshot, response.instance.as_deref().map(|name| ("supervisor", name)));
                }
                Err(error) => results.errors.push(version_mismatch(&response, &error)),
            }
        }
        for socket in &unresponsive {
            merged.gauge("nova_instance_silent", "Instances without an answer.", &[("supervisor", &socket.display())], 1);
        }
        finish(has_any.then(|| merged.to_string()), results.errors).map(|_| ExitCode::SUCCESS)
    }

    fn query(&self, request: &impl Serialize) -> Result<QueryResults, CliError> {
        QueryResults::collect(&find::sockets(&self.socket), request)
    }

    fn print(&self, results: QueryResults, render: RenderFn) -> Result<ExitCode, CliError> {
        let QueryResults { responses, mut errors } = results;
        let mut texts = Vec::new();
        for response in &responses {
            match self.format_response(response, render) {
                Ok(text) => texts.push(text),
                Err(error) => errors.push(version_mismatch(response, &error)),
            }
        }
        let separator = if self.json { "" } else { "\n" };
        finish((!texts.is_empty()).then(|| texts.join(separator)), errors)
    }

    fn format_response(&self, response: &InstanceResponse, render: RenderFn) -> Result<String, serde_json::Error> {
        let InstanceResponse { instance, value, .. } = response;
        Ok(match (instance, self.json) {
            (None, true) => format!("{value}\n"),
            (None, false) => render(value)?,
            (Some(instance), true) => format!("{}\n", json!({"instance": instance, "answer": value})),
            (Some(instance), false) => format!("instance {}:\n{}", cell(instance), render(value)?),
        })
    }
}

fn version_mismatch(response: &InstanceResponse, error: &serde_json::Error) -> CliError {
    let message = "answered in a form this release does not know";
    CliError::Failure(format!("{} {message}: {error} (remedy: use --json)", response.socket.display()))
}

/// Prints what there is, and after it what is missing. With nothing to print, the errors are all there is to say.
fn finish(text: Option<String>, errors: Vec<CliError>) -> Result<ExitCode, CliError> {
    let Some(text) = text else { return Err(combine_errors(&errors)) };
    terminal::print(&text)?;
    for error in &errors {
        eprintln!("{error}");
    }
    Ok(if errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn combine_errors(errors: &[CliError]) -> CliError {
    let text = errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
    let is_input = errors.iter().all(|error| matches!(error, CliError::BadInput(_)));
    if is_input { CliError::BadInput(text) } else { CliError::Failure(text) }
}
