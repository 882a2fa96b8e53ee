//! Emulated hybrid vsock muxer for process guests. It reproduces the limitations of vhost-device-vsock 0.3.0.
//!
//! ```text
//! supervisor --CONNECT p--> <pod dir>/v.sock --mux--> <guest dir>/guest_<p>          relay listens
//! relay ----------------> <guest dir>/host_<p> --mux--> <pod dir>/v.sock_<p>         supervisor listens
//! ```
//!
//! Like the real muxer, it does **not** propagate half-close. EOF from either side closes the whole connection: data
//! sent before the EOF is delivered, and later data from the other side is lost. Connecting to a port without a
//! listener yields EOF with no reply.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_proto::link;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf, split};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use crate::host::sockets::{self, SocketError};

/// Connections that a guest needs beyond its relay's: console sessions, syscall requests, and those that are closing.
pub(crate) const NON_RELAY_CONNECTIONS: usize = 256;

/// Time allowed for a listener with a full backlog to make room.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(8);
const BACKLOG_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for the `CONNECT` line.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
const BUFFER_SIZE: usize = 64 * 1024;

thread_local! {
    /// Shared by all connections, so that an idle one holds no buffer.
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_SIZE]);
}

/// A muxer between the host and one process guest.
#[derive(Debug, Clone)]
pub struct Mux {
    /// Path of the hybrid socket in the pod's directory.
    pub socket: PathBuf,
    /// Directory in which the guest listens on `guest_<port>` and connects to `host_<port>`.
    pub guest: PathBuf,
    /// Host ports that the guest may connect to.
    pub host_ports: Vec<u32>,
    /// Maximum number of connections in both directions. Further ones are closed.
    pub max_connections: usize,
}

impl Mux {
    /// Forwards connections until the future is dropped.
    ///
    /// # Errors
    /// Fails if a socket cannot be bound.
    pub async fn run(self) -> Result<(), SocketError> {
        let mux = Arc::new(self);
        let permits = Arc::new(Semaphore::new(mux.max_connections.min(Semaphore::MAX_PERMITS)));
        let mut tasks = tokio::task::JoinSet::new();
        for port in &mux.host_ports {
            // The socket is world-writable because the relay runs as another user. The directory is private to the
            // guest.
            let listener = listen_in_guest(&mux.guest.join(format!("host_{port}")))?;
            let target = PathBuf::from(format!("{}_{port}", mux.socket.display()));
            let connector = Connector::default();
            let forward = move |stream| forward_from_guest(stream, target.clone(), connector.clone());
            tasks.spawn(accept(listener, Arc::clone(&permits), forward));
        }

        let listener = sockets::listen(&mux.socket, 0o660, None)?;
        let connector = Connector::default();
        let forward = move |stream| forward_from_host(stream, mux.guest.clone(), connector.clone());
        tasks.spawn(accept(listener, permits, forward));

        while tasks.join_next().await.is_some() {}
        Ok(())
    }
}

fn listen_in_guest(path: &Path) -> Result<UnixListener, SocketError> {
    use std::os::unix::fs::PermissionsExt;
    let io_error = |source| SocketError::Io { operation: "listen on", path: path.to_path_buf(), source };
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path).map_err(io_error)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)).map_err(io_error)?;
    Ok(listener)
}

async fn accept<F, H>(listener: UnixListener, permits: Arc<Semaphore>, handle: F)
where
    F: Fn(UnixStream) -> H,
    H: Future<Output = ()> + Send + 'static,
{
    loop {
        let Ok(stream) = listener.accept().await else {
            // Probably out of file descriptors. Wait for open connections to close.
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };

        // Over the limit, the stream is dropped and the client sees EOF.
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let connection = handle(stream);
        tokio::spawn(async move {
            connection.await;
            drop(permit);
        });
    }
}

async fn forward_from_guest(stream: UnixStream, target: PathBuf, connector: Connector) {
    if let Ok(host) = connector.connect(&target).await {
        copy(stream, host).await;
    }
}

async fn forward_from_host(mut stream: UnixStream, guest: PathBuf, connector: Connector) {
    let Ok(Some(port)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_connect(&mut stream)).await else { return };
    let Ok(guest_stream) = connector.connect(&guest.join(format!("guest_{port}"))).await else { return };
    if stream.write_all(format!("OK {port}\n").as_bytes()).await.is_ok() {
        copy(stream, guest_stream).await;
    }
}

/// Connects to Unix sockets, and retries while a burst has filled their backlog.
#[derive(Clone, Default)]
struct Connector {
    /// Held by the one connection that retries, so that thousands do not poll at once.
    retry_lock: Arc<Mutex<()>>,
}

impl Connector {
    async fn connect(&self, path: &Path) -> io::Result<UnixStream> {
        let deadline = Instant::now() + BACKLOG_TIMEOUT;
        let mut turn = None;
        loop {
            match UnixStream::connect(path).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline => {}
                result => return result,
            }

            if turn.is_none() {
                turn = Some(self.retry_lock.lock().await);
            } else {
                tokio::time::sleep(BACKLOG_RETRY_INTERVAL).await;
            }
        }
    }
}

/// Reads the `CONNECT` line one byte at a time, so that no payload after it is consumed.
async fn read_connect(stream: &mut UnixStream) -> Option<u32> {
    let mut line = Vec::with_capacity(link::MAX_HYBRID_LINE_LEN);
    loop {
        let byte = stream.read_u8().await.ok()?;
        if byte == b'\n' {
            return link::parse_hybrid_connect(&line);
        }

        line.push(byte);
        if line.len() >= link::MAX_HYBRID_LINE_LEN {
            return None;
        }
    }
}

/// Copies in both directions until either reaches EOF, then closes both streams.
async fn copy(left: UnixStream, right: UnixStream) {
    let (left_read, left_write) = split(left);
    let (right_read, right_write) = split(right);
    tokio::select! {
        () = copy_until_eof(left_read, right_write) => {}
        () = copy_until_eof(right_read, left_write) => {}
    }
}

async fn copy_until_eof(mut from: ReadHalf<UnixStream>, mut to: WriteHalf<UnixStream>) {
    while let Ok(Some(unsent)) = poll_fn(|cx| poll_forward(cx, &mut from, &mut to)).await {
        if to.write_all(&unsent).await.is_err() {
            return;
        }
    }
}

/// Forwards one chunk. Returns the bytes that could not be written at once, or `None` at EOF.
fn poll_forward(
    cx: &mut Context<'_>,
    from: &mut ReadHalf<UnixStream>,
    to: &mut WriteHalf<UnixStream>,
) -> Poll<io::Result<Option<Vec<u8>>>> {
    READ_BUFFER.with_borrow_mut(|buffer| {
        let mut chunk = ReadBuf::new(buffer);
        ready!(Pin::new(from).poll_read(cx, &mut chunk))?;
        if chunk.filled().is_empty() {
            return Poll::Ready(Ok(None));
        }

        let sent = match Pin::new(to).poll_write(cx, chunk.filled())? {
            Poll::Ready(sent) => sent,
            Poll::Pending => 0,
        };
        let (_, unsent) = chunk.filled().split_at(sent);
        Poll::Ready(Ok(Some(unsent.to_vec())))
    })
}

#[cfg(test)]
mod tests;
