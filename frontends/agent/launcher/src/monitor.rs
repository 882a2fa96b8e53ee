//! Monitor mode: the launcher stays alive, waits for its child, and stops it on request or when the agent exits.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, alarm, getpid};

use super::overlay::Overlays;
use super::{Launch, cgroup, leave_session, mounts};

/// The longest time for which a read-only share misses a change on the host, in seconds. virtiofsd uses the same.
const REFRESH_INTERVAL_SECS: u32 = 1;

impl Launch {
    /// Spawns the child and waits for it to exit. On SIGTERM or SIGINT, the child gets SIGTERM and `timeout` to exit,
    /// or is killed immediately if `timeout` is `None`.
    pub(super) fn monitor_child(mut self, timeout: Option<Duration>, overlays: &Overlays) -> anyhow::Result<ExitCode> {
        self.inner = true;
        self.parent = Some(getpid().as_raw());
        let signals = block_signals()?;

        let (mut parent_end, child_end) = UnixStream::pair().context("cannot create a socket pair")?;
        // A guest's mounts may hide the path of this program.
        let mut child = Command::new("/proc/self/exe")
            .arg0("nova-agent")
            .args(self.to_args())
            .stdin(Stdio::from(OwnedFd::from(child_end)))
            .spawn()
            .context("cannot start the child")?;

        reply_to_ping(&mut parent_end);
        wait_for_exit(&mut child, &signals, timeout, overlays)
    }

    pub(super) fn run_inner(self) -> anyhow::Result<ExitCode> {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("failed to set the parent-death signal")?;
        ping_parent().context("parent process has exited")?;
        SigSet::all().thread_unblock().context("cannot unblock signals")?;

        if let Some(dir) = &self.guest_cgroup {
            cgroup::enter(dir).with_context(|| format!("cannot enter the cgroup {}", dir.display()))?;
        }
        if let Some(mounts) = &self.mounts {
            mounts::mount_procfs();
            if mounts.container.is_some() {
                leave_session()?;
            }
        }
        self.exec()
    }
}

/// Runs `command` below this process, and kills it on SIGTERM or SIGINT.
pub(super) fn run_as_init(mut command: Command) -> anyhow::Result<ExitCode> {
    let signals = block_signals()?;
    let mut child = command.spawn()?;
    wait_for_exit(&mut child, &signals, None, &Overlays::default())
}

/// Blocks and returns the signals that [`wait_for_exit`] handles.
pub(super) fn block_signals() -> anyhow::Result<SigSet> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD, Signal::SIGALRM]);
    signals.thread_block().context("cannot block signals")?;
    Ok(signals)
}

/// Checks that the parent is alive. PID 1 of a namespace cannot use `getppid` for this, but a reply after
/// `set_pdeathsig` proves that the signal was armed in time.
fn ping_parent() -> io::Result<()> {
    let mut parent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    parent.write_all(b"?")?;
    parent.read_exact(&mut [0])
}

fn reply_to_ping(stream: &mut UnixStream) {
    // If the child dies first, its exit status reports the cause.
    let _ = stream.set_read_timeout(Some(Duration::from_secs(10)));
    if stream.read_exact(&mut [0]).is_ok() {
        let _ = stream.write_all(b"!");
    }
}

/// Waits for the child to exit. Killing a guest's PID 1 makes the kernel kill the rest of its namespace.
fn wait_for_exit(
    child: &mut Child,
    signals: &SigSet,
    timeout: Option<Duration>,
    overlays: &Overlays,
) -> anyhow::Result<ExitCode> {
    loop {
        if let Some(status) = child.try_wait()? {
            let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1);
            return Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)));
        }

        if !overlays.is_empty() {
            alarm::set(REFRESH_INTERVAL_SECS);
        }

        match (signals.wait()?, timeout) {
            (Signal::SIGALRM, None) => overlays.refresh(),
            (Signal::SIGCHLD, _) => {}
            (Signal::SIGTERM | Signal::SIGINT, Some(timeout)) => {
                // The child has not been reaped, so its PID cannot have been reused.
                let pid = i32::try_from(child.id())?;
                kill(Pid::from_raw(pid), Signal::SIGTERM)?;

                let seconds = u32::try_from(timeout.as_secs())?;
                alarm::set(seconds.max(1));
            }
            _ => child.kill()?,
        }
    }
}
