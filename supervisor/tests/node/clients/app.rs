//! The guest app: a minimal HTTP/1.1 server that records the requests it receives.

use std::io::{self, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};

use nova_testkit::{TIMEOUT, read_body, read_head};

/// Number of concurrent requests that `/v1/orders/together` waits for before responding.
pub(crate) const CONCURRENT_REQUESTS: usize = 8;
/// Length of the body that clients post, in bytes.
pub(crate) const BODY_LEN: usize = 1 << 20;

/// A request as received by the app.
#[derive(Debug, Clone)]
pub(crate) struct ReceivedRequest {
    pub(crate) head: String,
    pub(crate) body_len: usize,
    /// Whether the body matches the byte pattern that clients send.
    pub(crate) intact: bool,
}

impl ReceivedRequest {
    pub(crate) fn request_line(&self) -> &str {
        self.head.lines().next().unwrap_or_default()
    }
}

#[derive(Default)]
struct AppState {
    requests: Mutex<Vec<ReceivedRequest>>,
    waiting: Mutex<usize>,
    all_arrived: Condvar,
}

pub(crate) struct RecordingApp {
    pub(crate) port: u16,
    state: Arc<AppState>,
}

impl RecordingApp {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();

        let state = Arc::<AppState>::default();
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&shared);
                // An error means that the supervisor closed the connection. Tests check the recorded requests instead.
                std::thread::spawn(move || state.serve(stream));
            }
        });

        Self { port, state }
    }

    pub(crate) fn requests(&self) -> Vec<ReceivedRequest> {
        self.state.requests.lock().unwrap().clone()
    }
}

impl AppState {
    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(stream.try_clone()?);
        let mut writer = stream;
        loop {
            let head = read_head(&mut reader)?;
            let body = read_body(&mut reader, &head, false)?;
            let intact = body.iter().enumerate().all(|(offset, byte)| usize::from(*byte) == offset % 251);
            let request_line = head.lines().next().unwrap_or_default().to_owned();
            self.requests.lock().unwrap().push(ReceivedRequest { head, body_len: body.len(), intact });
            writer.write_all(&self.respond(&request_line, &body))?;
        }
    }

    fn respond(&self, request_line: &str, body: &[u8]) -> Vec<u8> {
        let mut parts = request_line.split(' ');
        match (parts.next().unwrap_or_default(), parts.next().unwrap_or_default()) {
            ("POST", _) => echo_response(body),
            ("HEAD", _) => b"HTTP/1.1 200 OK\r\nContent-Length: 1234\r\n\r\n".to_vec(),
            (_, "/v1/orders/none") => b"HTTP/1.1 204 No Content\r\n\r\n".to_vec(),
            (_, "/v1/orders/together") if !self.wait_for_all() => {
                text_response("500 Internal Server Error", "timed out waiting for the concurrent requests")
            }
            _ => text_response("200 OK", request_line),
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

fn text_response(status: &str, body: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into()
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
