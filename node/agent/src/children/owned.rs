//! Processes that end when we say so: stopped and reaped in order. A child of ours ends with us, unless it shall outlive us; one that an
//! agent before us has started is watched by a handle of the kernel, since nobody but its parent can wait for it.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::pidfd_send_signal;
use tokio::io::unix::AsyncFd;
use tokio::process::{Child, Command};
use tokio::sync::{oneshot, watch};

use super::{ProcessMarkers, ProcessRecord};
use crate::launch::Launch;

/// A process with a name, watched by a task. Dropping it ends the process.
#[derive(Debug)]
pub struct ManagedProcess {
    name: String,
    pid: u32,
    log: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    exit_rx: watch::Receiver<Option<String>>,
}

impl ManagedProcess {
    /// Starts `launch` through our own program `self_exe`, which gives it its namespaces and ties its life to ours.
    /// What it says goes to `log`. A child that shall outlive us begins only after `write_down`.
    ///
    /// # Errors
    /// When the process cannot be started.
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
        let child = Command::new(self_exe)
            .args(launch.to_args())
            .stdin(if launch.is_detached() { Stdio::from(OwnedFd::from(release_rx)) } else { Stdio::null() })
            .stdout(out.try_clone()?)
            .stderr(out)
            .kill_on_drop(!launch.is_detached())
            .spawn()?;
        let pid = child.id().unwrap_or_default();
        let mut marker = None;
        if launch.is_detached() {
            // If it has ended already, its log says why.
            if let Some(process) = ProcessRecord::from_pid(name, pid, log.to_owned()) {
                marker = Some(markers.create(&process));
                persist(process);
            }
            let _ = release_tx.write_all(b"!");
        }
        let grace_period = launch.grace_period();
        Ok(Self::with_monitor(name, pid, log, |stop| async move {
            let exit_status = reap(child, stop, grace_period).await;
            if let Some(marker) = marker {
                let _ = std::fs::remove_file(marker);
            }
            exit_status
        }))
    }

    /// Takes over a process that an agent before us has started; none: it has ended.
    #[must_use]
    pub fn adopt(process: &ProcessRecord, grace_period: Duration) -> Option<Self> {
        let handle = process.open_pidfd()?;
        Some(Self::with_monitor(&process.name, process.pid, &process.log, |stop| monitor_pidfd(handle, stop, grace_period)))
    }

    /// Something that ends when `watch` returns, which says how. `watch` ends it when it is told to stop.
    pub(crate) fn with_monitor<T: Future<Output = String> + Send + 'static>(
        name: &str,
        pid: u32,
        log: &Path,
        monitor: impl FnOnce(oneshot::Receiver<()>) -> T,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let (exit_tx, exit_rx) = watch::channel(None);
        let monitor = monitor(stopped);
        tokio::spawn(async move {
            let exit_status = monitor.await;
            let _ = exit_tx.send(Some(exit_status));
        });
        Self { name: name.to_owned(), pid, log: log.to_path_buf(), stop: Some(stop), exit_rx }
    }

    /// What the process is.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// How it ended, if it did.
    #[must_use]
    pub fn exit_message(&self) -> Option<String> {
        self.exit_rx.borrow().as_ref().map(|exit_status| format!("{} ended ({exit_status}), see {}", self.name, self.log.display()))
    }

    /// Waits until it has ended.
    pub async fn wait(&self) -> String {
        let mut exit_rx = self.exit_rx.clone();
        let _ = exit_rx.wait_for(Option::is_some).await;
        self.exit_message().unwrap_or_else(|| format!("{} is gone", self.name))
    }

    /// Asks it to end, then makes it, and reaps it.
    pub async fn stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        let _ = self.exit_rx.wait_for(Option::is_some).await;
    }
}

async fn reap(mut child: Child, stop: oneshot::Receiver<()>, grace_period: Duration) -> String {
    tokio::select! {
        status = child.wait() => return describe(status),
        _ = stop => {}
    }
    // Not reaped yet, so the pid is still this child's.
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    }
    if let Ok(status) = tokio::time::timeout(grace_period, child.wait()).await {
        return describe(status);
    }
    let _ = child.start_kill();
    describe(child.wait().await)
}

async fn monitor_pidfd(process: AsyncFd<OwnedFd>, stop: oneshot::Receiver<()>, grace_period: Duration) -> String {
    // How it ended is told to its parent alone.
    let exit_status = "nobody knows how: it was started before this agent".to_owned();
    tokio::select! {
        _ = process.readable() => return exit_status,
        _ = stop => {}
    }
    let _ = pidfd_send_signal(process.get_ref(), rustix::process::Signal::TERM);
    if tokio::time::timeout(grace_period, process.readable()).await.is_err() {
        let _ = pidfd_send_signal(process.get_ref(), rustix::process::Signal::KILL);
        let _ = process.readable().await;
    }
    exit_status
}

fn describe(status: io::Result<std::process::ExitStatus>) -> String {
    status.map_or_else(|error| error.to_string(), |status| status.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn spawn_idle() -> (std::process::Child, ProcessRecord) {
        let child = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().expect("starts");
        let process = ProcessRecord::from_pid("sleep", child.id(), PathBuf::from("its.log")).expect("it runs");
        (child, process)
    }

    #[tokio::test]
    async fn stops_and_monitors_adopted_process() {
        let (mut child, process) = spawn_idle();
        let mut managed = ManagedProcess::adopt(&process, TIMEOUT).expect("it runs");
        assert_eq!((managed.pid(), managed.exit_message()), (child.id(), None));
        managed.stop().await;
        assert!(child.wait().expect("reaped").to_string().contains("15"));

        let (mut child, process) = spawn_idle();
        let managed = ManagedProcess::adopt(&process, TIMEOUT).expect("it runs");
        child.kill().expect("killed");
        let exit_status = tokio::time::timeout(TIMEOUT, managed.wait()).await.expect("noticed");
        assert!(exit_status.starts_with("sleep ended") && exit_status.contains("its.log"), "{exit_status}");
        child.wait().expect("reaped");
        assert!(ManagedProcess::adopt(&process, TIMEOUT).is_none());
    }
}
