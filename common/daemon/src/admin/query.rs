//! Sends one request to all instances of a daemon concurrently.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use super::protocol::{AdminError, AdminResponse, ErrorCode};
use super::server::REQUEST_TIMEOUT;
use crate::terminal::CliError;

/// Maximum response size, in bytes. A node with thousands of endpoints returns a few MiB.
const MAX_RESPONSE_LEN: u64 = 256 * 1024 * 1024;
/// The request for an instance's name. A daemon that does not support it is identified by its socket path.
const INSTANCE_REQUEST: &[u8] = b"{\"op\":\"instance\"}\n";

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
        let mut encoded = serde_json::to_vec(request).map_err(|error| CliError::BadInput(error.to_string()))?;
        encoded.push(b'\n');

        let encoded = encoded.as_slice();
        let is_single = sockets.len() == 1;
        let outcomes: Vec<Result<InstanceResponse, CliError>> = thread::scope(|scope| {
            // Spawn all threads before joining any, so that a hung instance does not delay the others.
            let threads: Vec<_> =
                sockets.iter().map(|socket| scope.spawn(move || query_instance(socket, encoded, is_single))).collect();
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

/// Sends one line of JSON and waits for the response, slightly longer than the server's own timeout.
pub fn send_request(socket: &Path, encoded: &[u8]) -> Result<Result<Value, AdminError>, CliError> {
    let display_path = socket.display();
    let stream = UnixStream::connect(socket).map_err(|error| {
        let remedy = "check that the daemon is running, that --socket matches its [admin] section, and that you are \
             root or its user";
        CliError::Failure(format!("cannot reach {display_path}: {error} ({remedy})"))
    })?;

    let timeout = REQUEST_TIMEOUT + Duration::from_secs(5);
    let to_cli_error = |error| not_responding(socket, timeout, &error);
    stream.set_read_timeout(Some(timeout)).map_err(to_cli_error)?;
    stream.set_write_timeout(Some(timeout)).map_err(to_cli_error)?;

    // The server may reject the client before reading the request, which fails the write. Read the response anyway.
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
            "{display_path} sent an invalid admin socket response: {error} (remedy: check --socket)"
        ))),
    }
}

fn not_responding(socket: &Path, timeout: Duration, error: &std::io::Error) -> CliError {
    let cause = match error.kind() {
        std::io::ErrorKind::WouldBlock => {
            format!("timed out after {} s (remedy: kill the daemon if it hangs)", timeout.as_secs())
        }
        _ => format!("{error} (remedy: see the daemon's log)"),
    };
    CliError::Failure(format!("{} is not responding: {cause}", socket.display()))
}
