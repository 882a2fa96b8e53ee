//! The one thing that the launcher asks of the kernel and no crate has.
#![allow(unsafe_code, reason = "a filter of system calls has no safe wrapper; see the block")]

use std::{io, ptr};

use nix::errno::Errno;
use nix::libc::{self, c_ulong, c_ushort, sock_filter, sock_fprog};

/// Length of one instruction of a filter, in bytes.
const INSTRUCTION: usize = size_of::<sock_filter>();

/// Puts this thread, and whatever it becomes, under a filter. It can get no new privileges from then on, or the kernel would not take it.
pub(super) fn filter(program: &[u8]) -> io::Result<()> {
    nix::sys::prctl::set_no_new_privs()?;
    let (rows, _) = program.as_chunks::<INSTRUCTION>();
    let row = |[code0, code1, jt, jf, k @ ..]: &[u8; INSTRUCTION]| sock_filter {
        code: u16::from_ne_bytes([*code0, *code1]),
        jt: *jt,
        jf: *jf,
        k: u32::from_ne_bytes(*k),
    };
    let mut rows: Vec<sock_filter> = rows.iter().map(row).collect();
    // The kernel refuses a filter whose length is wrong.
    let program = sock_fprog { len: c_ushort::try_from(rows.len()).unwrap_or(0), filter: rows.as_mut_ptr() };
    let no_flags: c_ulong = 0;
    // SAFETY: the kernel copies the instructions, which `program` points to and `rows` keeps until the call has returned.
    let made =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, no_flags, ptr::from_ref(&program)) };
    if made < 0 { Err(Errno::last().into()) } else { Ok(()) }
}
