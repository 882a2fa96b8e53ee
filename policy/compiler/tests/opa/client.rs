//! An [`Engine`] that queries a real OPA server over HTTP/1.1 on a Unix socket.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_engine::decision::Decision;
use nova_engine::engine::{Engine, EngineInstance, LoadError};
use nova_engine::input::Input;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// Timeout for one read or write, generous enough for a busy machine.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a response header line, in bytes.
const MAX_LINE_LEN: u64 = 8 * 1024;
const MAX_HEADERS: usize = 64;
const MAX_BODY_LEN: usize = 4 * 1024 * 1024;

/// An engine backed by an OPA server.
pub(crate) struct RemoteEngine {
    socket: PathBuf,
}

impl RemoteEngine {
    pub(crate) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned() }
    }
}

impl Engine for RemoteEngine {
    fn name(&self) -> &'static str {
        "opa-server"
    }

    fn instantiate(&self) -> Result<Box<dyn EngineInstance>, LoadError> {
        let client = OpaClient::connect(&self.socket).map_err(|error| LoadError::Compile(error.to_string()))?;
        Ok(Box::new(client))
    }
}

/// A keep-alive connection to an OPA server.
pub(crate) struct OpaClient {
    stream: BufReader<UnixStream>,
}

/// An error from an OPA request. The connection must not be reused afterwards.
#[derive(Debug, Error)]
pub(crate) enum OpaError {
    #[error("failed to communicate with the OPA server")]
    Socket(#[from] std::io::Error),
    /// The message is outside the HTTP and JSON subset that this client supports.
    #[error("invalid OPA request or response: {0}")]
    Http(&'static str),
    /// An error status, with the start of the response body.
    #[error("OPA server returned status {0}: {1}")]
    Status(u16, String),
}

#[derive(serde::Deserialize)]
struct DataResponse<T> {
    result: Option<T>,
}

impl OpaClient {
    /// Connects to `opa run --server --addr unix://SOCKET`.
    pub(crate) fn connect(socket: &Path) -> Result<Self, OpaError> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(Self { stream: BufReader::new(stream) })
    }

    /// Replaces the document at a data path such as `nova/egress`.
    pub(crate) fn put_data(&mut self, path: &str, document: &impl serde::Serialize) -> Result<(), OpaError> {
        let body = serde_json::to_vec(document).map_err(|_| OpaError::Http("failed to serialize the document"))?;
        self.request("PUT", &format!("/v1/data/{path}"), &body).map(drop)
    }

    /// Evaluates `nova/authz/decision`. Returns `None` if the result is undefined.
    pub(crate) fn query<T: DeserializeOwned>(&mut self, input: &impl serde::Serialize) -> Result<Option<T>, OpaError> {
        self.query_path("nova/authz/decision", input)
    }

    /// Evaluates the document at `path`. Returns `None` if the result is undefined.
    pub(crate) fn query_path<T: DeserializeOwned>(
        &mut self,
        path: &str,
        input: &impl serde::Serialize,
    ) -> Result<Option<T>, OpaError> {
        #[derive(serde::Serialize)]
        struct DataRequest<'a, I> {
            input: &'a I,
        }
        let body =
            serde_json::to_vec(&DataRequest { input }).map_err(|_| OpaError::Http("failed to serialize the input"))?;
        let response = self.request("POST", &format!("/v1/data/{path}"), &body)?;
        let response: DataResponse<T> =
            serde_json::from_slice(&response).map_err(|_| OpaError::Http("unexpected JSON in response body"))?;
        Ok(response.result)
    }

    fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Vec<u8>, OpaError> {
        let mut request = format!(
            "{method} {path} HTTP/1.1\r\nHost: opa\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        )
        .into_bytes();

        request.extend_from_slice(body);
        self.stream.get_mut().write_all(&request)?;
        let (status, length) = self.read_head()?;
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body)?;

        match status {
            200 | 204 => Ok(body),
            _ => Err(OpaError::Status(status, String::from_utf8_lossy(&body).chars().take(500).collect())),
        }
    }

    /// Reads the response head and returns the status and content length.
    fn read_head(&mut self) -> Result<(u16, usize), OpaError> {
        let status_line = self.read_line()?;
        let status = status_line.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)?.parse().ok());
        let status = status.ok_or(OpaError::Http("missing status line"))?;
        let mut length = (status == 204).then_some(0);

        for _ in 0..MAX_HEADERS {
            let line = self.read_line()?;
            if line.is_empty() {
                return length.map(|length| (status, length)).ok_or(OpaError::Http("missing Content-Length"));
            }

            let (name, value) = line.split_once(':').ok_or(OpaError::Http("malformed header"))?;
            if name.eq_ignore_ascii_case("content-length") {
                let declared = value.trim().parse().ok().filter(|length| *length <= MAX_BODY_LEN);
                length = Some(declared.ok_or(OpaError::Http("invalid or too large Content-Length"))?);
            }
        }

        Err(OpaError::Http("too many headers"))
    }

    fn read_line(&mut self) -> Result<String, OpaError> {
        let mut line = String::new();
        (&mut self.stream).take(MAX_LINE_LEN).read_line(&mut line)?;
        match line.strip_suffix("\r\n") {
            Some(line) => Ok(line.to_owned()),
            None => Err(OpaError::Http("truncated response head")),
        }
    }
}

impl EngineInstance for OpaClient {
    fn decide(&mut self, input: &Input) -> Option<Decision> {
        self.query(input).ok()?
    }

    fn evaluate_raw(&mut self, input: &serde_json::Value) -> Option<serde_json::Value> {
        self.query(input).ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Returns the result of a query to a server that sends `response`.
    fn query_with_response(response: &str) -> Result<Option<serde_json::Value>, OpaError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("opa.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let mut client = OpaClient::connect(&path).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.write_all(response.as_bytes()).unwrap();
        server.shutdown(std::net::Shutdown::Write).unwrap();
        client.query(&serde_json::json!({}))
    }

    #[test]
    fn rejects_malformed_responses() {
        let ok = |body: &str| format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        assert!(query_with_response(&ok(r#"{"result":true}"#)).is_ok_and(|response| response == Some(true.into())));
        assert!(query_with_response(&ok("{}")).is_ok_and(|response| response.is_none()));

        for bad in [
            "",
            "HTTP/1.1 200 OK\r\n",
            "HTTP/1.1 200 OK\r\n\r\n{}",
            "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n{}",
            "HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n{}",
            "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n{}",
            "HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\n{}",
            "HTTP/1.1 500 No\r\nContent-Length: 2\r\n\r\n{}",
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
        ] {
            assert!(query_with_response(bad).is_err(), "{bad:?}");
        }
    }
}
