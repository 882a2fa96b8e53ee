//! Users that one VMM or supervisor had and another one gets. Whoever took over the first may have left processes behind, which would be the
//! next one for everybody who goes by the user: they would read its image, and be given its keys. So all of them end before.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, alarm, setresuid};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use tokio::process::Command;
use tokio::time::timeout;

/// Name of the hidden sub-command.
const SUBCOMMAND: &str = "vacate";
/// Seconds that what was killed may take to end.
const KILL_TIMEOUT_SECS: u32 = 10;
/// How often it is looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Ends every process of `user`, and returns when nobody is left. Our own program `self_exe` does it as that user.
///
/// # Errors
/// When somebody may be left: nobody else may get the user.
pub async fn vacate_uid(self_exe: &Path, user: u32) -> Result<(), String> {
    let run_helper = async {
        loop {
            let mut command = Command::new(self_exe);
            command.args([SUBCOMMAND, &user.to_string()]).stdin(Stdio::null()).kill_on_drop(true);
            match command.status().await {
                Ok(status) if status.success() => return Ok(()),
                // Those whom it is to end may end it first, if they are quick.
                Ok(status) if status.signal().is_some() => {}
                Ok(status) => return Err(status.to_string()),
                Err(error) => return Err(error.to_string()),
            }
        }
    };
    let result = timeout(Duration::from_secs(KILL_TIMEOUT_SECS.into()), run_helper).await;
    let result = result.unwrap_or_else(|_| Err(format!("not within {KILL_TIMEOUT_SECS} s")));
    result.map_err(|cause| format!("cannot end what runs as user {user}: {cause}; see `ps -U {user}`"))
}

/// The part of [`leave_nobody`] that is a process of its own. It must have one thread.
///
/// # Errors
/// When the system does not let us become the user.
pub fn kill_user_processes(user: u32) -> anyhow::Result<()> {
    // The kernel takes the highest number for "as before".
    ensure!(user != 0 && user != u32::MAX, "user {user} is given to nobody");
    // Whoever waits for us may be gone.
    alarm::set(KILL_TIMEOUT_SECS);
    // Who has this one ends everybody's processes below.
    let mut caps = capabilities(None).context("cannot read our capabilities")?;
    caps.effective.remove(CapabilitySet::KILL);
    caps.permitted.remove(CapabilitySet::KILL);
    set_capabilities(None, caps).context("cannot give up a capability")?;
    let (root, uid) = (Uid::from_raw(0), Uid::from_raw(user));
    setresuid(uid, uid, root).with_context(|| format!("cannot become user {user}: run nova-agent as root"))?;
    // All in one step of the kernel, in which nobody forks. That there was nobody is fine.
    let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
    setresuid(root, root, root).context("cannot become root again")?;
    while has_processes(user) {
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Whether a process of the user is there that is not only waiting to be reaped.
fn has_processes(user: u32) -> bool {
    let uid_line = format!("Uid:\t{user}\t");
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut statuses = processes.filter_map(|entry| fs::read_to_string(entry.path().join("status")).ok());
    statuses.any(|status| {
        let has_line = |prefix: &str| status.lines().any(|line| line.starts_with(prefix));
        has_line(&uid_line) && !has_line("State:\tZ")
    })
}
