//! Sends one request to all instances of a daemon concurrently.

use std::path::{Path, PathBuf};
use std::thread;

use nova_proto::admin::ErrorCode;
use nova_proto::admin::supervisor::Request;
use serde::Serialize;
use serde_json::Value;

use super::call::{CallError, call};
use crate::terminal::CliError;

/// The outcome of querying every instance.
pub(super) struct QueryResults {
    pub(super) responses: Vec<InstanceResponse>,
    /// Error responses and connection failures.
    pub(super) errors: Vec<CliError>,
}

/// A successful response from one instance.
pub(super) struct InstanceResponse {
    /// The instance name, or `None` if only one instance was queried.
    pub(super) instance: Option<String>,
    pub(super) socket: PathBuf,
    pub(super) value: Value,
}

impl QueryResults {
    /// Sends `request` to every socket. Fails only if the request cannot be serialized.
    pub(super) fn collect(sockets: &[PathBuf], request: &impl Serialize) -> Result<Self, CliError> {
        let request = &serde_json::to_value(request).map_err(|error| CliError::BadInput(error.to_string()))?;

        let is_single = sockets.len() == 1;
        let outcomes: Vec<Result<InstanceResponse, CliError>> = thread::scope(|scope| {
            // Spawn all threads before joining any, so that a hung instance does not delay the others.
            let threads: Vec<_> =
                sockets.iter().map(|socket| scope.spawn(move || query_instance(socket, request, is_single))).collect();
            let panicked = |_| Err(CliError::Failure("failed to query an instance; see above".to_owned()));
            threads.into_iter().map(|handle| handle.join().unwrap_or_else(panicked)).collect()
        });

        let mut results = Self { responses: Vec::new(), errors: Vec::new() };
        for outcome in outcomes {
            match outcome {
                Ok(response) => results.responses.push(response),
                Err(error) => results.errors.push(error),
            }
        }

        results.disambiguate_names();
        Ok(results)
    }

    /// Replaces duplicate instance names with socket paths.
    fn disambiguate_names(&mut self) {
        let names: Vec<_> = self.responses.iter().filter_map(|response| response.instance.clone()).collect();
        for response in &mut self.responses {
            if names.iter().filter(|name| Some(*name) == response.instance.as_ref()).count() > 1 {
                response.instance = Some(response.socket.display().to_string());
            }
        }
    }
}

fn query_instance(socket: &Path, request: &Value, is_single: bool) -> Result<InstanceResponse, CliError> {
    let value = call(socket, request).map_err(|error| explain(socket, &error, is_single))?;
    let instance = if is_single { None } else { Some(instance_name(socket)) };
    Ok(InstanceResponse { instance, socket: socket.to_owned(), value })
}

/// Returns the socket's path for a daemon that has no instance name.
fn instance_name(socket: &Path) -> String {
    call(socket, &Request::Instance).unwrap_or_else(|_| socket.display().to_string())
}

fn explain(socket: &Path, error: &CallError, is_single: bool) -> CliError {
    let remedy = match error {
        CallError::Unreachable(..) => {
            "check that the daemon is running, that --socket matches its [admin] section, and that you are root or \
             its user"
        }
        CallError::Timeout(_) => "kill the daemon if it hangs",
        CallError::Disconnected(..) => "see the daemon's log",
        CallError::Invalid(..) => "check --socket",
        CallError::Rejected(error) => {
            let prefix = if is_single { String::new() } else { format!("instance {}: ", instance_name(socket)) };
            let text = format!("{prefix}{} (remedy: {})", error.message, error.remedy);
            return if error.code == ErrorCode::BadInput { CliError::BadInput(text) } else { CliError::Failure(text) };
        }
    };
    CliError::Failure(format!("{error} (remedy: {remedy})"))
}
