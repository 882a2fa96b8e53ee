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
pub struct Process {
    /// What it is.
    pub name: String,
    /// Its id.
    pub pid: u32,
    /// When it started: no other process with this id has the same.
    pub started: String,
    /// What it says.
    pub log: PathBuf,
}

impl Process {
    /// A process that runs now; none: it has ended already.
    #[must_use]
    pub fn running(name: &str, pid: u32, log: PathBuf) -> Option<Self> {
        Some(Self { name: name.to_owned(), pid, started: start_of(pid)?, log })
    }

    /// Whether it still runs.
    #[must_use]
    pub fn runs(&self) -> bool {
        start_of(self.pid).as_ref() == Some(&self.started)
    }

    /// A handle that becomes readable when it ends; none: it has ended, or there is none to be had.
    pub(super) fn open(&self) -> Option<AsyncFd<OwnedFd>> {
        let pid = Pid::from_raw(i32::try_from(self.pid).ok()?)?;
        let handle = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        // Looked at with the handle open: if it is the right one now, it was when the handle was made.
        self.runs().then_some(())?;
        register(handle).ok()
    }
}

/// The boot of the machine, and the ticks from there to the start of the process.
fn start_of(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name before it stands in brackets and may have anything in it.
    let mut behind_name = stat.rsplit_once(')')?.1.split_whitespace();
    // Fields 3 and 22 of proc(5). Who waits to be reaped runs no more.
    let state = behind_name.next().filter(|state| !matches!(*state, "Z" | "X"));
    let ticks = state.and_then(|_| behind_name.nth(18))?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {ticks}", boot.trim()))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_process_is_known_by_its_start_and_not_by_its_id_alone() {
        // It ends with this test, however that ends.
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("starts");
        let process = Process::running("sleep", child.id(), PathBuf::new()).expect("it runs");
        assert!(process.runs());
        assert!(!Process { started: "another boot 1".to_owned(), ..process.clone() }.runs());
        child.kill().expect("killed");
        child.wait().expect("reaped");
        assert!(!process.runs());
    }
}
