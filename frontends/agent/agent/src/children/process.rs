//! A persistent process identity, which lets an agent find a process that is not its child.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_daemon::sys::register;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

use crate::host::start_time;

/// A process started by this agent or a previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    /// Name used in messages.
    pub name: String,
    pub pid: u32,
    /// Boot ID and start time, which distinguish the process from others with the same PID.
    pub started: String,
    /// Path of the process's log file.
    pub log: PathBuf,
}

impl ProcessRecord {
    /// Identifies the running process `pid`. Returns `None` if it has already exited.
    pub(crate) fn from_pid(name: &str, pid: u32, log: PathBuf) -> Option<Self> {
        Some(Self { name: name.to_owned(), pid, started: start_time(pid)?, log })
    }

    pub fn is_running(&self) -> bool {
        start_time(self.pid).as_ref() == Some(&self.started)
    }

    /// Opens a pidfd that becomes readable when the process exits. Returns `None` if it has exited or no pidfd is
    /// available.
    pub(super) fn open_pidfd(&self) -> Option<AsyncFd<OwnedFd>> {
        let pid = Pid::from_raw(i32::try_from(self.pid).ok()?)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok()?;

        // Verify after opening: if the PID still belongs to this process, it did when the pidfd was created.
        if !self.is_running() {
            return None;
        }
        register(pidfd).ok()
    }
}

/// The directory of marker files for processes that outlive the agent.
///
/// A marker is an empty file whose name identifies the process. It lets the next agent find and stop a process even if
/// the corresponding record is corrupt.
#[derive(Debug, Clone)]
pub struct ProcessMarkers(pub(super) PathBuf);

impl ProcessMarkers {
    /// Returns the markers in `run_dir`.
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.join("state/processes"))
    }

    /// Creates a marker for `process` and returns its path, to be removed when the process exits.
    pub(super) fn create(&self, process: &ProcessRecord) -> PathBuf {
        let ProcessRecord { name, pid, started, .. } = process;
        let marker = self.0.join(format!("{name} {pid} {started}"));
        if let Err(error) = self.write(&marker) {
            tracing::warn!(%error, "failed to write {}: fix this before restarting the agent", marker.display());
        }
        marker
    }

    fn write(&self, marker: &Path) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::write(marker, "")
    }
}

pub(super) fn parse_marker(marker: &Path) -> Option<ProcessRecord> {
    let mut fields = marker.file_name()?.to_str()?.splitn(3, ' ');
    let name = fields.next()?.to_owned();
    let pid = fields.next()?.parse().ok()?;
    let started = fields.next()?.to_owned();
    Some(ProcessRecord { name, pid, started, log: PathBuf::new() })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn distinguishes_reused_pid() {
        // `cat` exits when its stdin closes, so it cannot outlive the test.
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = ProcessRecord::from_pid("sleep", child.id(), PathBuf::new()).unwrap();
        assert!(process.is_running());
        assert!(!ProcessRecord { started: "another boot 1".to_owned(), ..process.clone() }.is_running());

        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!process.is_running());
    }
}
