//! A filter as a node makes them, but for few calls: what is not named goes on, so that tests need no list of what a runtime does.

use nix::libc::{self, c_long};

/// `BPF_LD | BPF_W | BPF_ABS`
const LOAD: u16 = 0x20;
/// `BPF_JMP | BPF_JEQ | BPF_K`
const IS: u16 = 0x15;
/// `BPF_JMP | BPF_JGE | BPF_K`
const IS_FROM: u16 = 0x35;
/// `BPF_JMP | BPF_JSET | BPF_K`
const HAS: u16 = 0x45;
/// `BPF_RET | BPF_K`
const RETURN: u16 = 0x06;

const ARCH: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };
const X32: u32 = 0x4000_0000;
const AF_VSOCK: u32 = 40;
const NEW_LISTENER: u32 = 8;

/// Those that tests make, and that a node decides.
const ASKED: [c_long; 4] = [libc::SYS_execve, libc::SYS_execveat, libc::SYS_getsid, libc::SYS_mount];

/// The rows of the filter.
pub(crate) fn filter() -> Vec<u8> {
    let absent = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();
    let mut rows = vec![
        row(LOAD, 0, 0, 4),
        row(IS, 1, 0, ARCH),
        row(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF),
        row(LOAD, 0, 0, 0),
        row(IS_FROM, 0, 1, X32),
        row(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF),
    ];
    for (call, argument, test, value) in
        [(libc::SYS_seccomp, 1, HAS, NEW_LISTENER), (libc::SYS_socket, 0, IS, AF_VSOCK)]
    {
        rows.extend([
            row(IS, 0, 4, number(call)),
            row(LOAD, 0, 0, 16 + 8 * argument),
            row(test, 0, 1, value),
            row(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF),
            row(LOAD, 0, 0, 0),
        ]);
    }
    rows.extend([row(IS, 0, 1, number(libc::SYS_clone3)), row(RETURN, 0, 0, absent)]);
    for call in ASKED {
        rows.extend([row(IS, 0, 1, number(call)), row(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF)]);
    }
    rows.push(row(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW));
    rows.concat()
}

/// Another filter, which refuses one call with an error and lets all others go on.
pub(crate) fn without(call: c_long, error: i32) -> Vec<u8> {
    let refuse = libc::SECCOMP_RET_ERRNO | error.unsigned_abs();
    let rows = [
        row(LOAD, 0, 0, 0),
        row(IS, 0, 1, number(call)),
        row(RETURN, 0, 0, refuse),
        row(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    rows.concat()
}

fn number(call: c_long) -> u32 {
    u32::try_from(call).expect("a number")
}

fn row(code: u16, yes: u8, no: u8, value: u32) -> [u8; 8] {
    let ([a, b], [c, d, e, f]) = (code.to_ne_bytes(), value.to_ne_bytes());
    [a, b, yes, no, c, d, e, f]
}
