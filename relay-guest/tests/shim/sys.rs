//! Raw syscalls for the hostile app, such as racing `execve` against writes to its path and requesting a seccomp
//! listener.
#![allow(unsafe_code, reason = "simulates hostile programs with raw syscalls; see each SAFETY comment")]

use std::ffi::{CStr, c_char};
use std::hint::spin_loop;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use nix::errno::Errno;
use nix::libc::{self, c_int, c_long};

/// A NUL-terminated path that one thread may modify while the kernel reads it.
pub(crate) struct SharedPath {
    bytes: Vec<AtomicU8>,
    is_done: AtomicBool,
}

impl SharedPath {
    pub(crate) fn new(path: &CStr) -> Self {
        let bytes = path.to_bytes_with_nul().iter().map(|byte| AtomicU8::new(*byte)).collect();
        Self { bytes, is_done: AtomicBool::new(false) }
    }

    /// Toggles the byte at `offset` between `a` and `b` until [`Self::finish`] is called.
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

/// Spawns `path` and waits for it to exit. `posix_spawn` shares the address space until the exec, so the kernel reads
/// the live buffer.
pub(crate) fn spawn(path: &SharedPath) -> Result<(), Errno> {
    let mut pid = 0;
    let path = path.bytes.as_ptr().cast();
    let arguments = [c"program".as_ptr().cast_mut(), ptr::null_mut()];
    let environment = [ptr::null_mut()];

    // SAFETY: `path` stays NUL-terminated however its other bytes change. Both arrays are null-terminated, and all
    // three outlive the call.
    let errno = unsafe {
        libc::posix_spawn(&raw mut pid, path, ptr::null(), ptr::null(), arguments.as_ptr(), environment.as_ptr())
    };
    if errno != 0 {
        return Err(Errno::from_raw(errno));
    }

    wait(pid);
    Ok(())
}

/// Executes an open file with `execveat(AT_EMPTY_PATH)` in a child process.
pub(crate) fn exec_fd(program: &OwnedFd) -> Result<(), Errno> {
    let arguments = [c"program".as_ptr(), ptr::null()];
    let environment: [*const c_char; 1] = [ptr::null()];
    let fd = program.as_raw_fd();
    let arguments = arguments.as_ptr();
    let environment = environment.as_ptr();

    // SAFETY: after `fork`, the child only calls the async-signal-safe `execveat` and `_exit` and does not allocate.
    // Both arrays are null-terminated.
    let pid = unsafe {
        let pid = libc::fork();
        if pid == 0 {
            libc::syscall(libc::SYS_execveat, fd, c"".as_ptr(), arguments, environment, libc::AT_EMPTY_PATH);
            libc::_exit(Errno::last_raw());
        }
        pid
    };

    match wait(pid) {
        0 => Ok(()),
        error => Err(Errno::from_raw(error)),
    }
}

/// Tries to install an allow-all seccomp filter with a notification listener owned by the app.
pub(crate) fn new_listener() -> Result<(), Errno> {
    let mut allow = libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: libc::SECCOMP_RET_ALLOW };
    let filter = libc::sock_fprog { len: 1, filter: &raw mut allow };
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: `filter` points to one valid instruction, and both outlive the call. The kernel copies them.
    let result: c_long =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const filter) };
    Errno::result(result).map(drop)
}

/// Calls `getpid` through the x32 ABI.
pub(crate) fn x32_getpid() -> Result<(), Errno> {
    // SAFETY: the call has no arguments and touches no memory.
    Errno::result(unsafe { libc::syscall(libc::SYS_getpid | 0x4000_0000) }).map(drop)
}

/// Waits for a child and returns its exit code.
fn wait(pid: c_int) -> c_int {
    let mut status = 0;
    // SAFETY: `status` is a valid, writable `c_int`.
    unsafe { libc::waitpid(pid, &raw mut status, 0) };
    libc::WEXITSTATUS(status)
}
