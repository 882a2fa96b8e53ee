//! A process as it is written down, and found again by an agent that is not its parent.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use nova_daemon::sys::register;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

/// A process that we, or an agent before us, have started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    /// What it is.
    pub name: String,
    /// Its id.
    pub pid: u32,
    /// When it started: no other process with this id has the same.
    pub started: String,
    /// What it says.
    pub log: PathBuf,
}

impl ProcessRecord {
    /// A process that runs now; none: it has ended already.
    #[must_use]
    pub fn from_pid(name: &str, pid: u32, log: PathBuf) -> Option<Self> {
        Some(Self { name: name.to_owned(), pid, started: start_time(pid)?, log })
    }

    /// Whether it still runs.
    #[must_use]
    pub fn is_running(&self) -> bool {
        start_time(self.pid).as_ref() == Some(&self.started)
    }

    /// A handle that becomes readable when it ends; none: it has ended, or there is none to be had.
    pub(super) fn open_pidfd(&self) -> Option<AsyncFd<OwnedFd>> {
        let pid = Pid::from_raw(i32::try_from(self.pid).ok()?)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        // Looked at with the handle open: if it is the right one now, it was when the handle was made.
        self.is_running().then_some(())?;
        register(pidfd).ok()
    }
}

/// The boot of the machine, and the ticks from there to the start of the process.
fn start_time(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name before it stands in brackets and may have anything in it.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    // Fields 3 and 22 of proc(5). Who waits to be reaped runs no more.
    let state = fields.next().filter(|state| !matches!(*state, "Z" | "X"));
    let ticks = state.and_then(|_| fields.nth(18))?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {ticks}", boot.trim()))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn distinguishes_reused_pid() {
        // It ends with this test, however that ends.
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("starts");
        let process = ProcessRecord::from_pid("sleep", child.id(), PathBuf::new()).expect("it runs");
        assert!(process.is_running());
        assert!(!ProcessRecord { started: "another boot 1".to_owned(), ..process.clone() }.is_running());
        child.kill().expect("killed");
        child.wait().expect("reaped");
        assert!(!process.is_running());
    }
}
