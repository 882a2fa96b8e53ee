//! The start of a program under its filters, by two threads.
//!
//! ```text
//! this thread:   filters ------ number of the listener ------> spins ............ execve
//! another one:                  takes it, hands it over, waits for the word  -----^
//! ```
//!
//! After the first filter this thread may call nothing but `seccomp` and `execve`: whatever else it asks of the kernel could wait for an
//! answer that nobody gives yet. So everything is made before, and the threads share nothing but numbers.

use std::ffi::{CString, c_char, c_ushort};
use std::hint::spin_loop;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::{io, ptr};

use nix::errno::Errno;
use nix::libc::{self, c_long, c_ulong, sock_filter, sock_fprog};

/// Length of one instruction of a filter, in bytes.
const INSTRUCTION_SIZE: usize = size_of::<sock_filter>();
/// No number yet.
const UNSET: i32 = -1;

/// A program, ready for `execve`.
#[derive(Debug)]
pub(crate) struct Program {
    /// Its file.
    pub(crate) path: CString,
    /// Its arguments, its name first.
    pub(crate) arguments: Vec<CString>,
    /// `name=value`
    pub(crate) environment: Vec<CString>,
}

/// What went wrong in the thread that is filtered.
#[derive(Debug)]
pub(crate) enum LaunchError {
    /// The kernel takes no such filter.
    Filter(io::Error),
    /// The program did not start.
    Start(io::Error),
}

/// What the two threads tell each other.
#[derive(Debug)]
pub(crate) struct LaunchState {
    listener: AtomicI32,
    may_start: AtomicBool,
    filter_error: AtomicI32,
    start_error: AtomicI32,
}

impl LaunchState {
    /// Nothing has happened.
    pub(crate) fn new() -> Self {
        let unset = || AtomicI32::new(UNSET);
        Self { listener: unset(), may_start: AtomicBool::new(false), filter_error: unset(), start_error: unset() }
    }

    /// The listener, once, as soon as there is one.
    pub(crate) fn take_listener(&self) -> Option<OwnedFd> {
        let number = self.listener.swap(UNSET, Ordering::AcqRel);
        if number == UNSET {
            return None;
        }
        // SAFETY: the kernel made this descriptor for the filtered thread, which never uses it; the swap gives it out once.
        Some(unsafe { OwnedFd::from_raw_fd(number) })
    }

    /// The filtered thread goes on to the program.
    pub(crate) fn allow_exec(&self) {
        self.may_start.store(true, Ordering::Release);
    }

    /// What went wrong, if something did.
    pub(crate) fn failure(&self) -> Option<LaunchError> {
        let error = |number: &AtomicI32| Some(number.load(Ordering::Acquire)).filter(|number| *number != UNSET);
        let filter = error(&self.filter_error).map(|number| LaunchError::Filter(io::Error::from_raw_os_error(number)));
        filter.or_else(|| error(&self.start_error).map(|number| LaunchError::Start(io::Error::from_raw_os_error(number))))
    }
}

/// Puts this thread under the filters and becomes the program, as soon as the other thread lets it. What goes wrong stands in
/// `progress`; this thread then waits for the other one to end the process.
pub(crate) fn exec_filtered(program: &Program, filters: &[Vec<u8>], progress: &LaunchState) -> ! {
    let mut filters: Vec<Vec<sock_filter>> = filters.iter().map(|filter| decode_filter(filter)).collect();
    let filters: Vec<sock_fprog> = filters.iter_mut().map(|filter| as_program(filter)).collect();
    let (arguments, environment) = (null_terminated_pointers(&program.arguments), null_terminated_pointers(&program.environment));
    // SAFETY: sets no handler. The runtime ignores this signal, and the program would inherit that.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };

    // From here on nothing is allocated, locked, written or dropped.
    match install(&filters) {
        Ok(listener) => {
            progress.listener.store(listener, Ordering::Release);
            while !progress.may_start.load(Ordering::Acquire) {
                spin_loop();
            }
            // SAFETY: the path ends in zero; both lists end in a null pointer, and what they point to lives for ever from here.
            unsafe { libc::execve(program.path.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
            progress.start_error.store(Errno::last_raw(), Ordering::Release);
        }
        Err(error) => progress.filter_error.store(error, Ordering::Release),
    }
    loop {
        spin_loop();
    }
}

/// Installs all filters, the last with a listener, whose number it returns.
fn install(filters: &[sock_fprog]) -> Result<i32, i32> {
    let Some((last, others)) = filters.split_last() else { return Err(libc::EINVAL) };
    for filter in others {
        seccomp(0, filter)?;
    }
    let listener = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // A signal must not restart a call that waits. Kernels before 5.19 do not know that.
    let ret = match seccomp(listener | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, last) {
        Err(libc::EINVAL) => seccomp(listener, last)?,
        ret => ret?,
    };
    i32::try_from(ret).map_err(|_| libc::EBADF)
}

fn seccomp(flags: c_ulong, filter: &sock_fprog) -> Result<c_long, i32> {
    // SAFETY: the kernel copies the instructions, which the filter points to; they live until the process ends.
    let ret = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, ptr::from_ref(filter)) };
    if ret < 0 { Err(Errno::last_raw()) } else { Ok(ret) }
}

/// The rows of a filter, which are in the byte order of this machine.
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

/// The kernel refuses a filter whose length is wrong.
fn as_program(filter: &mut [sock_filter]) -> sock_fprog {
    sock_fprog { len: c_ushort::try_from(filter.len()).unwrap_or(0), filter: filter.as_mut_ptr() }
}

fn null_terminated_pointers(strings: &[CString]) -> Vec<*const c_char> {
    strings.iter().map(|text| text.as_ptr()).chain([ptr::null()]).collect()
}
