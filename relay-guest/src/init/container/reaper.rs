//! `nova-init reap`: PID 1 of a container that has the option `init`. It behaves like tini.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait};

use crate::init::children::SIGNAL_BASE;
use crate::sys::{send_signal, start_in_foreground};

/// Runs `command`, forwards all signals to it and reaps orphans. Returns its exit code, or 128 plus a signal number.
pub fn reap(command: &[OsString]) -> io::Result<u8> {
    let (program, args) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;

    // No syscall profile applies to this process, so the app must not reach its memory.
    prctl::set_dumpable(false)?;

    SigSet::all().thread_block()?;
    let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_CLOEXEC)?;

    let mut command = Command::new(program);
    start_in_foreground(command.args(args).process_group(0));
    let child = Pid::from_raw(command.spawn()?.id().cast_signed());

    loop {
        let number = match signals.read_signal() {
            Ok(Some(signal)) => signal.ssi_signo as u8,
            Ok(None) | Err(Errno::EINTR) => continue,
            Err(error) => return Err(error.into()),
        };

        if number != Signal::SIGCHLD as u8 {
            // Fails if the child has become another user.
            let _ = send_signal(child, number);
        } else if let Some(code) = reap_exited(child) {
            return Ok(code);
        }
    }
}

/// Reaps the processes that have exited. Returns the exit code of `child` if it is among them.
fn reap_exited(child: Pid) -> Option<u8> {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid.as_raw_pid() == child.as_raw() {
            let killed = status.terminating_signal().map(|signal| signal + i32::from(SIGNAL_BASE));
            return killed.or(status.exit_status()).map(|code| code as u8);
        }
    }

    None
}
