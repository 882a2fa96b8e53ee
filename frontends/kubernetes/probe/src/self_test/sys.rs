//! Syscalls with invalid arguments. The error shows whether a call has passed seccomp, and nothing is ever created.
#![allow(unsafe_code, reason = "safe wrappers reject these arguments, and would close a descriptor 0 that they got")]

use nix::errno::Errno;
use nix::libc::{self, c_long};

/// Calls `socket(2)` with unknown type flags, which the kernel rejects with `EINVAL` before it looks at `family`.
pub(super) fn invalid_socket(family: c_long) -> nix::Result<c_long> {
    const ALL_FLAGS: c_long = -1;
    const PROTOCOL: c_long = 0;

    // SAFETY: the call takes only integers.
    Errno::result(unsafe { libc::syscall(libc::SYS_socket, family, ALL_FLAGS, PROTOCOL) })
}

/// Calls `io_uring_setup(2)` without parameters, which the kernel rejects with `EFAULT`.
pub(super) fn invalid_io_uring_setup() -> nix::Result<c_long> {
    const ENTRIES: c_long = 0;

    // SAFETY: the only pointer is null, which the kernel checks.
    Errno::result(unsafe { libc::syscall(libc::SYS_io_uring_setup, ENTRIES, std::ptr::null::<u8>()) })
}

/// Calls the 32-bit `socketcall(SYS_SOCKET)` without arguments, and returns whether the kernel tried to read them.
///
/// The process dies of a signal if the kernel or the seccomp profile does not support 32-bit calls.
#[cfg(target_arch = "x86_64")]
pub(super) fn reaches_socketcall() -> bool {
    const SOCKETCALL: i32 = 102;
    const SYS_SOCKET: u64 = 1;

    let result: i32;
    // SAFETY: the only pointer is null, which the kernel checks. rbx, which LLVM reserves, is restored, and the
    // registers that the kernel may clear are declared.
    unsafe {
        std::arch::asm!(
            "xchg rsi, rbx",
            "int 0x80",
            "xchg rsi, rbx",
            inout("eax") SOCKETCALL => result,
            inout("rsi") SYS_SOCKET => _,
            in("ecx") 0,
            clobber_abi("C"),
        );
    }
    result == -libc::EFAULT
}

/// Returns false, because arm64 has no `socketcall`.
#[cfg(not(target_arch = "x86_64"))]
pub(super) fn reaches_socketcall() -> bool {
    false
}
