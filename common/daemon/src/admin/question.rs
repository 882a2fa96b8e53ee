//! One question, asked of every instance at the same time.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use super::protocol::{ErrorCode, AdminError, AdminResponse};
use super::server::REQUEST_TIMEOUT;
use crate::terminal::CliError;

/// Largest answer that is read, in bytes. A node with thousands of endpoints answers a few MiB.
const MAX_RESPONSE_LEN: u64 = 256 * 1024 * 1024;
/// Asks a daemon for the name of the instance. One that has no such question is called by its socket.
const INSTANCE_REQUEST: &[u8] = b"{\"op\":\"instance\"}\n";

/// What the instances said.
pub(super) struct QueryResults {
    pub(super) responses: Vec<InstanceResponse>,
    /// What those said that have no answer, or why they said nothing.
    pub(super) errors: Vec<CliError>,
}

/// What one instance said.
pub(super) struct InstanceResponse {
    /// Its name; none where only one was asked.
    pub(super) instance: Option<String>,
    pub(super) socket: PathBuf,
    pub(super) value: Value,
}

impl QueryResults {
    /// Asks at each of the sockets.
    ///
    /// # Errors
    /// When the question cannot be written as JSON.
    pub(super) fn collect(sockets: &[PathBuf], request: &impl Serialize) -> Result<Self, CliError> {
        let mut encoded = serde_json::to_vec(request).map_err(|error| CliError::BadInput(error.to_string()))?;
        encoded.push(b'\n');
        let (encoded, is_single) = (encoded.as_slice(), sockets.len() == 1);
        let outcomes: Vec<Result<InstanceResponse, CliError>> = thread::scope(|scope| {
            // All of them first: one that hangs must not hold up the others.
            let threads: Vec<_> =
                sockets.iter().map(|socket| scope.spawn(move || query_instance(socket, encoded, is_single))).collect();
            let panicked = |_| Err(CliError::Failure("asking an instance failed; see above".to_owned()));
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

    /// Instances that have the same name are called by their sockets.
    fn disambiguate_names(&mut self) {
        let names: Vec<_> = self.responses.iter().filter_map(|response| response.instance.clone()).collect();
        for response in &mut self.responses {
            if names.iter().filter(|name| Some(*name) == response.instance.as_ref()).count() > 1 {
                response.instance = Some(response.socket.display().to_string());
            }
        }
    }
}

fn query_instance(socket: &Path, encoded: &[u8], is_single: bool) -> Result<InstanceResponse, CliError> {
    let result = send_request(socket, encoded)?;
    let instance = (!is_single).then(|| instance_name(socket));
    match result {
        Ok(value) => Ok(InstanceResponse { instance, socket: socket.to_owned(), value }),
        Err(error) => {
            let prefix = instance.map(|name| format!("instance {name}: ")).unwrap_or_default();
            let text = format!("{prefix}{} (remedy: {})", error.message, error.remedy);
            Err(if error.code == ErrorCode::BadInput { CliError::BadInput(text) } else { CliError::Failure(text) })
        }
    }
}

fn instance_name(socket: &Path) -> String {
    match send_request(socket, INSTANCE_REQUEST) {
        Ok(Ok(Value::String(name))) => name,
        _ => socket.display().to_string(),
    }
}

/// Asks and waits for the answer, somewhat longer than the daemon takes at most.
fn send_request(socket: &Path, encoded: &[u8]) -> Result<Result<Value, AdminError>, CliError> {
    let display_path = socket.display();
    let stream = UnixStream::connect(socket).map_err(|error| {
        let remedy = "is it running, is --socket the socket of its [admin] section, and are you root or its user?";
        CliError::Failure(format!("cannot reach {display_path}: {error} ({remedy})"))
    })?;
    let timeout = REQUEST_TIMEOUT + Duration::from_secs(5);
    let to_cli_error = |error: std::io::Error| {
        let cause = match error.kind() {
            std::io::ErrorKind::WouldBlock => {
                format!("nothing in {} s (remedy: kill the daemon if it hangs)", timeout.as_secs())
            }
            _ => format!("{error} (remedy: see the daemon's log)"),
        };
        CliError::Failure(format!("{display_path} does not answer: {cause}"))
    };
    stream.set_read_timeout(Some(timeout)).and_then(|()| stream.set_write_timeout(Some(timeout))).map_err(to_cli_error)?;
    // A refusal may come before the question is read, and then the question cannot be written: read the answer anyway.
    let write_result = (&stream).write_all(encoded);
    let mut line = Vec::new();
    let read_result = BufReader::new((&stream).take(MAX_RESPONSE_LEN)).read_until(b'\n', &mut line);
    if line.is_empty() {
        write_result.map_err(to_cli_error)?;
        read_result.map_err(to_cli_error)?;
    }
    match serde_json::from_slice(&line) {
        Ok(AdminResponse::Result(value)) => Ok(Ok(value)),
        Ok(AdminResponse::Error(error)) => Ok(Err(error)),
        Err(error) => Err(CliError::Failure(format!(
            "{display_path} did not answer as an operator's socket does: {error} (remedy: check --socket)"
        ))),
    }
}
