//! Zero-copy forwarding of bulk TCP data to a guest with `splice(2)`, at a fraction of the CPU cost of copying. In the
//! opposite direction a pipe was measured to cost more than it saves, and TLS needs the bytes in user space.
//!
//! A pipe is acquired when a read fills the whole buffer and released as soon as the source would block, so idle and
//! low-volume tunnels hold none.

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
use nova_proto::frame::MAX_PAYLOAD;
use nova_proto::framed::Channel;
use tokio::io::{AsyncWrite, Interest};

use crate::net::stream::Stream;

/// Pipe capacity in bytes, four times the copy buffer. Larger pipes are no faster.
const PIPE_SIZE: usize = 256 * 1024;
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
    /// For framed guest channels, whether the frame header for the buffered bytes has been written.
    is_announced: bool,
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
    matches!((from, to), (Stream::Tcp(_) | Stream::Dialled(..), Stream::Guest(..)))
}

impl Pipe {
    /// Acquires an empty pipe. Returns `None` if a limit is reached or the kernel denies a pipe of this size.
    pub(super) fn acquire() -> Option<Self> {
        let fds = PIPES.with_borrow_mut(|pipes| {
            if let Some(free) = pipes.free.pop() {
                return Some(free);
            }
            let created = (pipes.total < MAX_PIPES_PER_THREAD).then(|| PipeFds::new().ok()).flatten()?;
            pipes.total += 1;
            Some(created)
        })?;
        Some(Self { fds: Some(fds), len: 0, is_announced: false })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Fills the empty pipe from the source. Returns the number of bytes moved, or 0 at EOF.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>, from: &Stream, to: &Stream) -> Poll<io::Result<usize>> {
        let (Stream::Tcp(tcp) | Stream::Dialled(tcp, ..), Some(fds)) = (from, &self.fds) else {
            return Poll::Ready(Err(io::ErrorKind::Unsupported.into()));
        };
        let is_framed = matches!(to, Stream::Guest(guest, _) if matches!(**guest, Channel::Framed(_)));
        let max_len = if is_framed { MAX_PAYLOAD } else { PIPE_SIZE };
        let try_splice = || tcp.try_io(Interest::READABLE, || splice_nonblocking(tcp, &fds.write, max_len));
        self.len = ready!(poll_io(cx, |cx| tcp.poll_read_ready(cx), try_splice))?;
        self.is_announced = !is_framed;
        Poll::Ready(Ok(self.len))
    }

    /// Moves bytes from the pipe to the guest and returns their number.
    pub(super) fn poll_drain(&mut self, cx: &mut Context<'_>, to: &mut Stream) -> Poll<io::Result<usize>> {
        let (Stream::Guest(guest, _), Some(fds)) = (to, &self.fds) else {
            return Poll::Ready(Err(io::ErrorKind::Unsupported.into()));
        };
        let unix = match &mut **guest {
            Channel::Raw(unix) => &*unix,
            Channel::Framed(framed) => {
                if !self.is_announced {
                    ready!(framed.poll_announce(cx, self.len))?;
                    self.is_announced = true;
                }
                ready!(Pin::new(&mut *framed).poll_flush(cx))?;
                framed.get_ref()
            }
        };
        let len = self.len;
        let try_splice = || unix.try_write_with(|| splice_nonblocking(&fds.read, unix, len));
        let drained = ready!(poll_io(cx, |cx| unix.poll_write_ready(cx), try_splice))?;
        if drained == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.len -= drained;
        if let Channel::Framed(framed) = &mut **guest {
            framed.advance_announced(drained);
        }
        Poll::Ready(Ok(drained))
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
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            result => return Poll::Ready(result),
        }
    }
}
