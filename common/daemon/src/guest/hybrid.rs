//! Connects through the muxer of a VM: `CONNECT <port>`, and `OK` when the guest has answered.
//!
//! A connection must stay open until the guest has answered: vhost-device-vsock 0.3 stops serving a guest after an
//! answer that nobody took. So a handshake whose caller has given up goes on by itself, and then closes the connection.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use nova_proto::link::{HYBRID_LINE_MAX, hybrid_connect, parse_hybrid_ok};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;

use crate::unix::UnixStream;

/// A guest that owes so many answers is not asked again until one has come.
const MANY_OWED: usize = 32;
/// Most answers of a guest that are waited for although their callers have given up. Each costs a descriptor.
const MOST_OWED: usize = 256;

/// How many answers guests owe, by their sockets: of handshakes that nobody waits for any more.
static OWED: LazyLock<Mutex<HashMap<PathBuf, usize>>> = LazyLock::new(Mutex::default);
/// Whether any guest owes an answer. Hardly ever one does, so most connections take no lock.
static ANY: AtomicBool = AtomicBool::new(false);

/// Opens a connection to `port` of the guest behind the muxer at `path`.
///
/// # Errors
/// EAGAIN while the guest owes many answers, `PermissionDenied` if `vmm_uid` does not serve the socket, else those of the handshake.
pub(super) async fn connect(path: &Path, vmm_uid: Option<u32>, port: u32) -> io::Result<UnixStream> {
    if ANY.load(Ordering::Relaxed) && lock().get(path).is_some_and(|owed| *owed >= MANY_OWED) {
        return Err(io::Error::from_raw_os_error(nix::libc::EAGAIN));
    }
    Handshake { path: path.to_owned(), rest: Some(Box::pin(shake_hands(path.to_owned(), vmm_uid, port))) }.await
}

async fn shake_hands(path: PathBuf, vmm_uid: Option<u32>, port: u32) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(path).await?;
    // The VMM can replace its socket with a symlink to one that only we may open. Kata's sockets are symlinks, so those
    // cannot be refused. Root gets no exception: its sockets are the most valuable targets.
    let server = stream.peer_cred()?.uid();
    if let Some(expected) = vmm_uid.filter(|uid| *uid != server) {
        let problem = format!("the VM's socket is served by uid {server}, not by {expected}; check vmm_uid");
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
    }
    stream.write_all(hybrid_connect(port).as_bytes()).await?;
    // Byte by byte: what follows the line feed belongs to the guest.
    let mut line = Vec::with_capacity(HYBRID_LINE_MAX);
    loop {
        let byte = stream.read_u8().await?;
        if byte == b'\n' {
            break;
        }
        line.push(byte);
        if line.len() > HYBRID_LINE_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the muxer's answer is too long"));
        }
    }
    if parse_hybrid_ok(&line) {
        Ok(stream)
    } else {
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the muxer refused the port"))
    }
}

type Rest = Pin<Box<dyn Future<Output = io::Result<UnixStream>> + Send>>;

/// A handshake that ends in good order, whether or not somebody waits for it.
struct Handshake {
    path: PathBuf,
    rest: Option<Rest>,
}

impl Future for Handshake {
    type Output = io::Result<UnixStream>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(rest) = &mut self.rest else { return Poll::Pending };
        let connected = ready!(rest.as_mut().poll(cx));
        self.rest = None;
        Poll::Ready(connected)
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        // Without a runtime the process is about to end.
        let (Some(rest), Ok(runtime)) = (self.rest.take(), Handle::try_current()) else { return };
        if let Some(owes) = Owes::one_more(std::mem::take(&mut self.path)) {
            runtime.spawn(async move {
                drop(rest.await);
                drop(owes);
            });
        }
    }
}

/// An answer that a guest owes.
struct Owes(PathBuf);

impl Owes {
    fn one_more(path: PathBuf) -> Option<Self> {
        let mut all = lock();
        let owed = all.entry(path.clone()).or_default();
        if *owed >= MOST_OWED {
            return None;
        }
        *owed += 1;
        ANY.store(true, Ordering::Relaxed);
        Some(Self(path))
    }
}

impl Drop for Owes {
    fn drop(&mut self) {
        let mut all = lock();
        if let Some(owed) = all.get_mut(&self.0) {
            *owed -= 1;
            if *owed == 0 {
                all.remove(&self.0);
            }
        }
        ANY.store(!all.is_empty(), Ordering::Relaxed);
    }
}

fn lock() -> MutexGuard<'static, HashMap<PathBuf, usize>> {
    // Every critical section leaves the map whole, also when it ends by a panic.
    OWED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn writes_only_to_the_vmm_user() {
        let dir = tempfile::tempdir().expect("a directory");
        let (socket, link) = (dir.path().join("other.sock"), dir.path().join("v.sock"));
        let listener = UnixListener::bind(&socket).expect("bound");
        std::os::unix::fs::symlink(&socket, &link).expect("a symlink");
        let own = nix::unistd::geteuid().as_raw();
        for (vmm_uid, expected) in [(own + 1, ""), (own, "CONNECT 15080\n")] {
            let serve = async {
                let (mut stream, mut received) = (listener.accept().await.expect("a client").0, String::new());
                stream.shutdown().await.expect("shut down");
                stream.read_to_string(&mut received).await.expect("read");
                received
            };
            let (_, received) = tokio::join!(connect(&link, Some(vmm_uid), 15080), serve);
            assert_eq!(received, expected);
        }
    }
}
