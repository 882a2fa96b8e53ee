//! Processes whose lifetime the agent controls.
//!
//! A child is killed when the agent exits, unless it is detached. A process adopted from a previous agent is watched
//! through a pidfd, because only its parent can wait for it.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_launcher::{Launch, UNSHARE_ERROR};
use rustix::process::pidfd_send_signal;
use tokio::io::unix::AsyncFd;
use tokio::process::{Child, Command};
use tokio::sync::{oneshot, watch};

use super::{ProcessMarkers, ProcessRecord};
use crate::host::stop_signal;

/// A named process monitored by a background task. Dropping the handle stops the process.
#[derive(Debug)]
pub struct ManagedProcess {
    name: String,
    pid: u32,
    log: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    exit_rx: watch::Receiver<Option<String>>,
}

/// Shows a jailed child that the agent is running.
struct ParentGuard {
    _stdin_peer: UnixStream,
    _thread: mpsc::Sender<()>,
}

impl ManagedProcess {
    /// Spawns `launch` through the agent's own executable, which sets up its namespaces and ties its lifetime to the
    /// agent's. Output goes to `log`.
    ///
    /// A detached child does not proceed until `persist` has recorded it.
    pub fn start(
        name: &str,
        self_exe: &Path,
        launch: &Launch,
        log: &Path,
        markers: &ProcessMarkers,
        persist: impl FnOnce(ProcessRecord),
    ) -> io::Result<Self> {
        let out = std::fs::OpenOptions::new().create(true).append(true).open(log)?;
        let (mut release_tx, release_rx) = UnixStream::pair()?;
        let mut command = Command::new(self_exe);
        command.args(launch.to_args()).kill_on_drop(!launch.is_detached());
        command.stdin(OwnedFd::from(release_rx)).stdout(out.try_clone()?).stderr(out);

        let (parent_thread, released) = mpsc::channel();
        let child = if launch.is_jailed() { spawn_as_init(command, released)? } else { command.spawn()? };

        let pid = child.id().unwrap_or_default();
        tracing::debug!(process = name, pid, jailed = launch.is_jailed(), log = %log.display(), "started process");

        let mut marker = None;
        let mut parent = None;
        if launch.is_detached() {
            // If it has already exited, the reason is in its log.
            if let Some(process) = ProcessRecord::from_pid(name, pid, log.to_owned()) {
                marker = Some(markers.create(&process));
                persist(process);
            }
            let _ = release_tx.write_all(b"!");
        } else if launch.is_jailed() {
            parent = Some(ParentGuard { _stdin_peer: release_tx, _thread: parent_thread });
        }

        let grace_period = launch.grace_period();
        Ok(Self::with_monitor(name, pid, log, |stop| async move {
            let exit_status = reap(child, stop, grace_period).await;
            drop(parent);
            if let Some(marker) = marker {
                let _ = std::fs::remove_file(marker);
            }
            exit_status
        }))
    }

    /// Adopts a process started by a previous agent. Returns `None` if it has exited.
    pub(crate) fn adopt(process: &ProcessRecord, grace_period: Duration) -> Option<Self> {
        let handle = process.open_pidfd()?;
        tracing::debug!(process = process.name, pid = process.pid, "adopted process");
        Some(Self::with_monitor(&process.name, process.pid, &process.log, |stop| {
            monitor_pidfd(handle, process.pid, stop, grace_period)
        }))
    }

    /// Creates a handle backed by `monitor`, a future that resolves to a description of the exit and stops the process
    /// when its receiver fires.
    pub(crate) fn with_monitor<T: Future<Output = String> + Send + 'static>(
        name: &str,
        pid: u32,
        log: &Path,
        monitor: impl FnOnce(oneshot::Receiver<()>) -> T,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let (exit_tx, exit_rx) = watch::channel(None);
        let monitor = monitor(stopped);
        let process = name.to_owned();
        tokio::spawn(async move {
            let status = monitor.await;
            tracing::debug!(process, pid, status, "process ended");
            let _ = exit_tx.send(Some(status));
        });
        Self { name: name.to_owned(), pid, log: log.to_path_buf(), stop: Some(stop), exit_rx }
    }

    /// Returns the name used in messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    pub(crate) fn log(&self) -> &Path {
        &self.log
    }

    /// Returns whether the process is known to have exited with status 0.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.exit_rx.borrow().as_deref() == Some(&std::process::ExitStatus::default().to_string())
    }

    /// Returns a description of the exit, or `None` while the process is running.
    pub(crate) fn exit_message(&self) -> Option<String> {
        let exit_status = self.exit_rx.borrow().clone()?;
        Some(format!("{} exited ({exit_status}), see {}", self.name, self.log.display()))
    }

    /// Waits for the process to exit and returns a description of the exit.
    pub async fn wait(&self) -> String {
        let mut exit_rx = self.exit_rx.clone();
        let _ = exit_rx.wait_for(Option::is_some).await;
        self.exit_message().unwrap_or_else(|| format!("{} exited", self.name))
    }

    /// Sends `SIGTERM`, then `SIGKILL` after the grace period, and waits for the process to exit.
    pub async fn stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        let _ = self.exit_rx.wait_for(Option::is_some).await;
    }
}

/// Spawns `command` as PID 1 of a new PID namespace.
///
/// unshare(2) affects all later children of the calling thread, so a new thread calls it. That thread stays until the
/// sender of `released` is dropped, because its exit triggers the child's parent-death signal.
fn spawn_as_init(mut command: Command, released: mpsc::Receiver<()>) -> io::Result<Child> {
    let runtime = tokio::runtime::Handle::current();
    let (child_tx, child_rx) = mpsc::channel();

    thread::Builder::new().name("jail-parent".to_owned()).spawn(move || {
        let _context = runtime.enter();
        let child = match unshare(CloneFlags::CLONE_NEWPID) {
            Ok(()) => command.spawn(),
            Err(error) => Err(io::Error::other(format!("{UNSHARE_ERROR}: {error}"))),
        };
        drop(command);

        let _ = child_tx.send(child);
        let _ = released.recv();
    })?;

    child_rx.recv().map_err(io::Error::other)?
}

async fn reap(mut child: Child, stop: oneshot::Receiver<()>, grace_period: Duration) -> String {
    tokio::select! {
        status = child.wait() => return describe(status),
        _ = stop => {}
    }

    // The child has not been reaped, so its PID cannot have been reused.
    if let Some(pid) = child.id() {
        // A stopped process would not handle the first signal until it is continued.
        for signal in [stop_signal(pid), Signal::SIGCONT] {
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
    }
    if let Ok(status) = tokio::time::timeout(grace_period, child.wait()).await {
        return describe(status);
    }

    tracing::debug!(pid = child.id(), ?grace_period, "killing process after its grace period");
    let _ = child.start_kill();
    describe(child.wait().await)
}

async fn monitor_pidfd(
    process: AsyncFd<OwnedFd>,
    pid: u32,
    stop: oneshot::Receiver<()>,
    grace_period: Duration,
) -> String {
    // Only the parent can obtain the exit status.
    let exit_status = "status unknown: started by a previous agent".to_owned();
    tokio::select! {
        _ = process.readable() => return exit_status,
        _ = stop => {}
    }

    let signal = match stop_signal(pid) {
        Signal::SIGKILL => rustix::process::Signal::KILL,
        _ => rustix::process::Signal::TERM,
    };
    let _ = pidfd_send_signal(process.get_ref(), signal);
    let _ = pidfd_send_signal(process.get_ref(), rustix::process::Signal::CONT);
    if tokio::time::timeout(grace_period, process.readable()).await.is_err() {
        tracing::debug!(pid, ?grace_period, "killing process after its grace period");
        let _ = pidfd_send_signal(process.get_ref(), rustix::process::Signal::KILL);
        let _ = process.readable().await;
    }

    exit_status
}

fn describe(status: io::Result<std::process::ExitStatus>) -> String {
    match status {
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn spawn_idle() -> (std::process::Child, ProcessRecord) {
        let child = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let process = ProcessRecord::from_pid("sleep", child.id(), PathBuf::from("its.log")).unwrap();
        (child, process)
    }

    #[tokio::test]
    async fn stops_and_monitors_adopted_process() {
        let (mut child, process) = spawn_idle();
        let mut managed = ManagedProcess::adopt(&process, TIMEOUT).unwrap();
        assert_eq!((managed.pid(), managed.exit_message()), (child.id(), None));
        managed.stop().await;
        assert!(child.wait().unwrap().to_string().contains("15"));

        let (mut child, process) = spawn_idle();
        let managed = ManagedProcess::adopt(&process, TIMEOUT).unwrap();
        child.kill().unwrap();
        let exit_status = tokio::time::timeout(TIMEOUT, managed.wait()).await.unwrap();
        assert!(exit_status.starts_with("sleep exited") && exit_status.contains("its.log"), "{exit_status}");
        child.wait().unwrap();
        assert!(ManagedProcess::adopt(&process, TIMEOUT).is_none());
    }
}
