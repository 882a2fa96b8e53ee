//! Notifications of calls: how the forwarder hears of a call that waits in the kernel, and answers it.

use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc::{self, c_int};

/// `AUDIT_ARCH_X86_64`: what calls of this program's own architecture say.
#[cfg(target_arch = "x86_64")]
pub(crate) const ARCH: u32 = 0xc000_003e;
/// `AUDIT_ARCH_AARCH64`: what calls of this program's own architecture say.
#[cfg(target_arch = "aarch64")]
pub(crate) const ARCH: u32 = 0xc000_00b7;

/// `SECCOMP_USER_NOTIF_FLAG_CONTINUE`
const FLAG_CONTINUE: u32 = 1;

/// A call that waits for its answer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Notification {
    /// The kernel's name for it.
    pub(crate) id: u64,
    /// Who calls; 0 if this process cannot see that thread.
    pub(crate) thread: u32,
    /// `AUDIT_ARCH_*`
    pub(crate) arch: u32,
    /// Its number on that architecture.
    pub(crate) number: u32,
    /// Its registers.
    pub(crate) registers: [u64; 6],
}

/// What a listener has to say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListenerState {
    /// A call waits: [`receive`] does not block.
    Pending,
    /// Nothing.
    Idle,
    /// Nobody lives under the filter any more.
    Closed,
}

/// Looks whether a call waits.
///
/// # Errors
/// Those of poll(2).
pub(crate) fn poll_state(listener: BorrowedFd<'_>) -> nix::Result<ListenerState> {
    let mut pollfd = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the kernel reads and writes the one entry that it is told of, which is ours; it does not wait.
    Errno::result(unsafe { libc::poll(&raw mut pollfd, 1, 0) })?;
    Ok(match pollfd.revents {
        0 => ListenerState::Idle,
        events if events & libc::POLLIN != 0 => ListenerState::Pending,
        _ => ListenerState::Closed,
    })
}

/// Length of a notification as this kernel writes it.
///
/// # Errors
/// When the kernel has no notifications.
pub(crate) fn notification_size() -> nix::Result<usize> {
    let mut sizes = libc::seccomp_notif_sizes { seccomp_notif: 0, seccomp_notif_resp: 0, seccomp_data: 0 };
    // SAFETY: the kernel writes one `seccomp_notif_sizes`, which is ours.
    let ret = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_GET_NOTIF_SIZES, 0, &raw mut sizes) };
    Errno::result(ret)?;
    Ok(usize::from(sizes.seccomp_notif).max(size_of::<libc::seccomp_notif>()))
}

/// Takes the next call; `length` is that of [`length()`].
///
/// # Errors
/// ENOENT and EINTR: it is gone already, and another may come.
pub(crate) fn receive(listener: BorrowedFd<'_>, size: usize) -> nix::Result<Notification> {
    // Zeroed, as the kernel demands, and aligned for the numbers in it.
    let mut buffer = vec![0_u64; size.div_ceil(size_of::<u64>())];
    // SAFETY: the kernel writes as many bytes as it said that its notifications have, and the buffer has no fewer.
    let ret = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, buffer.as_mut_ptr()) };
    Errno::result(ret)?;
    // SAFETY: `length()` is no less than this structure's; the buffer is aligned for it, and any bytes are a valid value of it.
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

/// Whether the call still waits. Whatever was read of its thread before is the caller's only if it does.
pub(crate) fn is_waiting(listener: BorrowedFd<'_>, id: u64) -> bool {
    // SAFETY: the kernel reads one number, which lives until the call ends.
    let ret = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw const id) };
    ret == 0
}

/// Lets the call go on (0) or fail with an error.
///
/// # Errors
/// ENOENT: it is gone.
pub(crate) fn respond(listener: BorrowedFd<'_>, id: u64, errno: u16) -> nix::Result<()> {
    let flags = if errno == 0 { FLAG_CONTINUE } else { 0 };
    let mut response = libc::seccomp_notif_resp { id, val: 0, error: -c_int::from(errno), flags };
    // SAFETY: the kernel reads one answer, which is ours.
    let ret = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    Errno::result(ret).map(drop)
}
