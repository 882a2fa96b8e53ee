//! All `unsafe` code in this crate. Each block documents the invariant that it relies on.
#![allow(unsafe_code, reason = "required for raw descriptors and memory pages; see each SAFETY comment")]

mod memory;
mod socket;
mod tcp;

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

pub use self::memory::SecretBytes;
pub(crate) use self::socket::recv_without_descriptors;
pub use self::socket::{Socket, unix_socket};
pub use self::tcp::{TcpInfo, tcp_info};

/// Takes ownership of a descriptor that was inherited from the parent process and is specified by number in the
/// configuration.
///
/// # Errors
/// Fails if `fd` is a standard stream or is not open.
pub fn take_inherited_fd(fd: RawFd) -> io::Result<OwnedFd> {
    if fd <= 2 {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "an inherited descriptor must be 3 or more"));
    }

    // SAFETY: the descriptor is borrowed only for this call, which fails with EBADF if it is not open.
    fcntl(unsafe { BorrowedFd::borrow_raw(fd) }, FcntlArg::F_GETFD)?;

    // SAFETY: the descriptor is open (checked above) and has no other owner in this process: it was inherited, and the
    // configuration lists each inherited descriptor once and is read at startup, before anything else is opened.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns `true` if a connect failed for lack of descriptors, memory or Unix socket backlog.
///
/// These errors are usually transient and do not indicate that the peer is down.
pub fn is_resource_exhausted(error: &io::Error) -> bool {
    use nix::libc::{EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOMEM};
    error.raw_os_error().is_some_and(|code| [EMFILE, ENFILE, ENOMEM, ENOBUFS, EAGAIN].contains(&code))
}

/// Returns the number of bytes written to a TCP socket that the peer has not acknowledged (`TIOCOUTQ`).
pub fn unacked_bytes(socket: BorrowedFd<'_>) -> u32 {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the kernel writes one `c_int` to a local that outlives the call. On failure it stays zero.
    let _ = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes.unsigned_abs()
}

/// Registers a descriptor with the current Tokio runtime.
pub fn register(fd: OwnedFd) -> io::Result<tokio::io::unix::AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` refers to one open descriptor for its whole lifetime, and the `AsyncFd` owns it, so it
    // cannot be closed or replaced while it is registered.
    unsafe { tokio::io::unix::AsyncFd::register(fd) }.map_err(io::Error::from)
}

/// Pins glibc's `M_TRIM_THRESHOLD` so that freed memory is returned to the kernel promptly. Call this before spawning
/// threads.
///
/// By default glibc raises the threshold, up to 64 MiB, once a large buffer is freed, so memory from a burst of slow
/// readers would never be released.
pub fn pin_trim_threshold() {
    #[cfg(target_env = "gnu")]
    {
        /// glibc's default. Setting it explicitly disables the dynamic adjustment.
        const TRIM_THRESHOLD: libc::c_int = 128 * 1024;
        // SAFETY: this only sets an allocator parameter, and no other thread exists yet to read it. A failure changes
        // nothing.
        unsafe { libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD) };
    }
}

/// Returns all free pages to the kernel, including those between live blocks. May block allocations on other threads
/// for a few milliseconds.
pub fn trim_memory() {
    #[cfg(target_env = "gnu")]
    {
        // SAFETY: `malloc_trim` releases only unused pages and takes the allocator's own locks.
        unsafe { libc::malloc_trim(0) };
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use nova_testkit::memcheck;

    use super::*;

    #[test]
    fn new_connection_has_no_backlog() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();

        assert_eq!(tcp_info(stream.as_fd()).unwrap().segments_in_flight, 0);
        assert_eq!(unacked_bytes(stream.as_fd()), 0);
    }

    #[test]
    fn closes_exposed_socket() {
        let (socket, mut peer) = UnixStream::pair().unwrap();
        let socket = Socket::from(OwnedFd::from(socket));
        assert!(socket.is_exposed());

        drop(socket);
        assert_eq!(peer.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    #[ignore = "memcheck: needs Valgrind"]
    fn passes_memcheck() {
        memcheck::check_tests(&["sys::", "guest::hybrid::"]).assert_clean();
    }
}
