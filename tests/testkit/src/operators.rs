//! A question to the operator's socket of a supervisor.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::Value;

use crate::PATIENCE;

/// The result; none when nobody answers, or with an error.
pub(crate) fn ask(socket: &Path, question: &Value) -> Option<Value> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    writeln!(stream, "{question}").ok()?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).ok()?;
    Some(serde_json::from_str::<Value>(&line).ok()?["result"].take())
}

/// The row of a workload among the endpoints.
pub(crate) fn endpoint(socket: &Path, workload: &str) -> Option<Value> {
    let all = ask(socket, &serde_json::json!({"op": "endpoints"}))?;
    all.as_array()?.iter().find(|row| row["workload"] == workload).cloned()
}
