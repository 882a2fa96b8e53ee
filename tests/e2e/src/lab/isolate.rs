//! Isolates a run in its own PID and mount namespaces, and a user namespace when rootless.
//!
//! The outer process creates the namespaces and waits. The inner process is PID 1 of the new namespace and runs the
//! scenario. If the outer process is killed, the inner one dies with it and the kernel kills everything else in the
//! namespace.

use std::fs::File;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use tokio::signal::unix::{SignalKind, signal};

use super::artifacts::GuestKind;

/// Environment variable that passes the run directory to the inner process.
const RUN_DIR_ENV: &str = "NOVA_LAB_RUN";
/// Environment variable that passes the outer process's PID, as seen in the host's `/proc`.
const OUTER_PID_ENV: &str = "NOVA_LAB_OUTER";
/// Name prefix of run directories.
const RUN_DIR_PREFIX: &str = "nova-lab-";

/// The process in which [`enter`] returned.
pub enum Role {
    /// The inner process, with the run directory.
    Inner(PathBuf),
    /// The outer process, with the exit code of the inner one.
    Outer(ExitCode),
}

/// Re-executes the current command line in new namespaces. Returns in both processes.
///
/// Must be called before any thread is started.
///
/// # Errors
/// Fails if the kernel does not permit the namespaces.
pub fn enter(guest: GuestKind) -> anyhow::Result<Role> {
    if let Some(run_dir) = std::env::var_os(RUN_DIR_ENV) {
        let run_dir = PathBuf::from(run_dir);
        init_inner(&run_dir)?;
        return Ok(Role::Inner(run_dir));
    }

    // Install signal handlers first, so that any later interruption triggers cleanup.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let signals = runtime.block_on(async { listen_for_termination() })?;
    remove_stale_run_dirs(&std::env::temp_dir());
    let run_dir =
        tempfile::Builder::new().prefix(RUN_DIR_PREFIX).tempdir().context("failed to create the run directory")?;
    let _lock = lock_run_dir(run_dir.path())?;
    unshare_namespaces(guest)?;
    let code = runtime.block_on(run_inner(run_dir.path(), signals))?;
    Ok(Role::Outer(ExitCode::from(u8::try_from(code).unwrap_or(1))))
}

/// Locks a run directory. The outer process holds the lock for its lifetime.
fn lock_run_dir(run_dir: &Path) -> anyhow::Result<Flock<File>> {
    let dir = File::open(run_dir).context("failed to open the run directory")?;
    Flock::lock(dir, FlockArg::LockExclusiveNonblock)
        .map_err(|(_, error)| error)
        .context("failed to lock the run directory")
}

/// Removes the directories of killed runs, which are unlocked and empty because their contents were on a tmpfs. Recent
/// directories are skipped, since a starting run may be about to lock one.
fn remove_stale_run_dirs(temp_dir: &Path) {
    let is_old = |path: &Path| {
        let modified = std::fs::symlink_metadata(path).and_then(|meta| meta.modified());
        modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > Duration::from_secs(60)))
    };

    let entries = std::fs::read_dir(temp_dir).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(RUN_DIR_PREFIX.as_bytes())) {
        let path = entry.path();
        if is_old(&path)
            && let Ok(_lock) = lock_run_dir(&path)
        {
            // Fails if the directory is not empty, in which case it is not ours.
            let _ = std::fs::remove_dir(&path);
        }
    }
}

fn unshare_namespaces(guest: GuestKind) -> anyhow::Result<()> {
    let flags = CloneFlags::CLONE_NEWPID;
    if guest == GuestKind::Microvm && nix::unistd::geteuid().is_root() {
        return unshare(flags).context("failed to create a PID namespace");
    }

    let uid = nix::unistd::geteuid();
    let gid = nix::unistd::getegid();

    unshare(flags | CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET).context(
        "failed to create a user namespace; see docs/contributing/testing.md#the-demo, or run as root with --guest microvm",
    )?;

    std::fs::write("/proc/self/setgroups", "deny").context("setgroups")?;
    std::fs::write("/proc/self/uid_map", format!("0 {uid} 1")).context("uid_map")?;
    std::fs::write("/proc/self/gid_map", format!("0 {gid} 1")).context("gid_map")
}

/// Returns whether the inner process is in a user namespace with a single user.
pub(crate) fn is_rootless() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    map.split_whitespace().skip(2).eq(["1"])
}

/// A listener for one termination signal.
struct SignalListener {
    signal: tokio::signal::unix::Signal,
    kind: SignalKind,
    message: &'static str,
}

/// Listens for SIGINT, SIGTERM, SIGQUIT and SIGHUP.
fn listen_for_termination() -> std::io::Result<Vec<SignalListener>> {
    let kinds = [
        (SignalKind::interrupt(), "interrupted"),
        (SignalKind::terminate(), "received SIGTERM"),
        (SignalKind::quit(), "received SIGQUIT"),
        (SignalKind::hangup(), "received SIGHUP"),
    ];
    kinds.into_iter().map(|(kind, message)| Ok(SignalListener { signal: signal(kind)?, kind, message })).collect()
}

/// Spawns the inner process and returns its exit code. A termination signal kills it first.
async fn run_inner(run_dir: &Path, mut signals: Vec<SignalListener>) -> anyhow::Result<i32> {
    let mut inner = tokio::process::Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(RUN_DIR_ENV, run_dir)
        .env(OUTER_PID_ENV, std::fs::read_link("/proc/self").context("/proc")?)
        .spawn()
        .context("failed to spawn the inner process")?;

    let received = std::future::poll_fn(|cx| {
        let received = signals
            .iter_mut()
            .find_map(|listener| listener.signal.poll_recv(cx).is_ready().then_some((listener.kind, listener.message)));
        received.map_or(Poll::Pending, Poll::Ready)
    });

    tokio::select! {
        status = inner.wait() => {
            let status = status?;
            // Shell convention: 128 plus the signal number.
            Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
        }
        (kind, message) = received => {
            announce_cleanup(message);
            inner.start_kill()?;
            inner.wait().await?;
            Ok(128 + kind.as_raw_value())
        }
    }
}

/// Ignores write errors, because a closed terminal must not prevent cleanup.
fn announce_cleanup(message: &str) {
    let _ = writeln!(std::io::stderr(), "\n{message}, cleaning up");
}

/// Sets up the inner process: ties it to its parent's lifetime, and mounts a private `/proc` and run directory.
fn init_inner(run_dir: &Path) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("failed to set the parent death signal")?;

    // The parent may have died before the call above. `/proc` is still the host's, so the parent is visible.
    let outer = format!("PPid:\t{}", std::env::var(OUTER_PID_ENV).unwrap_or_default());
    if !std::fs::read_to_string("/proc/self/status").context("/proc")?.lines().any(|line| line == outer) {
        bail!("the outer process has exited");
    }

    // The daemons refuse directories that a group can write, and must read the lab's files as other users.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);

    unshare(CloneFlags::CLONE_NEWNS).context("failed to create a mount namespace")?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).context("failed to make mounts private")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("proc"), "/proc", Some("proc"), flags | MsFlags::MS_NOEXEC, none).context("failed to mount /proc")?;

    // On a tmpfs, the run's files disappear with the namespace.
    mount(Some("tmpfs"), run_dir, Some("tmpfs"), flags, Some("mode=0755")).context("failed to mount the run directory")
}

/// Returns the `nsenter` command that enters the namespaces of this lab.
pub fn nsenter_command() -> String {
    let outer = std::env::var(OUTER_PID_ENV).unwrap_or_default();
    let user = if is_rootless() { " --user --preserve-credentials" } else { "" };
    format!("nsenter -t $(pgrep -P {outer}){user} --mount --pid")
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn removes_only_stale_run_dirs() {
        let temp_dir = tempfile::tempdir().unwrap();
        let create = |name: &str, is_old: bool| {
            let path = temp_dir.path().join(name);
            std::fs::create_dir(&path).unwrap();
            let age = Duration::from_secs(if is_old { 3600 } else { 1 });
            let times = std::fs::FileTimes::new().set_modified(SystemTime::now() - age);
            File::open(&path).unwrap().set_times(times).unwrap();
            path
        };

        let killed = create("nova-lab-killed", true);
        let retained = [create("nova-lab-young", false), create("nova-lab-running", true), create("else", true)];
        let running = lock_run_dir(&retained[1]).unwrap();
        remove_stale_run_dirs(temp_dir.path());
        assert!(!killed.exists());
        assert!(retained.iter().all(|path| path.exists()), "{retained:?}");

        drop(running);
        remove_stale_run_dirs(temp_dir.path());
        assert!(!retained[1].exists(), "an unlocked directory should be removed");
    }
}
