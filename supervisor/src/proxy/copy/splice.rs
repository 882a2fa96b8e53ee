//! Zero-copy forwarding of bulk data between TCP and a guest with `splice(2)`. TLS and records from a guest need the
//! bytes in user space.
//!
//! A stream splices only after a large read, and holds a pipe only while there is data in it.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::pipe2;
use nova_daemon::net::unix::UnixStream;
use nova_proto::frame::MAX_PAYLOAD;
use nova_proto::framed::Channel;
use tokio::io::{AsyncWrite, Interest};

use crate::limits::memory;
use crate::net::stream::Stream;

/// Pipe capacity in bytes, four times the copy buffer. Larger pipes are no faster.
const PIPE_SIZE: usize = 256 * 1024;
/// A whole number of records, so that a full pipe does not end with a tiny one.
const MAX_SPLICE_LEN: usize = PIPE_SIZE - PIPE_SIZE % MAX_PAYLOAD;
/// Bounds kernel memory to 16 MiB per thread. A stream that gets no pipe falls back to copying.
const MAX_PIPES_PER_THREAD: usize = 64;
/// Process-wide pipe limit. The descriptor budget reserves an eighth of `RLIMIT_NOFILE` for miscellaneous use, and
/// pipes may take a quarter of that regardless of the thread count.
static MAX_PIPES: LazyLock<usize> = LazyLock::new(|| {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    usize::try_from(limit / (8 * 4 * 2)).unwrap_or(usize::MAX)
});
static OPEN_PIPES: AtomicUsize = AtomicUsize::new(0);

/// A pipe and its fill level. On drop it returns to the thread's pool if empty, and is closed otherwise.
pub(super) struct Pipe {
    fds: Option<PipeFds>,
    len: usize,
}

struct PipeFds {
    read: OwnedFd,
    write: OwnedFd,
    _reservation: PipeReservation,
}

/// A reservation against the process-wide pipe limit.
struct PipeReservation;

/// A thread's idle pipes, and its total number of pipes.
#[derive(Default)]
struct PipePool {
    free: Vec<PipeFds>,
    total: usize,
}

thread_local! {
    static PIPES: RefCell<PipePool> = RefCell::default();
}

/// Returns whether data can be spliced from `from` to `to`.
pub(super) fn can_splice(from: &Stream, to: &Stream) -> bool {
    match (from, to) {
        (Stream::Tcp(_) | Stream::Dialled(..), Stream::Guest(..)) => true,
        (Stream::Guest(guest, _), Stream::Tcp(_) | Stream::Dialled(..)) => {
            matches!(&**guest, Channel::Raw(unix) if unix.is_splice_source())
        }
        _ => false,
    }
}

impl Pipe {
    /// Acquires an empty pipe. Returns `None` if a limit is reached or the kernel denies a pipe of this size.
    fn acquire() -> Option<Self> {
        let fds = PIPES.with_borrow_mut(|pipes| {
            if let Some(free) = pipes.free.pop() {
                return Some(free);
            }
            if pipes.total >= MAX_PIPES_PER_THREAD {
                return None;
            }

            let created = PipeFds::new().ok()?;
            pipes.total += 1;
            Some(created)
        })?;
        Some(Self { fds: Some(fds), len: 0 })
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Moves the available data from a source that passed [`can_splice`] into a pipe.
    ///
    /// Returns `None` if there is no pipe or no data. The caller must then read, because `splice` stops at TCP urgent
    /// data and reports that as EOF or `EAGAIN`.
    pub(super) fn poll_fill(cx: &mut Context<'_>, from: &Stream) -> Poll<io::Result<Option<Self>>> {
        ready!(memory::poll_budget(cx))?;
        let (readiness, source) = match from {
            Stream::Tcp(tcp) | Stream::Dialled(tcp, ..) => (tcp.poll_read_ready(cx), tcp.as_fd()),
            Stream::Guest(guest, _) => (guest.get_ref().poll_read_ready(cx), guest.get_ref().as_fd()),
            _ => return Poll::Ready(Ok(None)),
        };

        ready!(readiness)?;
        let Some(mut pipe) = Self::acquire() else { return Poll::Ready(Ok(None)) };
        pipe.len = match splice_nonblocking(source, &pipe.fds().write, MAX_SPLICE_LEN) {
            Err(error) if is_transient(&error) => 0,
            result => result?,
        };

        Poll::Ready(Ok((pipe.len > 0).then_some(pipe)))
    }

    /// Moves bytes from the pipe to `to` and returns their number.
    pub(super) fn poll_drain(&mut self, cx: &mut Context<'_>, to: &mut Stream) -> Poll<io::Result<usize>> {
        let pipe = &self.fds().read;
        let poll_unix = |cx: &mut Context<'_>, unix: &UnixStream, len| {
            poll_io(cx, |cx| unix.poll_write_ready(cx), || unix.try_write_with(|| splice_nonblocking(pipe, unix, len)))
        };
        let drained = match to {
            Stream::Tcp(tcp) | Stream::Dialled(tcp, ..) => {
                let try_splice = || tcp.try_io(Interest::WRITABLE, || splice_nonblocking(pipe, &*tcp, self.len));
                ready!(poll_io(cx, |cx| tcp.poll_write_ready(cx), try_splice))?
            }
            Stream::Guest(guest, _) => match &mut **guest {
                Channel::Raw(unix) => ready!(poll_unix(cx, unix, self.len))?,
                Channel::Framed(framed) => {
                    if framed.announced() == 0 {
                        ready!(framed.poll_announce(cx, self.len.min(MAX_PAYLOAD)))?;
                    }
                    ready!(Pin::new(&mut *framed).poll_flush(cx))?;
                    let drained = ready!(poll_unix(cx, framed.get_ref(), framed.announced()))?;
                    framed.advance_announced(drained);
                    drained
                }
            },
            _ => return Poll::Ready(Err(io::ErrorKind::Unsupported.into())),
        };

        if drained == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }

        self.len -= drained;
        Poll::Ready(Ok(drained))
    }

    fn fds(&self) -> &PipeFds {
        self.fds.as_ref().expect("present until drop")
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let Some(fds) = self.fds.take() else { return };
        // Fails only during thread exit, which closes all of the thread's pipes.
        let _ = PIPES.try_with(|pipes| {
            let mut pipes = pipes.borrow_mut();
            if self.len == 0 {
                pipes.free.push(fds);
            } else {
                pipes.total -= 1;
            }
        });
    }
}

impl PipeFds {
    /// Creates a pipe. `F_SETPIPE_SZ` fails above the soft limit for pipe memory, and the stream then falls back to
    /// copying.
    fn new() -> io::Result<Self> {
        let reservation = PipeReservation::acquire().ok_or(io::ErrorKind::QuotaExceeded)?;
        let (read, write) = pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)?;
        fcntl(&write, FcntlArg::F_SETPIPE_SZ(PIPE_SIZE as i32))?;
        Ok(Self { read, write, _reservation: reservation })
    }
}

impl PipeReservation {
    fn acquire() -> Option<Self> {
        let increment = |open| (open < *MAX_PIPES).then_some(open + 1);
        OPEN_PIPES.fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment).ok().map(|_| Self)
    }
}

impl Drop for PipeReservation {
    fn drop(&mut self) {
        OPEN_PIPES.fetch_sub(1, Ordering::Relaxed);
    }
}

fn splice_nonblocking(from: impl AsFd, to: impl AsFd, max_len: usize) -> io::Result<usize> {
    let flags = SpliceFFlags::SPLICE_F_MOVE | SpliceFFlags::SPLICE_F_NONBLOCK;
    Ok(splice(from, None, to, None, max_len, flags)?)
}

/// Retries `io` until it completes or must wait for readiness.
fn poll_io(
    cx: &mut Context<'_>,
    ready: impl Fn(&mut Context<'_>) -> Poll<io::Result<()>>,
    io: impl Fn() -> io::Result<usize>,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(ready(cx))?;
        match io() {
            Err(error) if is_transient(&error) => {}
            result => return Poll::Ready(result),
        }
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use nova_daemon::guest::GuestStream;
    use nova_daemon::net::unix::UnixListener;
    use nova_proto::frame::Framing;
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::endpoint::table::tests::endpoint;
    use crate::proxy::copy::copy_bidirectional;
    use crate::proxy::copy::stream::tests::{copy_limits, tcp_pair};

    fn guest(unix: UnixStream, is_framed: bool) -> Stream {
        Stream::Guest(
            Box::new(Channel::new(unix, Framing::records_if(is_framed))),
            endpoint("a", "10.0.0.1", 3).link_from_guest(),
        )
    }

    async fn guest_pair(is_framed: bool) -> (GuestStream, Stream) {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("s")).unwrap();
        let app = UnixStream::connect(dir.path().join("s")).await.unwrap();
        (Channel::new(app, Framing::records_if(is_framed)), guest(listener.accept().await.unwrap(), is_framed))
    }

    /// Sends `data` and returns the bytes that arrive until EOF.
    async fn exchange(stream: impl AsyncRead + AsyncWrite, data: &[u8]) -> Vec<u8> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut received = Vec::new();

        let send = async {
            writer.write_all(data).await?;
            writer.shutdown().await
        };

        tokio::try_join!(send, reader.read_to_end(&mut received)).unwrap();
        received
    }

    #[tokio::test]
    async fn splices_bulk_data_intact() {
        let data: Vec<u8> = (0..251).cycle().take(8 * PIPE_SIZE).collect();
        for is_framed in [false, true] {
            let (app, caller) = guest_pair(is_framed).await;
            let (callee, server) = tcp_pair().await;
            let copy = copy_bidirectional(caller.into(), Stream::Tcp(callee).into(), copy_limits(), pending());
            let (outcome, down, up) = tokio::join!(copy, exchange(app, &data), exchange(server, &data));
            assert!(down == data && up == data);
            assert_eq!([outcome.from_caller, outcome.to_caller], [data.len() as u64; 2]);
            assert!(!PIPES.take().free.is_empty(), "no pipe was used");
        }
    }

    #[tokio::test]
    async fn urgent_byte_does_not_truncate() {
        let (app, caller) = guest_pair(false).await;
        let (callee, mut server) = tcp_pair().await;
        server.write_all(&vec![7; 20_000]).await.unwrap();
        socket2::SockRef::from(&server).send_out_of_band(b"!").unwrap();
        server.write_all(b"end").await.unwrap();
        server.shutdown().await.unwrap();
        let copy = copy_bidirectional(caller.into(), Stream::Tcp(callee).into(), copy_limits(), pending());
        assert!(tokio::join!(copy, exchange(app, b"")).1.ends_with(b"end"));
    }

    #[tokio::test]
    async fn never_splices_from_exposed_socket() {
        let (exposed, _peer) = tokio::net::UnixStream::pair().unwrap();
        let exposed = UnixStream::new(OwnedFd::from(exposed.into_std().unwrap()).into()).unwrap();
        assert!(!can_splice(&guest(exposed, false), &Stream::Tcp(tcp_pair().await.0)));
    }
}
