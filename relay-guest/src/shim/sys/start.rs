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
const INSTRUCTION: usize = size_of::<sock_filter>();
/// No number yet.
const NONE: i32 = -1;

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
pub(crate) enum Failure {
    /// The kernel takes no such filter.
    Filter(io::Error),
    /// The program did not start.
    Start(io::Error),
}

/// What the two threads tell each other.
#[derive(Debug)]
pub(crate) struct Progress {
    listener: AtomicI32,
    may_start: AtomicBool,
    filter_error: AtomicI32,
    start_error: AtomicI32,
}

impl Progress {
    /// Nothing has happened.
    pub(crate) fn new() -> Self {
        let none = || AtomicI32::new(NONE);
        Self { listener: none(), may_start: AtomicBool::new(false), filter_error: none(), start_error: none() }
    }

    /// The listener, once, as soon as there is one.
    pub(crate) fn take_listener(&self) -> Option<OwnedFd> {
        let number = self.listener.swap(NONE, Ordering::AcqRel);
        if number == NONE {
            return None;
        }
        // SAFETY: the kernel made this descriptor for the filtered thread, which never uses it; the swap gives it out once.
        Some(unsafe { OwnedFd::from_raw_fd(number) })
    }

    /// The filtered thread goes on to the program.
    pub(crate) fn let_start(&self) {
        self.may_start.store(true, Ordering::Release);
    }

    /// What went wrong, if something did.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let error = |number: &AtomicI32| Some(number.load(Ordering::Acquire)).filter(|number| *number != NONE);
        let filter = error(&self.filter_error).map(|number| Failure::Filter(io::Error::from_raw_os_error(number)));
        filter.or_else(|| error(&self.start_error).map(|number| Failure::Start(io::Error::from_raw_os_error(number))))
    }
}

/// Puts this thread under the filters and becomes the program, as soon as the other thread lets it. What goes wrong stands in
/// `progress`; this thread then waits for the other one to end the process.
pub(crate) fn enter(program: &Program, filters: &[Vec<u8>], progress: &Progress) -> ! {
    let mut filters: Vec<Vec<sock_filter>> = filters.iter().map(|filter| instructions(filter)).collect();
    let filters: Vec<sock_fprog> = filters.iter_mut().map(|filter| as_program(filter)).collect();
    let (arguments, environment) = (pointers(&program.arguments), pointers(&program.environment));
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
    let made = match seccomp(listener | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, last) {
        Err(libc::EINVAL) => seccomp(listener, last)?,
        made => made?,
    };
    i32::try_from(made).map_err(|_| libc::EBADF)
}

fn seccomp(flags: c_ulong, filter: &sock_fprog) -> Result<c_long, i32> {
    // SAFETY: the kernel copies the instructions, which the filter points to; they live until the process ends.
    let made = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, ptr::from_ref(filter)) };
    if made < 0 { Err(Errno::last_raw()) } else { Ok(made) }
}

/// The rows of a filter, which are in the byte order of this machine.
fn instructions(filter: &[u8]) -> Vec<sock_filter> {
    let (rows, _) = filter.as_chunks::<INSTRUCTION>();
    let row = |[code0, code1, jt, jf, k @ ..]: &[u8; INSTRUCTION]| sock_filter {
        code: u16::from_ne_bytes([*code0, *code1]),
        jt: *jt,
        jf: *jf,
        k: u32::from_ne_bytes(*k),
    };
    rows.iter().map(row).collect()
}

/// The kernel refuses a filter whose length is wrong.
fn as_program(filter: &mut [sock_filter]) -> sock_fprog {
    sock_fprog { len: c_ushort::try_from(filter.len()).unwrap_or(0), filter: filter.as_mut_ptr() }
}

fn pointers(texts: &[CString]) -> Vec<*const c_char> {
    texts.iter().map(|text| text.as_ptr()).chain([ptr::null()]).collect()
}
