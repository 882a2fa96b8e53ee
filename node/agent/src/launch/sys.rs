//! The one thing that the launcher asks of the kernel and no crate has.
#![allow(unsafe_code, reason = "a filter of system calls has no safe wrapper; see the block")]

use std::{io, ptr};

use nix::errno::Errno;
use nix::libc::{self, c_ulong, c_ushort, sock_filter, sock_fprog};

/// Length of one instruction of a filter, in bytes.
const INSTRUCTION_SIZE: usize = size_of::<sock_filter>();

/// Puts this thread, and whatever it becomes, under a filter. It can get no new privileges from then on, or the kernel would not take it.
pub(super) fn install_seccomp_filter(program: &[u8]) -> io::Result<()> {
    nix::sys::prctl::set_no_new_privs()?;
    let (chunks, _) = program.as_chunks::<INSTRUCTION_SIZE>();
    let decode = |[code0, code1, jt, jf, k @ ..]: &[u8; INSTRUCTION_SIZE]| sock_filter {
        code: u16::from_ne_bytes([*code0, *code1]),
        jt: *jt,
        jf: *jf,
        k: u32::from_ne_bytes(*k),
    };
    let mut instructions: Vec<sock_filter> = chunks.iter().map(decode).collect();
    // The kernel refuses a filter whose length is wrong.
    let program = sock_fprog { len: c_ushort::try_from(instructions.len()).unwrap_or(0), filter: instructions.as_mut_ptr() };
    let no_flags: c_ulong = 0;
    // SAFETY: the kernel copies the instructions, which `program` points to and `rows` keeps until the call has returned.
    let result =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, no_flags, ptr::from_ref(&program)) };
    if result < 0 { Err(Errno::last().into()) } else { Ok(()) }
}
