//! A minimal HTTP/1.1 server that records its requests. It serves an API under `/v1`, static files and WebSockets.

mod websocket;

use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::sync::{Arc, Condvar, Mutex};

use nova_identity::IssuedCertificate;
use nova_testkit::{TIMEOUT, Upstream, header, read_body, read_head, server_config};
use rustls::{ServerConnection, StreamOwned};

/// Number of concurrent requests that `/v1/orders/together` waits for before responding.
pub(crate) const CONCURRENT_REQUESTS: usize = 8;
/// A path that redirects to `/secret`.
pub(crate) const REDIRECT_PATH: &str = "/files/away";

#[derive(Clone)]
pub(crate) struct ReceivedRequest {
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl ReceivedRequest {
    pub(crate) fn request_line(&self) -> &str {
        self.head.lines().next().unwrap_or_default()
    }
}

/// A handle to the server. Its listeners run until the test process exits.
#[derive(Default)]
pub(crate) struct Origin {
    state: Arc<State>,
}

impl Origin {
    pub(crate) fn listen(&self, port: u16) {
        let state = Arc::clone(&self.state);
        Upstream::start(&format!("127.0.0.1:{port}"), move |stream| {
            let _ = stream.set_nodelay(true);
            let _ = state.serve(stream);
        });
    }

    pub(crate) fn listen_tls(&self, port: u16, certificate: &IssuedCertificate) {
        let state = Arc::clone(&self.state);
        let config = server_config(certificate);
        Upstream::start(&format!("127.0.0.1:{port}"), move |stream| {
            let tls = ServerConnection::new(Arc::clone(&config)).unwrap();
            let _ = state.serve(StreamOwned::new(tls, stream));
        });
    }

    pub(crate) fn add_file(&self, path: &'static str, content: impl Into<Vec<u8>>) {
        self.state.files.lock().unwrap().insert(path, content.into());
    }

    pub(crate) fn requests(&self) -> Vec<ReceivedRequest> {
        self.state.requests.lock().unwrap().clone()
    }

    /// Returns the heads of all requests so far.
    pub(crate) fn heads(&self) -> Vec<String> {
        self.requests().into_iter().map(|request| request.head).collect()
    }

    /// Asserts that a request arrived whose target and `User-Agent` have these prefixes.
    #[track_caller]
    pub(crate) fn assert_received(&self, path: &str, user_agent: &str) {
        let heads = self.heads();
        let found = heads.iter().any(|head| {
            let target = head.split(' ').nth(1).unwrap_or_default();
            let agent = header(head, "user-agent").unwrap_or_default();
            target.starts_with(path) && agent.starts_with(user_agent)
        });
        assert!(found, "no request for {path} from {user_agent}: {heads:#?}");
    }
}

#[derive(Default)]
struct State {
    files: Mutex<HashMap<&'static str, Vec<u8>>>,
    requests: Mutex<Vec<ReceivedRequest>>,
    waiting: Mutex<usize>,
    all_arrived: Condvar,
}

impl State {
    /// Serves a connection. An error means that the peer closed it; tests check the recorded requests instead.
    fn serve(&self, stream: impl Read + Write) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let head = read_head(&mut stream)?;
            let body = read_body(&mut stream, &head, false)?;
            let request = ReceivedRequest { head, body };
            self.requests.lock().unwrap().push(request.clone());

            if websocket::is_upgrade_request(&request.head) {
                websocket::serve(stream.into_inner(), &request.head);
                return Ok(());
            }

            stream.get_mut().write_all(&self.respond(&request))?;
            stream.get_mut().flush()?;
        }
    }

    fn respond(&self, request: &ReceivedRequest) -> Vec<u8> {
        let line = request.request_line();
        let path = line.split([' ', '?']).nth(1).unwrap_or_default();
        if line.starts_with("HEAD ") {
            return b"HTTP/1.1 200 OK\r\nContent-Length: 1234\r\n\r\n".to_vec();
        }

        match path {
            "/v1/orders/echo" => echo_response(&request.body),
            "/v1/orders/none" => b"HTTP/1.1 204 No Content\r\n\r\n".to_vec(),
            "/v1/orders/together" if !self.wait_for_all() => {
                response("500 Internal Server Error", "text/plain", b"timed out waiting for the concurrent requests")
            }
            REDIRECT_PATH => {
                let host = header(&request.head, "host").unwrap();
                format!("HTTP/1.1 302 Found\r\nLocation: http://{host}/secret\r\nContent-Length: 0\r\n\r\n").into()
            }
            _ if path.starts_with("/v1/") => response("200 OK", "text/plain", line.as_bytes()),
            _ => self.file_response(path),
        }
    }

    fn file_response(&self, path: &str) -> Vec<u8> {
        let content_type = match path.rsplit_once('.') {
            Some((_, "json")) => "application/json",
            _ if path.ends_with('/') => "text/html",
            _ => "application/octet-stream",
        };

        match self.files.lock().unwrap().get(path) {
            Some(content) => response("200 OK", content_type, content),
            None => response("404 Not Found", content_type, b"none"),
        }
    }

    /// Waits for all concurrent requests to arrive. Returns `false` on timeout.
    fn wait_for_all(&self) -> bool {
        let mut waiting = self.waiting.lock().unwrap();
        *waiting += 1;
        self.all_arrived.notify_all();
        let is_incomplete = |waiting: &mut usize| *waiting < CONCURRENT_REQUESTS;
        let (waiting, _) = self.all_arrived.wait_timeout_while(waiting, TIMEOUT, is_incomplete).unwrap();
        *waiting >= CONCURRENT_REQUESTS
    }
}

fn response(status: &str, content_type: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Echoes `body` with chunked encoding and reports its length in a trailer.
fn echo_response(body: &[u8]) -> Vec<u8> {
    let mut response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-Length\r\n\r\n".to_vec();
    for chunk in body.chunks(50_000) {
        response.extend(format!("{:x}\r\n", chunk.len()).bytes());
        response.extend(chunk);
        response.extend(b"\r\n");
    }

    response.extend(format!("0\r\nX-Length: {}\r\n\r\n", body.len()).bytes());
    response
}
