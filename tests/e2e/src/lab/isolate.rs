//! A place of its own for one run: user (rootless), process-id and mount namespaces.
//!
//! The outer process makes the namespaces and waits; the inner one, the first process of its process-id namespace, plays.
//! If the outer one is killed the inner one dies with it, and the kernel then ends everything else in the namespace.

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
use tokio::signal::unix::{SignalKind, signal};

use super::stage::GuestKind;

/// Set for the inner process: the folder of the run.
const RUN_DIR_ENV: &str = "NOVA_LAB_RUN";
/// Set for the inner process: the outer one, as /proc outside knows it.
const OUTER_PID_ENV: &str = "NOVA_LAB_OUTER";
/// What the folder of a run is called.
const RUN_DIR_PREFIX: &str = "nova-lab-";

/// Which side of the border we are on.
pub enum Role {
    /// Inside, with the folder of the run.
    Inner(PathBuf),
    /// Outside: the inner process ended like this.
    Outer(ExitCode),
}

/// Runs the same command line again inside; returns on both sides.
///
/// Must be called before any thread is started.
///
/// # Errors
/// When the kernel refuses the namespaces.
pub fn enter(guest: GuestKind) -> anyhow::Result<Role> {
    if let Some(run_dir) = std::env::var_os(RUN_DIR_ENV) {
        let run_dir = PathBuf::from(run_dir);
        init_inner(&run_dir)?;
        return Ok(Role::Inner(run_dir));
    }
    // First of all: from here on, whoever interrupts us finds somebody who cleans up.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let signals = runtime.block_on(async { listen_for_termination() })?;
    remove_stale_run_dirs(&std::env::temp_dir());
    let run_dir = tempfile::Builder::new().prefix(RUN_DIR_PREFIX).tempdir().context("a folder for the run")?;
    let _lock = lock_run_dir(run_dir.path())?;
    unshare_namespaces(guest)?;
    let code = runtime.block_on(run_inner(run_dir.path(), signals))?;
    Ok(Role::Outer(ExitCode::from(u8::try_from(code).unwrap_or(1))))
}

/// Locks the folder of a run for as long as the outer process lives.
fn lock_run_dir(run_dir: &Path) -> anyhow::Result<Flock<File>> {
    let dir = File::open(run_dir).context("the folder of the run")?;
    Flock::lock(dir, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| error).context("the folder of the run")
}

/// Removes the folders of runs that were killed. They are empty (what was in them was in memory), and nobody holds them; a
/// young one may belong to a run that is about to lock it.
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
            // Fails when it is not empty: then it is none of ours.
            let _ = std::fs::remove_dir(&path);
        }
    }
}

fn unshare_namespaces(guest: GuestKind) -> anyhow::Result<()> {
    let flags = CloneFlags::CLONE_NEWPID;
    if guest == GuestKind::Microvm {
        return unshare(flags).context("namespaces; microVM guests need root");
    }
    let (uid, gid) = (nix::unistd::geteuid(), nix::unistd::getegid());
    unshare(flags | CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET).context(
        "a user namespace; this machine forbids them to users: set the sysctls kernel.unprivileged_userns_clone=1 \
         and kernel.apparmor_restrict_unprivileged_userns=0, or run as root with --guest microvm",
    )?;
    std::fs::write("/proc/self/setgroups", "deny").context("setgroups")?;
    std::fs::write("/proc/self/uid_map", format!("0 {uid} 1")).context("uid_map")?;
    std::fs::write("/proc/self/gid_map", format!("0 {gid} 1")).context("gid_map")
}

/// Something that asks us to end.
struct SignalListener {
    signal: tokio::signal::unix::Signal,
    kind: SignalKind,
    message: &'static str,
}

/// Ctrl-C, `kill`, Ctrl-\, and a terminal that goes away.
fn listen_for_termination() -> std::io::Result<Vec<SignalListener>> {
    let kinds = [
        (SignalKind::interrupt(), "interrupted"),
        (SignalKind::terminate(), "asked to end"),
        (SignalKind::quit(), "asked to quit"),
        (SignalKind::hangup(), "the terminal is gone"),
    ];
    kinds.into_iter().map(|(kind, message)| Ok(SignalListener { signal: signal(kind)?, kind, message })).collect()
}

/// Starts the inner process and waits for it, for its exit code; a signal that asks us to end ends it first.
async fn run_inner(run_dir: &Path, mut signals: Vec<SignalListener>) -> anyhow::Result<i32> {
    let mut inner = tokio::process::Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(RUN_DIR_ENV, run_dir)
        .env(OUTER_PID_ENV, std::fs::read_link("/proc/self").context("/proc")?)
        .spawn()
        .context("the inner process")?;
    let received = std::future::poll_fn(|cx| {
        let received = signals.iter_mut().find_map(|listener| listener.signal.poll_recv(cx).is_ready().then_some((listener.kind, listener.message)));
        received.map_or(Poll::Pending, Poll::Ready)
    });
    tokio::select! {
        status = inner.wait() => {
            let status = status?;
            // 128 + number is how a shell says that a signal ended something.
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

/// Nobody may be there to read it, which must not keep us from cleaning up.
fn announce_cleanup(message: &str) {
    let _ = writeln!(std::io::stderr(), "\n{message}, cleaning up");
}

/// First steps of the inner process: die with the outer one, and see only our own processes and our own folder.
fn init_inner(run_dir: &Path) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("tie to the outer process")?;
    // It may have been killed before that line. /proc is still the outer one, which sees our parent.
    let outer = format!("PPid:\t{}", std::env::var(OUTER_PID_ENV).unwrap_or_default());
    if !std::fs::read_to_string("/proc/self/status").context("/proc")?.lines().any(|line| line == outer) {
        bail!("the outer process is gone");
    }
    unshare(CloneFlags::CLONE_NEWNS).context("a mount namespace")?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).context("private mounts")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("proc"), "/proc", Some("proc"), flags | MsFlags::MS_NOEXEC, none).context("/proc of our own")?;
    // What the run writes is in memory and goes with the namespace.
    mount(Some("tmpfs"), run_dir, Some("tmpfs"), flags, Some("mode=0755")).context("the folder of the run")
}

/// The command that enters the namespaces of a running lab from outside.
#[must_use]
pub fn nsenter_command(guest: GuestKind) -> String {
    let outer = std::env::var(OUTER_PID_ENV).unwrap_or_default();
    let user = if guest == GuestKind::Process { " --user --preserve-credentials" } else { "" };
    format!("nsenter --target $(pgrep -P {outer}){user} --mount --pid --net --")
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn removes_only_stale_run_dirs() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let create = |name: &str, is_old: bool| {
            let path = temp_dir.path().join(name);
            std::fs::create_dir(&path).expect("a folder");
            let age = Duration::from_secs(if is_old { 3600 } else { 1 });
            let times = std::fs::FileTimes::new().set_modified(SystemTime::now() - age);
            File::open(&path).expect("open").set_times(times).expect("times");
            path
        };
        let killed = create("nova-lab-killed", true);
        let retained = [create("nova-lab-young", false), create("nova-lab-running", true), create("else", true)];
        let running = lock_run_dir(&retained[1]).expect("locked");
        remove_stale_run_dirs(temp_dir.path());
        assert!(!killed.exists());
        assert!(retained.iter().all(|path| path.exists()), "{retained:?}");
        drop(running);
        remove_stale_run_dirs(temp_dir.path());
        assert!(!retained[1].exists(), "its run is gone");
    }
}
