//! The admin command-line client: sends a request to every instance of a daemon and prints the responses as text or
//! JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use nova_proto::admin::Readiness;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::discover;
use super::query::{InstanceResponse, QueryResults};
use crate::terminal::{self, CliError, cell};

/// Options for querying a running daemon.
#[derive(Debug, clap::Args)]
// clap names the group after the type by default, which could collide with the group of a subcommand.
#[group(id = "admin_socket")]
pub struct AdminClient {
    /// Path of the admin socket; repeat for multiple instances
    ///
    /// `/**/` matches zero or one directory.
    #[arg(long, value_name = "PATH", default_value = "/run/nova/**/admin.sock")]
    pub socket: Vec<PathBuf>,
    /// Print raw JSON, one line per instance
    ///
    /// With multiple instances, each line includes the instance name.
    #[arg(long)]
    pub json: bool,
}

/// A function that formats a response as human-readable text.
pub type RenderFn = fn(&Value) -> Result<String, serde_json::Error>;

impl AdminClient {
    /// Queries all instances and prints their responses. The exit code is 0 only if all of them responded.
    ///
    /// # Errors
    /// Fails if no instance responds successfully or stdout is closed.
    pub fn show(&self, request: &impl Serialize, render: RenderFn) -> Result<ExitCode, CliError> {
        self.print(self.query(request)?, render)
    }

    /// Like [`Self::show`], but the exit code is 0 only if every response is a [`Readiness`] whose checks pass.
    pub fn ready(&self, request: &impl Serialize, render: RenderFn) -> Result<ExitCode, CliError> {
        let results = self.query(request)?;
        let mut states = results.responses.iter().map(|response| Readiness::deserialize(&response.value));
        let are_ready = states.all(|state| state.is_ok_and(|state| state.ready));

        let code = self.print(results, render)?;
        Ok(if are_ready { code } else { ExitCode::FAILURE })
    }

    /// Like [`Self::show`], but ignores errors as long as one instance responds. Used to look up an item that only one
    /// instance has.
    pub fn find(&self, request: &impl Serialize, render: RenderFn) -> Result<ExitCode, CliError> {
        let mut results = self.query(request)?;
        if !results.responses.is_empty() {
            results.errors.clear();
        }
        self.print(results, render)
    }

    /// Like [`Self::find`], but prints only the first response, in the format of a single instance.
    pub fn first(&self, request: &impl Serialize, render: RenderFn) -> Result<ExitCode, CliError> {
        let QueryResults { responses, errors } = self.query(request)?;
        let Some(mut response) = responses.into_iter().next() else { return Err(combine_errors(&errors)) };

        response.instance = None;
        self.print(QueryResults { responses: vec![response], errors: Vec::new() }, render)
    }

    /// Queries all instances for metrics and prints them merged, with the instance name in the `supervisor` label.
    ///
    /// An unresponsive instance is reported in `nova_instance_up` and the exit code stays 0, so that a scraper still
    /// collects the others.
    ///
    /// # Errors
    /// Fails if no instance responds successfully or stdout is closed.
    #[cfg(feature = "metrics")]
    pub fn metrics(&self, request: &impl Serialize) -> Result<ExitCode, CliError> {
        let sockets = discover::sockets(&self.socket);
        let mut results = QueryResults::collect(&sockets, request)?;
        if self.json {
            return self.print(results, |response| Ok(response.to_string()));
        }

        let mut merged = crate::metrics::MetricsSnapshot::default();
        let mut up = Vec::new();
        for response in &results.responses {
            match Deserialize::deserialize(&response.value) {
                Ok(snapshot) => {
                    up.push(&response.socket);
                    merged.merge(snapshot, response.instance.as_deref().map(|name| ("supervisor", name)));
                }
                Err(error) => results.errors.push(version_mismatch(response, &error)),
            }
        }

        for socket in &sockets {
            // Labeled by socket, because the name of an unresponsive instance is unknown.
            let help = "Whether the instance responded on its admin socket.";
            merged.gauge("nova_instance_up", help, &[("socket", &socket.display())], up.contains(&socket).into());
        }

        let text = if up.is_empty() { None } else { Some(merged.encode()) };
        finish(text, results.errors)?;
        Ok(ExitCode::SUCCESS)
    }

    fn query(&self, request: &impl Serialize) -> Result<QueryResults, CliError> {
        QueryResults::collect(&discover::sockets(&self.socket), request)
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
        let text = if texts.is_empty() { None } else { Some(texts.join(separator)) };
        finish(text, errors)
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

/// Formats the response to `ready`. `details` are the daemon's own lines, which precede the warnings.
pub fn format_readiness(node: &str, readiness: &Readiness, details: &str) -> String {
    let mut rows = Vec::new();
    for check in &readiness.checks {
        let ok = if check.ok { "yes" } else { "NO" };
        let problem = check.problem.as_ref().map(ToString::to_string).unwrap_or_default();
        rows.push([check.name.clone(), ok.to_owned(), problem]);
    }

    let mut text = format!("{}: {}\n", if readiness.ready { "ready" } else { "not ready" }, cell(node));
    text += &terminal::table(["check", "ok", "remedy"], rows, "");
    text += details;
    for warning in &readiness.warnings {
        text += &format!("warning: {}\n", cell(&warning.message));
    }

    text
}

fn version_mismatch(response: &InstanceResponse, error: &serde_json::Error) -> CliError {
    let message = "sent a response that this release cannot parse";
    CliError::Failure(format!("{} {message}: {error} (remedy: use --json)", response.socket.display()))
}

/// Prints the output, followed by any errors. If there is no output, returns the errors instead.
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
