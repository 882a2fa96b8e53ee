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

use super::{Marks, Process};
use crate::launch::Launch;

/// A process with a name, watched by a task. Dropping it ends the process.
#[derive(Debug)]
pub struct Owned {
    name: String,
    pid: u32,
    log: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    end: watch::Receiver<Option<String>>,
}

impl Owned {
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
        marks: &Marks,
        write_down: impl FnOnce(Process),
    ) -> io::Result<Self> {
        let out = std::fs::OpenOptions::new().create(true).append(true).open(log)?;
        let (mut word, waiting) = UnixStream::pair()?;
        let child = Command::new(self_exe)
            .args(launch.to_args())
            .stdin(if launch.outlives_us() { Stdio::from(OwnedFd::from(waiting)) } else { Stdio::null() })
            .stdout(out.try_clone()?)
            .stderr(out)
            .kill_on_drop(!launch.outlives_us())
            .spawn()?;
        let pid = child.id().unwrap_or_default();
        let mut mark = None;
        if launch.outlives_us() {
            // If it has ended already, its log says why.
            if let Some(process) = Process::running(name, pid, log.to_owned()) {
                mark = Some(marks.set(&process));
                write_down(process);
            }
            let _ = word.write_all(b"!");
        }
        let patience = launch.patience();
        Ok(Self::watched(name, pid, log, |stop| async move {
            let how = reap(child, stop, patience).await;
            if let Some(mark) = mark {
                let _ = std::fs::remove_file(mark);
            }
            how
        }))
    }

    /// Takes over a process that an agent before us has started; none: it has ended.
    #[must_use]
    pub fn adopt(process: &Process, patience: Duration) -> Option<Self> {
        let handle = process.open()?;
        Some(Self::watched(&process.name, process.pid, &process.log, |stop| watch_over(handle, stop, patience)))
    }

    /// Something that ends when `watch` returns, which says how. `watch` ends it when it is told to stop.
    pub(crate) fn watched<T: Future<Output = String> + Send + 'static>(
        name: &str,
        pid: u32,
        log: &Path,
        watch: impl FnOnce(oneshot::Receiver<()>) -> T,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let (ended, end) = watch::channel(None);
        let watch = watch(stopped);
        tokio::spawn(async move {
            let how = watch.await;
            let _ = ended.send(Some(how));
        });
        Self { name: name.to_owned(), pid, log: log.to_path_buf(), stop: Some(stop), end }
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
    pub fn ended(&self) -> Option<String> {
        self.end.borrow().as_ref().map(|how| format!("{} ended ({how}), see {}", self.name, self.log.display()))
    }

    /// Waits until it has ended.
    pub async fn wait(&self) -> String {
        let mut end = self.end.clone();
        let _ = end.wait_for(Option::is_some).await;
        self.ended().unwrap_or_else(|| format!("{} is gone", self.name))
    }

    /// Asks it to end, then makes it, and reaps it.
    pub async fn stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        let _ = self.end.wait_for(Option::is_some).await;
    }
}

async fn reap(mut child: Child, stop: oneshot::Receiver<()>, patience: Duration) -> String {
    tokio::select! {
        status = child.wait() => return describe(status),
        _ = stop => {}
    }
    // Not reaped yet, so the pid is still this child's.
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    }
    if let Ok(status) = tokio::time::timeout(patience, child.wait()).await {
        return describe(status);
    }
    let _ = child.start_kill();
    describe(child.wait().await)
}

async fn watch_over(process: AsyncFd<OwnedFd>, stop: oneshot::Receiver<()>, patience: Duration) -> String {
    // How it ended is told to its parent alone.
    let how = "nobody knows how: it was started before this agent".to_owned();
    tokio::select! {
        _ = process.readable() => return how,
        _ = stop => {}
    }
    let _ = pidfd_send_signal(process.get_ref(), rustix::process::Signal::TERM);
    if tokio::time::timeout(patience, process.readable()).await.is_err() {
        let _ = pidfd_send_signal(process.get_ref(), rustix::process::Signal::KILL);
        let _ = process.readable().await;
    }
    how
}

fn describe(status: io::Result<std::process::ExitStatus>) -> String {
    status.map_or_else(|error| error.to_string(), |status| status.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    fn sleeper() -> (std::process::Child, Process) {
        let child = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().expect("starts");
        let process = Process::running("sleep", child.id(), PathBuf::from("its.log")).expect("it runs");
        (child, process)
    }

    #[tokio::test]
    async fn what_another_agent_has_started_is_stopped_and_its_end_is_noticed() {
        let (mut child, process) = sleeper();
        let mut owned = Owned::adopt(&process, PATIENCE).expect("it runs");
        assert_eq!((owned.pid(), owned.ended()), (child.id(), None));
        owned.stop().await;
        assert!(child.wait().expect("reaped").to_string().contains("15"));

        let (mut child, process) = sleeper();
        let owned = Owned::adopt(&process, PATIENCE).expect("it runs");
        child.kill().expect("killed");
        let how = tokio::time::timeout(PATIENCE, owned.wait()).await.expect("noticed");
        assert!(how.starts_with("sleep ended") && how.contains("its.log"), "{how}");
        child.wait().expect("reaped");
        assert!(Owned::adopt(&process, PATIENCE).is_none());
    }
}
