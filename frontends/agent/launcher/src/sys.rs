//! System calls that have no safe wrapper in our dependencies.
#![allow(unsafe_code, reason = "these calls have no safe wrapper, or take a descriptor that has no owner")]

use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::{io, ptr};

use nix::errno::Errno;
use nix::libc::{self, c_ulong, c_ushort, sock_filter, sock_fprog};

/// Size of one BPF instruction in bytes.
const INSTRUCTION_SIZE: usize = size_of::<sock_filter>();

/// Installs a seccomp filter on the calling thread, inherited across `exec`. Sets `no_new_privs` first, as the kernel
/// requires.
pub(super) fn install_seccomp_filter(program: &[u8]) -> io::Result<()> {
    set_filter(program, 0).map(drop)
}

/// Like [`install_seccomp_filter`], and returns the filter's listener, which is closed on `exec`.
pub(super) fn install_notifying_filter(program: &[u8]) -> io::Result<OwnedFd> {
    let listener = set_filter(program, libc::SECCOMP_FILTER_FLAG_NEW_LISTENER)?;
    // SAFETY: with this flag, the call returns a new descriptor that has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as RawFd) })
}

fn set_filter(program: &[u8], flags: c_ulong) -> io::Result<libc::c_long> {
    nix::sys::prctl::set_no_new_privs()?;

    let (chunks, _) = program.as_chunks::<INSTRUCTION_SIZE>();
    let mut instructions: Vec<sock_filter> = chunks.iter().map(decode_instruction).collect();
    // An oversized program gets length 0, which the kernel rejects.
    let program =
        sock_fprog { len: c_ushort::try_from(instructions.len()).unwrap_or(0), filter: instructions.as_mut_ptr() };

    // SAFETY: `program` points to at least `len` instructions in `instructions`, which outlives the call. The kernel
    // copies them and keeps no pointer.
    let result =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, ptr::from_ref(&program)) };
    Ok(Errno::result(result)?)
}

fn decode_instruction(bytes: &[u8; INSTRUCTION_SIZE]) -> sock_filter {
    let [code0, code1, jt, jf, k @ ..] = *bytes;
    sock_filter { code: u16::from_ne_bytes([code0, code1]), jt, jf, k: u32::from_ne_bytes(k) }
}

/// Sets close-on-exec on every descriptor but the standard streams.
pub(super) fn close_inherited_fds_on_exec() -> io::Result<()> {
    // SAFETY: the call takes no pointer. With this flag it closes nothing, so every owned descriptor stays valid.
    let result = unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    Errno::result(result)?;
    Ok(())
}

/// Clears close-on-exec on `fd`, which may have been inherited.
pub(super) fn keep_open_on_exec(fd: RawFd) -> io::Result<()> {
    // SAFETY: the call takes no pointer and closes nothing. It fails with `EBADF` if the descriptor is not open.
    Errno::result(unsafe { libc::fcntl(fd, libc::F_SETFD, 0) })?;
    Ok(())
}

/// Sets `MOUNT_ATTR_*` flags on all mounts of a tree, and makes them private, so that it gains no mount without them.
pub(super) fn set_mount_attributes(tree: BorrowedFd<'_>, attr_set: u64) -> io::Result<()> {
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation: libc::MS_PRIVATE, userns_fd: 0 };
    let flags = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    let size = size_of_val(&attributes);

    // SAFETY: the path is NUL-terminated, and `attributes` has `size` bytes and outlives the call, which only reads both.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, tree.as_raw_fd(), c"".as_ptr(), flags, ptr::from_ref(&attributes), size)
    };
    if result < 0 { Err(Errno::last().into()) } else { Ok(()) }
}
