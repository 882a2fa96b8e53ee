//! Client for the supervisor's admin socket.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::Value;

use crate::TIMEOUT;

/// Sends `request` and returns the `result` field of the response, or `None` if there is no valid response.
pub fn send_request(socket: &Path, request: &Value) -> Option<Value> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    writeln!(stream, "{request}").ok()?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).ok()?;
    Some(serde_json::from_str::<Value>(&line).ok()?["result"].take())
}

/// Returns the entry in the endpoint list for `workload`, which is a name, `TENANT/NAME` or a pod UID.
pub fn endpoint(socket: &Path, workload: &str) -> Option<Value> {
    let endpoints = send_request(socket, &serde_json::json!({"op": "endpoints"}))?;
    let is_named = |entry: &&Value| match workload.split_once('/') {
        Some((tenant, name)) => entry["tenant"] == tenant && entry["workload"] == name,
        None => entry["workload"] == workload || entry["pod_uid"] == workload,
    };
    endpoints.as_array()?.iter().find(is_named).cloned()
}
