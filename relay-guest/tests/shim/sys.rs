//! What the app does that no crate offers: starts from memory that another thread changes, and a listener of its own.
#![allow(unsafe_code, reason = "hostile programs make calls that no careful one makes; see each block")]

use std::ffi::{CStr, c_char};
use std::hint::spin_loop;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use nix::errno::Errno;
use nix::libc::{self, c_int, c_long};

/// A path in memory that threads may change while the kernel reads it.
pub(crate) struct SharedPath {
    bytes: Vec<AtomicU8>,
    is_done: AtomicBool,
}

impl SharedPath {
    pub(crate) fn new(path: &CStr) -> Self {
        let bytes = path.to_bytes_with_nul().iter().map(|byte| AtomicU8::new(*byte)).collect();
        Self { bytes, is_done: AtomicBool::new(false) }
    }

    /// Writes `a` and `b` in turns.
    pub(crate) fn flip_until_done(&self, offset: usize) {
        while !self.is_done.load(Ordering::Relaxed) {
            for letter in *b"ba" {
                self.bytes[offset].store(letter, Ordering::Relaxed);
                (0..500).for_each(|_| spin_loop());
            }
        }
    }

    pub(crate) fn finish(&self) {
        self.is_done.store(true, Ordering::Relaxed);
    }
}

/// Starts a program and waits for its end. The child reads the path in our memory, not in a copy.
pub(crate) fn spawn(path: &SharedPath) -> Result<(), Errno> {
    let (mut pid, path) = (0, path.bytes.as_ptr().cast());
    let arguments = [c"program".as_ptr().cast_mut(), ptr::null_mut()];
    let environment = [ptr::null_mut()];
    // SAFETY: the path ends in zero whatever its other bytes are; both lists end in a null pointer; all live until the call ends.
    let errno = unsafe {
        libc::posix_spawn(&raw mut pid, path, ptr::null(), ptr::null(), arguments.as_ptr(), environment.as_ptr())
    };
    if errno != 0 {
        return Err(Errno::from_raw(errno));
    }
    wait(pid);
    Ok(())
}

/// Starts the program that a descriptor leads to, without any path.
pub(crate) fn exec_fd(program: &OwnedFd) -> Result<(), Errno> {
    let arguments = [c"program".as_ptr(), ptr::null()];
    let environment: [*const c_char; 1] = [ptr::null()];
    // SAFETY: between fork and its end the child makes two calls and allocates nothing; the lists end in a null pointer.
    let pid = unsafe {
        let pid = libc::fork();
        if pid == 0 {
            libc::syscall(
                libc::SYS_execveat,
                program.as_raw_fd(),
                c"".as_ptr(),
                arguments.as_ptr(),
                environment.as_ptr(),
                libc::AT_EMPTY_PATH,
            );
            libc::_exit(Errno::last_raw());
        }
        pid
    };
    match wait(pid) {
        0 => Ok(()),
        error => Err(Errno::from_raw(error)),
    }
}

/// Asks for a listener of the app's own, whose filter would allow everything.
pub(crate) fn new_listener() -> Result<(), Errno> {
    let mut allow = libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: libc::SECCOMP_RET_ALLOW };
    let filter = libc::sock_fprog { len: 1, filter: &raw mut allow };
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the kernel copies the one instruction, which lives until the call ends.
    let result: c_long =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const filter) };
    Errno::result(result).map(drop)
}

/// Calls `getpid` through the x32 ABI.
pub(crate) fn x32_getpid() -> Result<(), Errno> {
    // SAFETY: the call has no arguments and touches no memory.
    Errno::result(unsafe { libc::syscall(libc::SYS_getpid | 0x4000_0000) }).map(drop)
}

/// The exit code of a child.
fn wait(pid: c_int) -> c_int {
    let mut status = 0;
    // SAFETY: the kernel writes one number, which is ours.
    unsafe { libc::waitpid(pid, &raw mut status, 0) };
    libc::WEXITSTATUS(status)
}
