//! Kills all processes of a UID before it is reassigned to another VMM or supervisor.
//!
//! An attacker that compromised the previous owner may have left processes behind. UID-based checks could not
//! distinguish them from the new owner, so they could read its image and receive its keys.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, alarm, setresuid};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use tokio::process::Command;
use tokio::time::timeout;

/// Name of the hidden subcommand.
const SUBCOMMAND: &str = "vacate";
/// Time allowed for killed processes to exit.
const KILL_TIMEOUT_SECS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The processes of a UID could not be killed.
#[derive(Debug, thiserror::Error)]
#[error("failed to kill the processes of user {user}: {cause}; see `ps -U {user}`")]
pub struct VacateError {
    user: u32,
    cause: io::Error,
}

/// Kills every process of `user` and waits until none remain, by running `self_exe` as that user.
///
/// # Errors
/// Fails if a process may have survived. The UID must not be reassigned in that case.
pub async fn vacate_uid(self_exe: &Path, user: u32) -> Result<(), VacateError> {
    match timeout(Duration::from_secs(KILL_TIMEOUT_SECS.into()), run_helper(self_exe, user)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(cause)) => Err(VacateError { user, cause }),
        Err(elapsed) => Err(VacateError { user, cause: elapsed.into() }),
    }
}

async fn run_helper(self_exe: &Path, user: u32) -> io::Result<()> {
    loop {
        let mut command = Command::new(self_exe);
        command.args([SUBCOMMAND, &user.to_string()]).stdin(Stdio::null()).kill_on_drop(true);
        match command.status().await {
            Ok(status) if status.success() => return Ok(()),
            // The target processes can kill the helper first, so retry.
            Ok(status) if status.signal().is_some() => {}
            Ok(status) => return Err(io::Error::other(status.to_string())),
            Err(error) => return Err(error),
        }
    }
}

/// Entry point of the helper process, which must be single-threaded.
///
/// # Errors
/// Fails if the process cannot switch to `user`.
pub fn kill_user_processes(user: u32) -> anyhow::Result<()> {
    // `setresuid` treats -1 as "leave unchanged".
    ensure!(user != 0 && user != u32::MAX, "user {user} is reserved");

    // Bound the run time in case the agent has exited.
    alarm::set(KILL_TIMEOUT_SECS);

    // With CAP_KILL, the `kill(-1)` below would hit every user's processes.
    let mut caps = capabilities(None).context("cannot read process capabilities")?;
    caps.effective.remove(CapabilitySet::KILL);
    caps.permitted.remove(CapabilitySet::KILL);
    set_capabilities(None, caps).context("cannot drop CAP_KILL")?;

    let root = Uid::from_raw(0);
    let uid = Uid::from_raw(user);
    setresuid(uid, uid, root).with_context(|| format!("cannot switch to user {user}: run nova-agent as root"))?;

    // The kernel signals all processes atomically with respect to fork. Finding none is not an error.
    let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
    setresuid(root, root, root).context("cannot switch back to root")?;

    while has_processes(user) {
        sleep(POLL_INTERVAL);
    }

    Ok(())
}

/// Returns whether `user` has any process that is not a zombie.
fn has_processes(user: u32) -> bool {
    let uid_line = format!("Uid:\t{user}\t");
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut statuses = processes.filter_map(|entry| fs::read_to_string(entry.path().join("status")).ok());
    statuses.any(|status| {
        let has_line = |prefix: &str| status.lines().any(|line| line.starts_with(prefix));
        has_line(&uid_line) && !has_line("State:\tZ")
    })
}
