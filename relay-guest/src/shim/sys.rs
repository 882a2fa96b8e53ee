//! Executes a program under seccomp filters, using two threads.
//!
//! The filtered thread installs the filters, publishes the listener descriptor and spins. The helper thread sends the
//! listener to the forwarder, waits for the acknowledgement, and then releases the filtered thread to call `execve`.
//!
//! Once the first filter is installed, the filtered thread may call only `seccomp` and `execve`, since any other
//! syscall could block on a listener that is not served yet. Everything is therefore allocated up front, and the
//! threads share only atomics.
#![allow(unsafe_code, reason = "these calls have no safe wrapper; see each block")]

use std::ffi::{CString, c_char, c_ushort};
use std::hint::spin_loop;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::{io, ptr};

use nix::errno::Errno;
use nix::libc::{self, c_long, c_ulong, sock_filter, sock_fprog};

/// Size of a BPF instruction, in bytes.
const INSTRUCTION_SIZE: usize = size_of::<sock_filter>();
/// Sentinel for a descriptor or errno that has not been set.
const UNSET: i32 = -1;

/// The arguments of `execve`.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) path: CString,
    /// The argument vector, including `argv[0]`.
    pub(crate) arguments: Vec<CString>,
    /// Entries of the form `name=value`.
    pub(crate) environment: Vec<CString>,
}

/// An error in the filtered thread.
#[derive(Debug)]
pub(crate) enum LaunchError {
    /// The kernel rejected a filter.
    Filter(io::Error),
    /// `execve` failed.
    Start(io::Error),
}

/// State shared between the filtered thread and the helper thread.
#[derive(Debug)]
pub(crate) struct LaunchState {
    listener: AtomicI32,
    may_start: AtomicBool,
    filter_error: AtomicI32,
    start_error: AtomicI32,
}

impl LaunchState {
    pub(crate) fn new() -> Self {
        let unset = || AtomicI32::new(UNSET);
        Self { listener: unset(), may_start: AtomicBool::new(false), filter_error: unset(), start_error: unset() }
    }

    /// Takes the seccomp listener once it exists. Returns it at most once.
    pub(crate) fn take_listener(&self) -> Option<OwnedFd> {
        let number = self.listener.swap(UNSET, Ordering::AcqRel);
        if number == UNSET {
            return None;
        }
        // SAFETY: the kernel returned this descriptor to the filtered thread, which never uses it, and the swap ensures
        // a single owner.
        Some(unsafe { OwnedFd::from_raw_fd(number) })
    }

    /// Allows the filtered thread to call `execve`.
    pub(crate) fn allow_exec(&self) {
        self.may_start.store(true, Ordering::Release);
    }

    /// Returns the filtered thread's error, if any.
    pub(crate) fn failure(&self) -> Option<LaunchError> {
        let error = |number: &AtomicI32| Some(number.load(Ordering::Acquire)).filter(|number| *number != UNSET);
        let filter = error(&self.filter_error).map(|number| LaunchError::Filter(io::Error::from_raw_os_error(number)));
        filter
            .or_else(|| error(&self.start_error).map(|number| LaunchError::Start(io::Error::from_raw_os_error(number))))
    }
}

/// Installs `filters` on this thread and executes `program` once the helper thread allows it.
///
/// On failure, records the error in `progress` and spins until the helper thread exits the process.
pub(crate) fn exec_filtered(program: &Program, filters: &[Vec<u8>], progress: &LaunchState) -> ! {
    let mut filters: Vec<Vec<sock_filter>> = filters.iter().map(|filter| decode_filter(filter)).collect();
    let filters: Vec<sock_fprog> = filters.iter_mut().map(|filter| as_program(filter)).collect();
    let arguments = null_terminated_pointers(&program.arguments);
    let environment = null_terminated_pointers(&program.environment);
    // SAFETY: `SIG_DFL` installs no handler. The Rust runtime ignores `SIGPIPE`, and the program would otherwise
    // inherit that.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };

    // No allocation, locking, I/O or drops are allowed past this point.
    match install(&filters) {
        Ok(listener) => {
            progress.listener.store(listener, Ordering::Release);
            while !progress.may_start.load(Ordering::Acquire) {
                spin_loop();
            }

            // SAFETY: the path is NUL-terminated, both arrays are null-terminated, and their strings are never freed
            // because this function does not return.
            unsafe { libc::execve(program.path.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
            progress.start_error.store(Errno::last_raw(), Ordering::Release);
        }
        Err(error) => progress.filter_error.store(error, Ordering::Release),
    }
    loop {
        spin_loop();
    }
}

/// Installs all filters and returns the listener descriptor of the last one, or an errno.
fn install(filters: &[sock_fprog]) -> Result<i32, i32> {
    let Some((last, others)) = filters.split_last() else { return Err(libc::EINVAL) };
    for filter in others {
        seccomp(0, filter)?;
    }

    let listener = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // `WAIT_KILLABLE_RECV` keeps signals from restarting a blocked syscall. Kernels before 5.19 reject the flag.
    let ret = match seccomp(listener | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, last) {
        Err(libc::EINVAL) => seccomp(listener, last)?,
        ret => ret?,
    };
    i32::try_from(ret).map_err(|_| libc::EBADF)
}

fn seccomp(flags: c_ulong, filter: &sock_fprog) -> Result<c_long, i32> {
    // SAFETY: `filter` points to instructions that live until the process exits, and the kernel only copies them.
    let ret = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, ptr::from_ref(filter)) };
    if ret < 0 { Err(Errno::last_raw()) } else { Ok(ret) }
}

/// Decodes a BPF program in native byte order.
fn decode_filter(filter: &[u8]) -> Vec<sock_filter> {
    let (chunks, _) = filter.as_chunks::<INSTRUCTION_SIZE>();
    let decode = |[code0, code1, jt, jf, k @ ..]: &[u8; INSTRUCTION_SIZE]| sock_filter {
        code: u16::from_ne_bytes([*code0, *code1]),
        jt: *jt,
        jf: *jf,
        k: u32::from_ne_bytes(*k),
    };
    chunks.iter().map(decode).collect()
}

/// Wraps `filter` for the kernel. An oversized filter gets length 0, which the kernel rejects.
fn as_program(filter: &mut [sock_filter]) -> sock_fprog {
    sock_fprog { len: c_ushort::try_from(filter.len()).unwrap_or(0), filter: filter.as_mut_ptr() }
}

fn null_terminated_pointers(strings: &[CString]) -> Vec<*const c_char> {
    strings.iter().map(|text| text.as_ptr()).chain([ptr::null()]).collect()
}
