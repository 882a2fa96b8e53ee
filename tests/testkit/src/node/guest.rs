//! A fake guest: emulates the muxer and relay on `v.sock`, runs an app behind them, and dials the supervisor.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;

use nova_proto::hello::TcpTarget;

use crate::client::indicates_close;
use crate::http::lowercase_header_names;
use crate::{HttpResponse, Shared, TIMEOUT, read_head, read_request, read_response, read_until, wait_until};

type Handler = Arc<dyn Fn(GuestStream, &AppLog) + Send + Sync>;

/// Traffic received by a guest's app.
#[derive(Default)]
pub struct AppLog {
    /// Each request as received, with header names in lower case.
    pub requests: Mutex<Vec<String>>,
    /// Number of connections that carried at least one request.
    pub connections: AtomicUsize,
}

impl AppLog {
    pub fn record(&self, request: &str) {
        self.requests.lock().unwrap().push(lowercase_header_names(request));
    }

    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns the requests and clears the log.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }
}

pub struct FakeGuest {
    socket: PathBuf,
    framed: bool,
    pub app: Arc<AppLog>,
    handler: Shared<Handler>,
    /// While set, the muxer accepts connections but never responds.
    pub stalled: Arc<AtomicBool>,
    blocked_pids: Shared<Vec<u32>>,
    link_delay: Shared<Duration>,
}

impl FakeGuest {
    /// Listens on `<dir>/v.sock`. Every port leads to an app that responds with 200.
    pub fn start(dir: &Path, framed: bool) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        let socket = dir.join("v.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let app = Arc::<AppLog>::default();
        let handler: Shared<Handler> = Arc::new(Mutex::new(Arc::new(serve_ok)));
        let stalled = Arc::<AtomicBool>::default();
        let shared_app = Arc::clone(&app);
        let shared_handler = Arc::clone(&handler);
        let stall = Arc::clone(&stalled);

        let blocked_pids = Shared::<Vec<u32>>::default();
        let blocked = Arc::clone(&blocked_pids);
        let link_delay = Shared::<Duration>::default();
        let shared_delay = Arc::clone(&link_delay);
        std::thread::spawn(move || {
            let mut held = Vec::new();
            for stream in listener.incoming().flatten() {
                let peer_pid = getsockopt(&stream, PeerCredentials).unwrap().pid();
                if blocked.lock().unwrap().contains(&peer_pid.unsigned_abs()) {
                    continue;
                }

                if stall.load(Ordering::SeqCst) {
                    // Hold the connection while stalled, so that the supervisor has to time out.
                    held.push(stream);
                    continue;
                }

                // A guest that resumes resets the connections it left pending.
                held.clear();
                let app = Arc::clone(&shared_app);
                let handler = Arc::clone(&shared_handler);
                let delay = *shared_delay.lock().unwrap();
                std::thread::spawn(move || {
                    std::thread::sleep(delay);
                    if let Ok(Some(link)) = accept_link(stream) {
                        let handler = Arc::clone(&handler.lock().unwrap());
                        handler(link, &app);
                    }
                });
            }
        });

        Self { socket, framed, app, handler, stalled, blocked_pids, link_delay }
    }

    /// Makes the muxer wait before it responds to each new connection.
    pub fn delay_links(&self, delay: Duration) {
        *self.link_delay.lock().unwrap() = delay;
    }

    /// Makes the muxer close new connections from exactly these processes. Open connections are unaffected.
    pub fn block_pids(&self, pids: &[u32]) {
        *self.blocked_pids.lock().unwrap() = pids.to_vec();
    }

    /// Replaces the app.
    pub fn serve(&self, app: impl Fn(GuestStream, &AppLog) + Send + Sync + 'static) {
        *self.handler.lock().unwrap() = Arc::new(app);
    }

    /// Replaces the app with one that sends the body in two parts: `first` immediately, and `-last` when the returned
    /// sender fires.
    pub fn serve_split_response(&self) -> mpsc::Sender<()> {
        let (sender, receiver) = mpsc::channel();
        let receiver = Mutex::new(receiver);
        self.serve(move |mut link, app| {
            while let Ok(request) = read_request(&mut link) {
                app.record(&request);
                let _ = link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst");
                let _ = receiver.lock().unwrap().recv();
                let _ = link.write_all(b"-last");
            }
        });

        sender
    }

    /// Replaces the app with one that withholds the body of `/slow`, which is `done`, until the returned sender fires.
    /// Other requests get an empty response. On the raw port, the app only reads.
    pub fn serve_slow_response(&self) -> mpsc::Sender<()> {
        let (sender, receiver) = mpsc::channel();
        let receiver = Mutex::new(receiver);
        self.serve(move |mut link, _| {
            if link.target == "15432" {
                return drop(link.read_remaining());
            }
            while let Ok(request) = read_request(&mut link) {
                if request.contains("/slow") {
                    link.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n");
                    let _ = receiver.lock().unwrap().recv();
                    link.send("done");
                } else {
                    link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
                }
            }
        });

        sender
    }

    /// Waits until all of the app's connection handlers have finished, so that its log is complete.
    pub fn wait_idle(&self) {
        // The guest and the accept thread hold one reference each. Any others belong to connections.
        wait_until("app connections are closed", || Arc::strong_count(&self.app) == 2);
    }

    /// Connects to the supervisor's socket for this guest without sending anything.
    pub fn connect(&self) -> UnixStream {
        self.try_connect().expect("supervisor is not listening for this guest")
    }

    pub fn try_connect(&self) -> io::Result<UnixStream> {
        let mut path = self.socket.clone().into_os_string();
        path.push("_15001");
        let stream = UnixStream::connect(path)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(stream)
    }

    /// Connects to the supervisor and sends the relay hello.
    pub fn dial(&self, kind: u8, token: [u8; 16], target: &str) -> GuestStream {
        loop {
            let mut stream = self.connect();
            let started = Instant::now();
            let sent = stream.write_all(&encode_hello(kind, self.framed, token, target)).is_ok();

            // A quick write failure means that the supervisor enforced a limit. After two seconds it is the hello
            // timeout instead, which a loaded machine can trigger, so retry.
            if sent || started.elapsed() < Duration::from_secs(2) {
                return GuestStream::new(stream, self.framed);
            }
        }
    }
}

pub fn encode_hello(kind: u8, framed: bool, token: [u8; 16], target: &str) -> Vec<u8> {
    let mut bytes = b"NOVR\x01".to_vec();
    bytes.extend([kind, u8::from(framed), u8::try_from(target.len()).unwrap()]);
    bytes.extend(token);
    bytes.extend(target.as_bytes());
    bytes
}

/// Performs the muxer handshake and reads the hello. `None` means that the connection is not for an app.
fn accept_link(mut stream: UnixStream) -> io::Result<Option<GuestStream>> {
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    read_until(&mut stream, "\n")?;
    stream.write_all(b"OK 1073741824\n")?;
    let mut header = [0; 24];
    stream.read_exact(&mut header)?;
    let mut target = vec![0; usize::from(header[7])];
    stream.read_exact(&mut target)?;
    stream.write_all(&[0])?;
    let mut link = GuestStream::new(stream, header[6] & 1 == 1);
    link.target = String::from_utf8(target).unwrap_or_default();
    if let Some(tcp) = TcpTarget::parse(&link.target) {
        link.target = tcp.port.to_string();
        link.client = tcp.client;
    }
    Ok(Some(link))
}

/// An app that responds to every request with 200, and the request line as the body.
pub fn serve_ok(mut link: GuestStream, app: &AppLog) {
    let mut first = true;
    while let Ok(request) = read_request(&mut link) {
        if std::mem::take(&mut first) {
            app.connections.fetch_add(1, Ordering::Relaxed);
        }

        app.record(&request);
        let line = request.lines().next().unwrap_or_default().to_owned();
        let is_head = line.starts_with("HEAD ");
        let response =
            format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{}", line.len(), if is_head { "" } else { &line });
        if link.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

/// An app that records request heads and never responds.
pub fn serve_silent(mut link: GuestStream, app: &AppLog) {
    while let Ok(head) = read_head(&mut link) {
        app.record(&head);
    }
}

/// An app that echoes bytes until end of stream.
pub fn serve_echo(mut link: GuestStream, _: &AppLog) {
    let mut buffer = [0; 16 * 1024];
    while let Ok(read @ 1..) = link.read(&mut buffer) {
        if link.write_all(&buffer[..read]).is_err() {
            return;
        }
    }
    link.finish();
}

/// A connection between a guest and the supervisor, optionally framed.
pub struct GuestStream {
    pub stream: UnixStream,
    framed: bool,
    remaining: usize,
    eof: bool,
    /// The port or socket named in the supervisor's hello.
    pub target: String,
    /// The client's address in that hello.
    pub client: Option<std::net::Ipv4Addr>,
}

impl GuestStream {
    pub fn new(stream: UnixStream, framed: bool) -> Self {
        Self { stream, framed, remaining: 0, eof: false, target: String::new(), client: None }
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.write_all(bytes.as_ref()).unwrap();
    }

    /// Sends one request and reads its response.
    #[track_caller]
    pub fn round_trip(&mut self, request: impl AsRef<[u8]>) -> HttpResponse {
        // Ignore write errors: the body of a denied request is drained for only one second.
        let _ = self.write_all(request.as_ref());
        read_response(self).unwrap()
    }

    pub fn duplicate(&self) -> Self {
        Self::new(self.stream.try_clone().unwrap(), self.framed)
    }

    /// Closes the write half.
    pub fn finish(&mut self) {
        if self.framed {
            let _ = self.stream.write_all(&[1, 0, 0]);
        } else {
            let _ = self.stream.shutdown(Shutdown::Write);
        }
    }

    /// Reads until the peer closes its write half cleanly.
    pub fn read_remaining(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns whether the next read yields end of stream or an error other than a timeout.
    pub fn is_closed(&mut self) -> bool {
        indicates_close(self.read(&mut [0; 4096]))
    }

    pub fn wait_closed(&mut self) {
        self.stream.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        wait_until("connection is closed", || indicates_close(self.read(&mut [0; 64 * 1024])));
    }
}

impl Read for GuestStream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if !self.framed {
            return self.stream.read(buf);
        }

        while self.remaining == 0 && !self.eof {
            let mut header = [0; 3];
            if self.stream.read(&mut header[..1])? == 0 {
                return Err(io::ErrorKind::ConnectionReset.into());
            }

            self.stream.read_exact(&mut header[1..])?;
            match header {
                [0, high, low] => self.remaining = usize::from(u16::from_be_bytes([high, low])),
                [1, 0, 0] => self.eof = true,
                [2, 0, 0] => return Err(io::ErrorKind::ConnectionReset.into()),
                other => panic!("invalid record header {other:?}"),
            }
        }

        if self.eof {
            return Ok(0);
        }

        let len = buf.len().min(self.remaining);
        let read = self.stream.read(&mut buf[..len])?;
        self.remaining -= read;
        if read == 0 { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(read) }
    }
}

impl Write for GuestStream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        if !self.framed {
            return self.stream.write(buf);
        }

        let chunk = &buf[..buf.len().min(60_000)];
        let mut record = vec![0];
        record.extend(u16::try_from(chunk.len()).unwrap().to_be_bytes());
        record.extend(chunk);
        self.stream.write_all(&record)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
