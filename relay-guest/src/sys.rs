//! The home of `unsafe` in this crate, beside `shim/sys`. Each block says which invariant it needs and who keeps it.
#![allow(
    unsafe_code,
    reason = "tun devices, registered descriptors, priorities and a new option of sockets need it; see each block"
)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::libc::{self, c_char, c_int, c_short, socklen_t};

/// `SO_PASSRIGHTS`
const PASS_RIGHTS: c_int = 83;

nix::ioctl_write_ptr_bad!(
    /// Of `linux/if_tun.h`: makes the descriptor that of a device.
    tun_set_iff,
    nix::request_code_write!(b'T', 202, size_of::<libc::c_int>()),
    libc::ifreq
);
nix::ioctl_write_int_bad!(
    /// The one user, beside the machine's root, who may attach to the device.
    tun_set_owner,
    nix::request_code_write!(b'T', 204, size_of::<libc::c_int>())
);

/// Lets this thread run before all ordinary ones, with the lowest real-time priority. It keeps that when it becomes another program;
/// threads and processes that it starts are ordinary.
///
/// # Errors
/// When it has neither this priority nor CAP_SYS_NICE, or its control group has no real-time budget.
pub(crate) fn set_realtime_priority() -> io::Result<()> {
    let (policy, priority): (c_int, c_int) = (libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK, 1);
    // SAFETY: the kernel reads its `sched_param`, which is this one number.
    let ret = unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const priority) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes the descriptor of `/dev/net/tun` that of a new tun device `name` without packet information. The device goes with
/// the last descriptor.
///
/// # Errors
/// When the caller may not, the name is too long or taken.
pub(crate) fn attach_tun(file: &OwnedFd, name: &str, owner: Option<u32>) -> io::Result<()> {
    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_TUN_EXCL;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_flags: c_short::from_ne_bytes(u16::try_from(flags).map_err(io::Error::other)?.to_ne_bytes()),
        },
    };
    if name.len() >= libc::IFNAMSIZ {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    for (dst, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *dst = c_char::from_ne_bytes([byte]);
    }
    // SAFETY: the kernel reads and writes one `ifreq`, which is ours and whole; the name ends in zero, checked above.
    unsafe { tun_set_iff(file.as_raw_fd(), &raw const request) }?;
    if let Some(owner) = owner {
        // SAFETY: takes a number and touches no memory of ours.
        unsafe { tun_set_owner(file.as_raw_fd(), owner.cast_signed()) }?;
    }
    Ok(())
}

/// Lets nobody pass descriptors over a Unix socket, nor over what it accepts from now on. Whoever reads bytes that come with a descriptor
/// closes it, also if he never asked for it, and the sender can make that take as long as he likes. Kernels before 6.16 cannot refuse them.
pub(crate) fn disable_fd_passing(socket: BorrowedFd<'_>) {
    set_pass_rights(socket, 0);
}

/// Takes that back, for this socket alone.
pub(crate) fn enable_fd_passing(socket: BorrowedFd<'_>) {
    set_pass_rights(socket, 1);
}

fn set_pass_rights(socket: BorrowedFd<'_>, value: c_int) {
    let (value, length): (*const c_int, socklen_t) = (&raw const value, 4);
    // SAFETY: the kernel reads one number of this length, which lives until the call ends.
    let _ = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, PASS_RIGHTS, value.cast(), length) };
}

/// How much of what was written to a TCP connection its other end has not acknowledged yet.
pub(crate) fn unacked_bytes(socket: BorrowedFd<'_>) -> u32 {
    let mut bytes: c_int = 0;
    // SAFETY: the kernel writes one number into a local that lives until the call returns. A failure leaves it as it is.
    let _ = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes.unsigned_abs()
}

/// Registers a descriptor with the current runtime.
///
/// # Errors
/// Those of epoll.
pub(crate) fn register(fd: OwnedFd) -> io::Result<tokio::io::unix::AsyncFd<OwnedFd>> {
    rustix::io::ioctl_fionbio(fd.as_fd(), true)?;
    // SAFETY: an `OwnedFd` names one open descriptor for as long as it lives, and the `AsyncFd` owns it for all of its own
    // life: it cannot be closed or replaced underneath the registration.
    unsafe { tokio::io::unix::AsyncFd::register(fd) }.map_err(io::Error::from)
}
