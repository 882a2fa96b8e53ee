//! Long streams from TCP to a guest go through a pipe of the kernel's: their bytes are never copied into this process, which
//! takes a fraction of the CPU. In the other direction a pipe costs more than it spares (measured), and TLS needs the bytes.
//!
//! A pipe is taken when a read has filled a whole buffer, and given back when the source has nothing more at the moment; so a
//! tunnel in which little is said, or nothing, holds none.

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

/// Size of a pipe in bytes: four buffers of the copy; more gains nothing.
const PIPE_SIZE: usize = 256 * 1024;
/// Most pipes of a thread; a stream without one is copied. This bounds what the kernel holds for us: 16 MiB a thread.
const MAX_PIPES_PER_THREAD: usize = 64;
/// Most pipes of the process. Their descriptors come out of the eighth of `state::budget` that is for everything else:
/// a quarter of it at most, however many threads there are.
static MAX_PIPES: LazyLock<usize> = LazyLock::new(|| {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    usize::try_from(limit / (8 * 4 * 2)).unwrap_or(usize::MAX)
});
static OPEN_PIPES: AtomicUsize = AtomicUsize::new(0);

/// A pipe, and how much is in it. Dropped empty it goes back to its thread, else it is closed.
pub(super) struct Pipe {
    fds: Option<PipeFds>,
    len: usize,
    /// For a guest with records: the head of the record that these bytes belong to was written.
    is_announced: bool,
}

struct PipeFds {
    read: OwnedFd,
    write: OwnedFd,
    _reservation: PipeReservation,
}

/// A pipe's place among those of the process.
struct PipeReservation;

/// The pipes of a thread that nobody uses, and how many there are together.
#[derive(Default)]
struct PipePool {
    free: Vec<PipeFds>,
    total: usize,
}

thread_local! {
    static PIPES: RefCell<PipePool> = RefCell::default();
}

/// Whether bytes may go this way without passing through this process.
pub(super) fn can_splice(from: &Stream, to: &Stream) -> bool {
    matches!((from, to), (Stream::Tcp(_) | Stream::Dialled(..), Stream::Guest(..)))
}

impl Pipe {
    /// An empty pipe, unless this thread has as many as it may, or the system gives none of this size.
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

    /// Whether nothing is in it.
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Fills an empty pipe with what the source has now. Returns how much that is, 0 at the source's end.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>, from: &Stream, to: &Stream) -> Poll<io::Result<usize>> {
        let (Stream::Tcp(tcp) | Stream::Dialled(tcp, _), Some(fds)) = (from, &self.fds) else {
            return Poll::Ready(Err(io::ErrorKind::Unsupported.into()));
        };
        let is_framed = matches!(to, Stream::Guest(guest, _) if matches!(**guest, Channel::Framed(_)));
        let max_len = if is_framed { MAX_PAYLOAD } else { PIPE_SIZE };
        let try_splice = || tcp.try_io(Interest::READABLE, || splice_nonblocking(tcp, &fds.write, max_len));
        self.len = ready!(poll_io(cx, |cx| tcp.poll_read_ready(cx), try_splice))?;
        self.is_announced = !is_framed;
        Poll::Ready(Ok(self.len))
    }

    /// Moves bytes from the pipe to the guest. Returns how many.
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
        // Fails only when the thread ends, and its pipes with it.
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
    /// Fails above the system's soft limit for pipes, where none of this size is given: then the stream is copied.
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

/// Repeats `io` until it is done or has to wait.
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
