//! Syscalls that the forwarder denies regardless of the verdict. The seccomp filter and the node deny them too.

use nova_proto::syscalls::never::{self, ENOSYS, EPERM, X32};

use super::sys::notify::{ARCH, Notification};

/// Returns the errno for a syscall that is never allowed.
pub(super) fn forced_errno(call: &Notification) -> Option<u16> {
    // x32 syscalls report the same architecture as x86-64, and no native syscall number is that high.
    let is_foreign = call.arch != ARCH || call.number >= X32;
    if is_foreign { Some(ENOSYS) } else { never::denial_errno(call.arch, call.number, &call.registers) }
}

/// Converts an errno to its wire representation.
pub(super) fn errno(number: i32) -> u16 {
    u16::try_from(number).unwrap_or(EPERM)
}

#[cfg(test)]
mod tests {
    use nix::libc::{self, c_long};

    use super::*;

    fn errno_for(arch: u32, number: c_long, registers: [u64; 6]) -> Option<u16> {
        let number = u32::try_from(number).unwrap();
        forced_errno(&Notification { id: 1, thread: 1, arch, number, registers })
    }

    #[test]
    fn denies_forbidden_syscalls_locally() {
        let no_args = [0; 6];
        for number in [libc::SYS_mount, libc::SYS_bpf, libc::SYS_io_uring_setup, libc::SYS_ptrace] {
            assert_eq!(errno_for(ARCH, number, no_args), Some(1), "{number}");
        }
        assert_eq!(
            errno_for(ARCH, libc::SYS_clone3, no_args),
            Some(38),
            "ENOSYS forces a fallback to clone, whose flags are visible"
        );
        for (number, registers) in [
            (libc::SYS_clone, [0x1000_0000, 0, 0, 0, 0, 0]),
            (libc::SYS_seccomp, [1, 8 | 32, 0, 0, 0, 0]),
            (libc::SYS_socket, [40, 1, 0, 0, 0, 0]),
        ] {
            assert_eq!(errno_for(ARCH, number, registers), Some(1), "{number}");
            assert_eq!(errno_for(ARCH, number, no_args), None, "{number}: the node decides");
        }
        assert_eq!(errno_for(0x4000_0003, libc::SYS_getpid, no_args), Some(38), "foreign architecture");
        assert_eq!(errno_for(ARCH, libc::SYS_getpid | 0x4000_0000, no_args), Some(38), "x32");
        assert_eq!(errno_for(ARCH, libc::SYS_execve, no_args), None);
    }
}
