//! Standing over a child: the launcher stays, waits for it, and ends it when it is told to or its own parent ends.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, alarm, getpid};

use super::Launch;

impl Launch {
    /// Starts the child and waits for its end. Told to stop, it kills the child at once, or asks it to end and kills it after `patience`.
    pub(super) fn monitor_child(mut self, timeout: Option<Duration>) -> anyhow::Result<ExitCode> {
        self.inner = true;
        self.parent = Some(getpid().as_raw());
        let mut signals = SigSet::empty();
        for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD, Signal::SIGALRM] {
            signals.add(signal);
        }
        signals.thread_block().context("cannot block signals")?;
        let (mut parent_end, child_end) = UnixStream::pair().context("no socket pair")?;
        let mut child = Command::new(std::env::current_exe()?)
            .args(self.to_args())
            .stdin(Stdio::from(OwnedFd::from(child_end)))
            .spawn()
            .context("cannot start the child")?;
        reply_to_ping(&mut parent_end);
        wait_for_exit(&mut child, &signals, timeout)
    }

    pub(super) fn run_inner(self) -> anyhow::Result<ExitCode> {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("cannot tie the guest to its parent")?;
        ping_parent().context("the parent is gone")?;
        SigSet::all().thread_unblock().context("cannot unblock signals")?;
        if let Some(mounts) = &self.mounts {
            mounts.apply()?;
        }
        self.exec()
    }
}

/// The first process of a namespace cannot see its parent's id, so it asks: an answer after `set_pdeathsig` proves that the
/// parent lived when the tie was made.
fn ping_parent() -> io::Result<()> {
    let mut parent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    parent.write_all(b"?")?;
    parent.read_exact(&mut [0])
}

fn reply_to_ping(stream: &mut UnixStream) {
    // If the child dies first, waiting for it tells why.
    let _ = stream.set_read_timeout(Some(Duration::from_secs(10)));
    let mut ping = [0];
    if stream.read_exact(&mut ping).is_ok() {
        let _ = stream.write_all(b"!");
    }
}

/// Waits for the child's end. When the first process of a guest is killed, the kernel kills all others of it.
fn wait_for_exit(child: &mut Child, signals: &SigSet, timeout: Option<Duration>) -> anyhow::Result<ExitCode> {
    loop {
        if let Some(status) = child.try_wait()? {
            let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1);
            return Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)));
        }
        match (signals.wait()?, timeout) {
            (Signal::SIGCHLD, _) => {}
            (Signal::SIGTERM | Signal::SIGINT, Some(timeout)) => {
                // Not reaped yet, so the pid is still this child's.
                kill(Pid::from_raw(i32::try_from(child.id())?), Signal::SIGTERM)?;
                alarm::set(u32::try_from(timeout.as_secs())?.max(1));
            }
            _ => child.kill()?,
        }
    }
}
