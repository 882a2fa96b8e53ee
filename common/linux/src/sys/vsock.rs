//! Options of `AF_VSOCK` sockets.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::libc;

/// Kernel buffer size of a connection, in bytes, equal to one read of the copy loops. With the kernel's default of
/// 256 KiB, 4,096 unread connections could pin 1 GiB.
const BUFFER_SIZE: u64 = 64 * 1024;
/// From `linux/vm_sockets.h`. The option level is `AF_VSOCK`.
const SO_VM_SOCKETS_BUFFER_SIZE: libc::c_int = 0;

/// Limits the unread data that the kernel buffers for `socket` to 64 KiB. Accepted connections inherit the listener's
/// limit.
///
/// # Errors
/// Fails if the socket is not an `AF_VSOCK` stream.
pub fn shrink_buffer(socket: impl AsFd) -> io::Result<()> {
    let fd = socket.as_fd().as_raw_fd();
    let size = BUFFER_SIZE;
    let value = &raw const size;
    let length = size_of::<u64>() as libc::socklen_t;

    // SAFETY: the pointer refers to a `u64` that outlives the call, and the length is its size.
    let result = unsafe { libc::setsockopt(fd, libc::AF_VSOCK, SO_VM_SOCKETS_BUFFER_SIZE, value.cast(), length) };
    Errno::result(result)?;
    Ok(())
}
