//! Minimal seccomp BPF filters. Unlisted syscalls are allowed, so tests need not enumerate the syscalls of the Rust
//! runtime.

use nix::libc::{self, c_long};

/// `BPF_LD | BPF_W | BPF_ABS`
const LOAD: u16 = 0x20;
/// `BPF_JMP | BPF_JEQ | BPF_K`
const JEQ: u16 = 0x15;
/// `BPF_JMP | BPF_JGE | BPF_K`
const JGE: u16 = 0x35;
/// `BPF_JMP | BPF_JSET | BPF_K`
const JSET: u16 = 0x45;
/// `BPF_RET | BPF_K`
const RETURN: u16 = 0x06;

const ARCH: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };
const X32_SYSCALL_BIT: u32 = 0x4000_0000;
const AF_VSOCK: u32 = 40;
const NEW_LISTENER: u32 = 8;

/// Syscalls that are forwarded to the node for a verdict.
const NOTIFIED_SYSCALLS: [c_long; 4] = [libc::SYS_execve, libc::SYS_execveat, libc::SYS_getsid, libc::SYS_mount];

/// Returns the default filter as an array of `struct sock_filter`.
pub(crate) fn default_filter() -> Vec<u8> {
    let enosys = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();
    let mut program = vec![
        insn(LOAD, 0, 0, 4),
        insn(JEQ, 1, 0, ARCH),
        insn(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF),
        insn(LOAD, 0, 0, 0),
        insn(JGE, 0, 1, X32_SYSCALL_BIT),
        insn(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF),
    ];

    for (call, argument, jump, value) in
        [(libc::SYS_seccomp, 1, JSET, NEW_LISTENER), (libc::SYS_socket, 0, JEQ, AF_VSOCK)]
    {
        program.extend([
            insn(JEQ, 0, 4, syscall_nr(call)),
            insn(LOAD, 0, 0, 16 + 8 * argument),
            insn(jump, 0, 1, value),
            insn(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF),
            insn(LOAD, 0, 0, 0),
        ]);
    }

    program.extend([insn(JEQ, 0, 1, syscall_nr(libc::SYS_clone3)), insn(RETURN, 0, 0, enosys)]);
    for call in NOTIFIED_SYSCALLS {
        program.extend([insn(JEQ, 0, 1, syscall_nr(call)), insn(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF)]);
    }

    program.push(insn(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW));
    program.concat()
}

/// Returns a filter that fails `call` with `errno` and allows every other syscall.
pub(crate) fn deny_one(call: c_long, errno: i32) -> Vec<u8> {
    let deny = libc::SECCOMP_RET_ERRNO | errno.unsigned_abs();
    let allow = insn(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW);
    [insn(LOAD, 0, 0, 0), insn(JEQ, 0, 1, syscall_nr(call)), insn(RETURN, 0, 0, deny), allow].concat()
}

fn syscall_nr(call: c_long) -> u32 {
    u32::try_from(call).unwrap()
}

fn insn(code: u16, jt: u8, jf: u8, value: u32) -> [u8; 8] {
    let [a, b] = code.to_ne_bytes();
    let [c, d, e, f] = value.to_ne_bytes();
    [a, b, jt, jf, c, d, e, f]
}
