//! The hybrid vsock handshake: sends `CONNECT <port>` to the VM's muxer, which replies `OK` once the guest accepts.
//!
//! The connection must stay open until that reply arrives, because vhost-device-vsock 0.3 stops serving a guest after a
//! reply that it cannot deliver. A cancelled handshake is therefore detached: it completes in a background task and
//! then closes the connection.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use nova_proto::link::{MAX_HYBRID_LINE_LEN, hybrid_connect, parse_hybrid_ok};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;

use super::server_uid::check_server;
use crate::net::unix::UnixStream;

/// New connections to a guest fail with `EAGAIN` while it has this many detached handshakes.
const DETACHED_THRESHOLD: usize = 32;
/// Maximum number of detached handshakes per guest. Each holds a descriptor.
const MAX_DETACHED: usize = 256;

/// Number of detached handshakes, by muxer socket.
static DETACHED: LazyLock<Mutex<HashMap<PathBuf, usize>>> = LazyLock::new(Mutex::default);
/// Whether any handshake is detached. This is rare, so most connections skip the lock.
static ANY_DETACHED: AtomicBool = AtomicBool::new(false);

/// The side that may send first after the handshake.
#[derive(Clone, Copy)]
pub(super) enum FirstSender {
    Host,
    Either,
}

/// Connects to `port` in the guest behind the muxer at `path`.
///
/// # Errors
/// Returns `EAGAIN` if the guest has too many detached handshakes, `PermissionDenied` if `vmm_uid` does not serve the
/// socket, or the handshake's error.
pub(super) async fn connect(
    path: &Path,
    vmm_uid: Option<u32>,
    port: u32,
    first: FirstSender,
) -> io::Result<UnixStream> {
    if ANY_DETACHED.load(Ordering::Relaxed) && lock().get(path).is_some_and(|count| *count >= DETACHED_THRESHOLD) {
        return Err(io::Error::from_raw_os_error(nix::libc::EAGAIN));
    }
    Handshake { path: path.to_owned(), future: Some(Box::pin(handshake(path.to_owned(), vmm_uid, port, first))) }.await
}

async fn handshake(path: PathBuf, vmm_uid: Option<u32>, port: u32, first: FirstSender) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(path).await?;
    // The VMM can replace its socket with a symlink to one that only we may open. Symlinks cannot be rejected, because
    // Kata's sockets are symlinks. Root gets no exception: its sockets are the most valuable targets.
    check_server(&stream, vmm_uid)?;

    stream.write_all(hybrid_connect(port).as_bytes()).await?;
    let mut line = [0; MAX_HYBRID_LINE_LEN + 1];
    let mut len = 0;
    while !line[..len].contains(&b'\n') {
        if len == line.len() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "muxer response line is too long"));
        }

        let end = match first {
            FirstSender::Host => line.len(),
            // Read byte by byte, because data after the line feed comes from the guest.
            FirstSender::Either => len + 1,
        };

        match stream.read(&mut line[len..end]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => len += read,
        }
    }

    if line[..len].strip_suffix(b"\n").is_some_and(parse_hybrid_ok) {
        Ok(stream)
    } else {
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the muxer refused the port"))
    }
}

/// A handshake that runs to completion even if this future is dropped.
struct Handshake {
    path: PathBuf,
    future: Option<BoxFuture<'static, io::Result<UnixStream>>>,
}

impl Future for Handshake {
    type Output = io::Result<UnixStream>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(future) = &mut self.future else { return Poll::Pending };
        let result = ready!(future.as_mut().poll(cx));
        self.future = None;
        Poll::Ready(result)
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        // Without a runtime, the process is exiting.
        let Some(future) = self.future.take() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        if let Some(guard) = DetachedGuard::acquire(std::mem::take(&mut self.path)) {
            runtime.spawn(async move {
                drop(future.await);
                drop(guard);
            });
        }
    }
}

/// Counts one detached handshake until dropped.
struct DetachedGuard(PathBuf);

impl DetachedGuard {
    fn acquire(path: PathBuf) -> Option<Self> {
        let mut detached = lock();
        let count = detached.entry(path.clone()).or_default();
        if *count >= MAX_DETACHED {
            return None;
        }

        *count += 1;
        ANY_DETACHED.store(true, Ordering::Relaxed);
        Some(Self(path))
    }
}

impl Drop for DetachedGuard {
    fn drop(&mut self) {
        let mut detached = lock();
        if let Some(count) = detached.get_mut(&self.0) {
            *count -= 1;
            if *count == 0 {
                detached.remove(&self.0);
            }
        }

        ANY_DETACHED.store(!detached.is_empty(), Ordering::Relaxed);
    }
}

fn lock() -> MutexGuard<'static, HashMap<PathBuf, usize>> {
    // The map stays consistent even if a critical section panics.
    DETACHED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn never_discards_data_after_reply() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("v.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        for (first, expected) in [(FirstSender::Either, Some(b'x')), (FirstSender::Host, None)] {
            let serve = async {
                let mut stream = listener.accept().await.unwrap().0;
                stream.write_all(b"OK 1\nx").await.unwrap();
                stream
            };
            let call = async { connect(&socket, None, 15080, first).await?.read_u8().await };
            assert_eq!(tokio::join!(call, serve).0.ok(), expected);
        }
    }

    #[tokio::test]
    async fn writes_only_to_the_vmm_user() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("other.sock");
        let link = dir.path().join("v.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        std::os::unix::fs::symlink(&socket, &link).unwrap();

        let own_uid = nix::unistd::geteuid().as_raw();
        for (vmm_uid, expected) in [(own_uid + 1, ""), (own_uid, "CONNECT 15080\n")] {
            let serve = async {
                let mut stream = listener.accept().await.unwrap().0;
                let mut received = String::new();
                stream.shutdown().await.unwrap();
                stream.read_to_string(&mut received).await.unwrap();
                received
            };

            let (_, received) = tokio::join!(connect(&link, Some(vmm_uid), 15080, FirstSender::Host), serve);
            assert_eq!(received, expected);
        }
    }
}
