//! Sockets whose peer cannot block the owning thread by passing file descriptors.
//!
//! The thread that drops the last reference to an in-flight descriptor runs its `close`, and the sender controls how
//! long that takes, for example with `SO_LINGER`. A plain `read` drops such references, and so does closing a socket or
//! listener with unread data.
//!
//! Since Linux 6.16, clearing `SO_PASSRIGHTS` makes a socket reject descriptors. A Unix socket without that protection
//! is *exposed*: every read peeks first and fails instead of consuming a descriptor, and the socket is closed on a
//! background thread.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::{mem, ptr, thread};

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use rustix::net::sockopt::{set_socket_oobinline, socket_domain};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvFlags, ReturnFlags, SocketFlags, SocketType, recvmsg, socket_with,
};
use tokio::io::unix::AsyncFd;

/// From `asm-generic/socket.h`.
const SO_PASSRIGHTS: libc::c_int = 83;
/// More than one, because a signal does not shorten every `close`: some wait for an RCU grace period.
const CLOSER_THREADS: usize = 4;
/// How long a `close` may block before it is interrupted. An ordinary one takes a few microseconds.
const CLOSE_TIMEOUT_NS: libc::c_long = 100_000;

/// The queue of the closer threads. They start on first use, which is after privileges have been dropped.
static CLOSER: LazyLock<Sender<OwnedFd>> = LazyLock::new(start_closers);

/// Creates a non-blocking Unix socket that rejects passed descriptors if the kernel supports that. Accepted connections
/// inherit the setting.
///
/// Convert it into a [`Socket`] before reading from it or closing it.
pub fn unix_socket(kind: SocketType) -> rustix::io::Result<OwnedFd> {
    let socket = socket_with(AddressFamily::UNIX, kind, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
    let off: libc::c_int = 0;
    let length = size_of_val(&off) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes from a local. A failure leaves the socket exposed, which `Socket` handles.
    unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, SO_PASSRIGHTS, (&raw const off).cast(), length) };
    Ok(socket)
}

/// A socket or listener of any family that can be read and dropped without blocking.
#[derive(Debug)]
pub struct Socket {
    /// `None` only during drop.
    fd: Option<OwnedFd>,
    is_exposed: bool,
}

impl Socket {
    /// Registers the socket with the current runtime.
    pub fn register(self) -> io::Result<AsyncFd<Self>> {
        // SAFETY: a `Socket` keeps the same open descriptor until it is dropped, and the `AsyncFd` owns it.
        unsafe { AsyncFd::register(self) }.map_err(io::Error::from)
    }

    /// Receives data without blocking and returns its length.
    ///
    /// # Errors
    /// Returns errors from recvmsg(2), or [`io::ErrorKind::InvalidData`] if the peer attached a descriptor.
    pub fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        recv_without_descriptors(self.as_fd(), buffer)
    }

    /// Returns `true` if the peer can pass descriptors.
    pub(crate) fn is_exposed(&self) -> bool {
        self.is_exposed
    }
}

/// Implements [`Socket::recv`].
pub(crate) fn recv_without_descriptors(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    let recv = |buffer: &mut [u8], flags| {
        recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut RecvAncillaryBuffer::default(), flags)
    };
    // A peek leaves the references in the queue. Without a control buffer, descriptors are reported as `MSG_CTRUNC`.
    let peeked = recv(buffer, RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    if peeked.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer passed a file descriptor"));
    }

    // Even an empty read detaches the descriptors of a message that arrived after the peek.
    if peeked.bytes == 0 {
        return Ok(0);
    }

    Ok(recv(&mut buffer[..peeked.bytes], RecvFlags::DONTWAIT)?.bytes)
}

fn accepts_descriptors(socket: BorrowedFd<'_>) -> bool {
    let mut value: libc::c_int = 1;
    let mut length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to a local. On failure the value is unchanged.
    unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, SO_PASSRIGHTS, (&raw mut value).cast(), &raw mut length)
    };
    value != 0 && socket_domain(socket) == Ok(AddressFamily::UNIX)
}

fn start_closers() -> Sender<OwnedFd> {
    let (sender, receiver) = mpsc::channel();
    let receiver = Arc::new(Mutex::new(receiver));
    for _ in 0..CLOSER_THREADS {
        let receiver = Arc::clone(&receiver);
        if let Err(error) = thread::Builder::new().name("closer".to_owned()).spawn(move || close_all(&receiver)) {
            tracing::warn!(%error, "failed to start a thread that closes sockets");
        }
    }

    sender
}

fn close_all(queue: &Mutex<Receiver<OwnedFd>>) {
    let timer = Interrupter::new().inspect_err(|error| tracing::warn!(%error, "failed to create a timer for close(2)"));
    let interrupt_every = |nanoseconds| {
        if let Ok(timer) = &timer {
            timer.set_interval(nanoseconds);
        }
    };

    loop {
        let Ok(socket) = queue.lock().unwrap_or_else(PoisonError::into_inner).recv() else { return };
        interrupt_every(CLOSE_TIMEOUT_NS);
        drop(socket);
        interrupt_every(0);
    }
}

/// A timer that sends SIGURG to the thread that created it. A pending signal ends the wait of `SO_LINGER`.
struct Interrupter(libc::timer_t);

impl Interrupter {
    fn new() -> nix::Result<Self> {
        extern "C" fn ignore(_: libc::c_int) {}

        // A signal without a handler would be discarded instead of becoming pending.
        let action = SigAction::new(SigHandler::Handler(ignore), SaFlags::SA_RESTART, SigSet::empty());
        // SAFETY: the handler does nothing, and nothing else in our programs uses SIGURG.
        unsafe { sigaction(Signal::SIGURG, &action) }?;
        SigSet::from(Signal::SIGURG).thread_unblock()?;

        // SAFETY: `sigevent` holds only integers and pointers, for which zero is valid.
        let mut event: libc::sigevent = unsafe { mem::zeroed() };
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_signo = libc::SIGURG;
        event.sigev_notify_thread_id = nix::unistd::gettid().as_raw();
        let mut timer = ptr::null_mut();

        // SAFETY: both pointers refer to locals that outlive the call.
        Errno::result(unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) })?;
        Ok(Self(timer))
    }

    /// Fires repeatedly, since the first signal may arrive before `close` starts. Zero stops the timer.
    fn set_interval(&self, nanoseconds: libc::c_long) {
        let interval = libc::timespec { tv_sec: 0, tv_nsec: nanoseconds };
        let setting = libc::itimerspec { it_interval: interval, it_value: interval };
        // SAFETY: the timer came from `timer_create` and is never deleted; `setting` outlives the call.
        unsafe { libc::timer_settime(self.0, 0, &raw const setting, ptr::null_mut()) };
    }
}

impl From<OwnedFd> for Socket {
    fn from(fd: OwnedFd) -> Self {
        let is_exposed = accepts_descriptors(fd.as_fd());
        if is_exposed {
            // Otherwise a read discards an out-of-band byte, and its descriptors, which the peek did not report.
            let _ = set_socket_oobinline(&fd, true);
        }
        Self { fd: Some(fd), is_exposed }
    }
}

impl From<Socket> for OwnedFd {
    fn from(mut socket: Socket) -> Self {
        socket.fd.take().expect("present until drop")
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_ref().expect("present until drop").as_fd()
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(fd) = self.fd.take()
            && self.is_exposed
        {
            // Fails only if no thread could be started; the socket is then closed here.
            let _ = CLOSER.send(fd);
        }
    }
}
