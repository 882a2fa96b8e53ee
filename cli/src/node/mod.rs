//! The local node: the production daemons, with generated keys and configuration.
//!
//! ```text
//! nova node run --> nova-agent --keep --> nova-supervisor, nova-syscall-supervisor, guests
//! ```
//!
//! Any of these processes can be killed. `nova node run` (see [`crate::daemon`]) restarts the agent, the agent
//! adopts or restarts its children, and the next command restarts `nova node run`.
//!
//! A supervisor's jail has the whole directory of each file that it uses, so they are kept apart:
//!
//! | Under `node/` | Contents | Visible to |
//! |---|---|---|
//! | `.` | Signing keys, configuration, rules and placements | No supervisor |
//! | `policy/` | Bundle, verification keys, hosts file, root certificates | All supervisors |
//! | `control/` | The agent's control socket | The shared supervisor |
//! | `secrets/NAME/` | SVIDs and credentials | One network supervisor |
//! | `shared/`, `dedicated/NAME.TENANT/own/` | Audit log, admin socket, bundle store | One network supervisor |
//! | `syscalls/`, `syscall-inputs/` | Audit log and admin socket; profiles and endpoints | The syscall supervisor |
//! | `recordings/` | Syscalls of `--record` runs | The syscall supervisor |

mod publish;

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nova_agent::admin::NodeStatus;
use nova_agent::host::{start_time, stop_signal};
use nova_agent::shared_name;
use nova_local::admin::{poll, signal, status, syscall_socket};
use nova_local::home::{self, Home, StateLock};
use nova_local::{config, pki};

pub(crate) use self::publish::{apply, compile, remove_secrets, store_secrets};
use crate::output;

/// Covers building the initramfs and probing KVM.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a command waits silently for a node that it did not start. A crashed daemon is back sooner.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// Starts the node unless it is running, and returns its status once it can run workloads.
pub(crate) fn ensure_running(home: &Home) -> anyhow::Result<NodeStatus> {
    let mut daemon: Option<Child> = None;
    let mut problem = "the node agent is not responding".to_owned();
    let log_start = fs::metadata(home.join("node/node.log")).map_or(0, |metadata| metadata.len());
    let mut warn_at = Some(Instant::now() + QUIET_PERIOD);
    let started = poll(START_TIMEOUT, || {
        if daemon.is_none() && warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            output::note(&format!("nova: waiting for the node: {problem}; run `nova doctor` to find the cause"));
        }
        if daemon_pid(home).is_none() {
            match daemon.as_mut().map(Child::try_wait).transpose()? {
                None => daemon = Some(nova_local::spawn::spawn(home)?),
                Some(Some(exit)) if !exit.success() => {
                    bail!("failed to start the node:\n{}", log_tail(home, log_start))
                }
                // It found another one running, which has stopped since.
                Some(Some(_)) => daemon = None,
                Some(None) => {}
            }
            return Ok(None);
        }
        let Ok(status) = status(home) else { return Ok(None) };
        let is_synced = status.slots.iter().any(|slot| slot.live && slot.dedicated.is_empty());
        problem =
            match status.supervisors.iter().find(|supervisor| supervisor.pid == 0 && supervisor.dedicated.is_empty()) {
                Some(supervisor) => supervisor.reason.clone(),
                _ if is_synced => "the syscall supervisor is not responding".to_owned(),
                _ => "the supervisor is not responding".to_owned(),
            };
        Ok((is_synced && UnixStream::connect(syscall_socket(home)).is_ok()).then_some(status))
    })?;
    started.with_context(|| format!("failed to start the node: {problem}\n{}", log_tail(home, log_start)))
}

/// Returns the last lines that the node has logged since `offset`.
fn log_tail(home: &Home, offset: u64) -> String {
    let log = fs::read(home.join("node/node.log")).unwrap_or_default();
    let text = String::from_utf8_lossy(log.get(usize::try_from(offset).unwrap_or(0)..).unwrap_or_default());
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(5)..].iter().map(|line| format!("  {}\n", output::escape(line))).collect()
}

/// Returns whether the node was stopped on purpose, or has never run. A crash leaves the PID file behind.
pub(crate) fn is_stopped(home: &Home) -> bool {
    !home.join("node/node.pid").exists()
}

/// Returns the PID of `nova node run`, which holds a lock on its PID file.
pub(crate) fn daemon_pid(home: &Home) -> Option<u32> {
    daemon_pid_in(home.dir())
}

/// Like [`daemon_pid`], for a state directory that has not been opened.
pub(crate) fn daemon_pid_in(home: &Path) -> Option<u32> {
    let path = home.join("node/node.pid");
    File::open(&path).ok()?.try_lock_shared().err()?;
    fs::read_to_string(path).ok()?.parse().ok()
}

/// Creates or renews all inputs of the daemons. Supervisors restart if their configuration has changed.
pub(crate) fn refresh(home: &Home, lock: &StateLock) -> anyhow::Result<()> {
    home::create_private_dir(&home.join("node/dedicated"))?;
    for dir in ["policy", "control", "shared", "syscalls", "syscall-inputs", "syscall-inputs/profiles", "recordings"] {
        home::create_supervisor_dir(&home.join("node").join(dir))?;
    }

    pki::create(home)?;
    let has_changed = config::write(home)?;
    apply(home, lock)?;
    if has_changed && let Ok(status) = status(home) {
        // The agent restarts it. Dedicated supervisors keep the configuration that they started with.
        let shared = status.supervisors.iter().filter(|supervisor| supervisor.name == shared_name(0));
        shared.for_each(|supervisor| signal(supervisor.pid, stop_signal(supervisor.pid)));
    }
    Ok(())
}

pub(crate) fn wait_for_exit(pid: u32) -> anyhow::Result<()> {
    let exited = poll(START_TIMEOUT, || Ok(start_time(pid).is_none().then_some(())))?;
    exited.with_context(|| format!("timed out waiting for process {pid} to exit"))
}
