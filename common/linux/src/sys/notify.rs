//! Bindings for seccomp user notification (`seccomp_unotify(2)`).

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::libc::{self, c_int};

/// The native architecture, `AUDIT_ARCH_X86_64`.
#[cfg(target_arch = "x86_64")]
pub const ARCH: u32 = 0xc000_003e;
/// The native architecture, `AUDIT_ARCH_AARCH64`.
#[cfg(target_arch = "aarch64")]
pub const ARCH: u32 = 0xc000_00b7;

/// `SECCOMP_USER_NOTIF_FLAG_CONTINUE`
const FLAG_CONTINUE: u32 = 1;

/// A syscall that is blocked until the forwarder responds.
#[derive(Debug, Clone, Copy)]
pub struct Notification {
    /// Notification ID assigned by the kernel.
    pub id: u64,
    /// ID of the calling thread, or 0 if it is not visible in this PID namespace.
    pub thread: u32,
    /// `AUDIT_ARCH_*`
    pub arch: u32,
    /// Syscall number on `arch`.
    pub number: u32,
    /// Raw syscall arguments.
    pub registers: [u64; 6],
}

/// A blocking seccomp listener, whose owner performs each syscall on behalf of the caller.
#[derive(Debug)]
pub struct NotificationListener {
    fd: OwnedFd,
    size: NotificationSize,
}

impl NotificationListener {
    /// Wraps the descriptor that `seccomp(2)` has returned.
    pub fn new(fd: OwnedFd) -> io::Result<Self> {
        Ok(Self { fd, size: notification_size()? })
    }

    /// Waits for the next syscall.
    pub fn receive(&self) -> io::Result<Notification> {
        loop {
            match receive(self.fd.as_fd(), self.size) {
                Err(Errno::ENOENT | Errno::EINTR) => {}
                result => return Ok(result?),
            }
        }
    }

    /// Returns whether `call` is still blocked, and its thread ID therefore valid.
    pub fn is_waiting(&self, call: &Notification) -> bool {
        is_waiting(self.fd.as_fd(), call.id)
    }

    /// Makes `call` return `result` without running, unless it has been interrupted.
    pub fn finish(&self, call: &Notification, result: io::Result<()>) {
        let errno = result.err().map_or(0, |error| error.raw_os_error().unwrap_or(libc::EPERM));
        let _ = send(self.fd.as_fd(), libc::seccomp_notif_resp { id: call.id, val: 0, error: -errno, flags: 0 });
    }
}

/// The readiness of a seccomp listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerState {
    /// A notification is pending, so [`receive`] will not block.
    Pending,
    /// No notification is pending.
    Idle,
    /// No process uses the filter any more.
    Closed,
}

/// Polls the listener without blocking.
pub fn poll_state(listener: BorrowedFd<'_>) -> nix::Result<ListenerState> {
    let mut pollfd = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer refers to exactly one valid `pollfd`, matching the count of 1.
    Errno::result(unsafe { libc::poll(&raw mut pollfd, 1, 0) })?;

    Ok(match pollfd.revents {
        0 => ListenerState::Idle,
        events if events & libc::POLLIN != 0 => ListenerState::Pending,
        _ => ListenerState::Closed,
    })
}

/// The size of a notification in bytes. The field is private, because the kernel would overflow a smaller buffer.
#[derive(Debug, Clone, Copy)]
pub struct NotificationSize(usize);

/// Returns the buffer size needed for a notification on this kernel. Fails if the kernel lacks seccomp user
/// notification.
pub fn notification_size() -> nix::Result<NotificationSize> {
    let mut sizes = libc::seccomp_notif_sizes { seccomp_notif: 0, seccomp_notif_resp: 0, seccomp_data: 0 };
    // SAFETY: `sizes` is valid for writes of one `seccomp_notif_sizes`.
    let ret = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_GET_NOTIF_SIZES, 0, &raw mut sizes) };
    Errno::result(ret)?;
    Ok(NotificationSize(usize::from(sizes.seccomp_notif).max(size_of::<libc::seccomp_notif>())))
}

/// Receives the next notification.
///
/// `ENOENT` and `EINTR` mean that the syscall was interrupted. The listener remains usable.
pub fn receive(listener: BorrowedFd<'_>, size: NotificationSize) -> nix::Result<Notification> {
    // The kernel requires a zeroed buffer. `u64` elements provide the alignment.
    let mut buffer = vec![0_u64; size.0.div_ceil(size_of::<u64>())];
    // SAFETY: the buffer is at least as large as the notification size that the kernel reported.
    let ret = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, buffer.as_mut_ptr()) };
    Errno::result(ret)?;

    // SAFETY: `notification_size` is at least `size_of::<seccomp_notif>()`, the buffer is suitably aligned, and every
    // bit pattern is valid for the type.
    let notification = unsafe { buffer.as_ptr().cast::<libc::seccomp_notif>().read() };
    let data = notification.data;
    Ok(Notification {
        id: notification.id,
        thread: notification.pid,
        arch: data.arch,
        number: data.nr.cast_unsigned(),
        registers: data.args,
    })
}

/// Returns whether the syscall is still blocked. Data read from its thread can be trusted only if this holds
/// afterwards, since thread IDs are reused.
pub fn is_waiting(listener: BorrowedFd<'_>, id: u64) -> bool {
    // SAFETY: `id` is valid for reads of one `u64` and outlives the call.
    let ret = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw const id) };
    ret == 0
}

/// Continues the syscall if `errno` is 0, and otherwise fails it with `errno`. Returns `ENOENT` if it is no longer
/// blocked.
pub fn respond(listener: BorrowedFd<'_>, id: u64, errno: u16) -> nix::Result<()> {
    let flags = if errno == 0 { FLAG_CONTINUE } else { 0 };
    send(listener, libc::seccomp_notif_resp { id, val: 0, error: -c_int::from(errno), flags })
}

fn send(listener: BorrowedFd<'_>, mut response: libc::seccomp_notif_resp) -> nix::Result<()> {
    // SAFETY: the pointer refers to a valid `seccomp_notif_resp` that outlives the call.
    let ret = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    Errno::result(ret).map(drop)
}
