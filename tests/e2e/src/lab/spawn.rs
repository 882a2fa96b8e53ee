//! Spawns lab processes. Each runs in a given network namespace, has its own log file and dies with the lab.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getppid};
use nova_testkit::programs::{KillOnDrop, SecretPipe, log_tail};
use nova_testkit::workspace_binary;
use serde::de::DeserializeOwned;

use super::wait_for;

/// Arguments of `nova-scenario enter`, the wrapper that starts every lab process.
#[derive(clap::Args)]
pub struct Args {
    /// Join the network namespace of this PID
    #[arg(long)]
    net: Option<u32>,
    /// Create a new network namespace
    #[arg(long, conflicts_with = "net")]
    new_net: bool,
    /// PID of the parent, whose exit kills this process
    #[arg(long)]
    parent: i32,
    /// Program to run and its arguments
    #[arg(required = true, last = true)]
    command: Vec<OsString>,
}

/// Sets the parent death signal, enters the network namespace and executes the command. Returns only on error.
pub fn enter(args: &Args) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid().as_raw() != args.parent {
        bail!("the parent process has exited");
    }

    if let Some(pid) = args.net {
        let file = File::open(format!("/proc/{pid}/ns/net")).context("failed to open the network namespace")?;
        setns(file, CloneFlags::CLONE_NEWNET).context("failed to join the network namespace")?;
    }

    if args.new_net {
        unshare(CloneFlags::CLONE_NEWNET).context("failed to create a network namespace")?;
    }

    let (program, arguments) = args.command.split_first().context("missing command")?;
    Err(Command::new(program).args(arguments).exec()).with_context(|| program.display().to_string())
}

/// A lab process exited unexpectedly.
#[derive(Debug)]
pub struct ProcessExitedError {
    name: String,
    status: ExitStatus,
    log_tail: String,
}

impl fmt::Display for ProcessExitedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} exited with {}:\n{}", self.name, self.status, self.log_tail)
    }
}

impl std::error::Error for ProcessExitedError {}

/// A running lab process, which is killed on drop.
pub struct LabProcess {
    name: String,
    child: KillOnDrop,
    log: PathBuf,
}

/// A network namespace, identified by the PID of the process that holds it.
#[derive(Debug, Clone, Copy)]
pub struct NetNs(pub u32);

/// Returns a command that runs `argv` in `net`.
pub fn command<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(net: NetNs, argv: I) -> anyhow::Result<Command> {
    enter_command(&["--net", &net.0.to_string()], argv)
}

/// Returns a command that runs `nova-lab` with `args` in `net`.
pub fn lab_command(net: NetNs, args: &[&str]) -> anyhow::Result<Command> {
    let mut command = command(net, [workspace_binary("nova-lab")])?;
    command.args(args);
    Ok(command)
}

/// Runs a `nova-lab` client in `net` and parses its output. The PEM certificate and key in `identity` go through a pipe.
pub fn run_client<T: DeserializeOwned>(net: NetNs, args: &[&str], identity: Option<&str>) -> anyhow::Result<T> {
    let pipe = identity.map(SecretPipe::new).transpose()?;
    let identity_arg = pipe.as_ref().map(|pipe| format!("--identity-fd={}", pipe.fd()));
    Ok(serde_json::from_slice(&run(lab_command(net, args)?.args(identity_arg))?.stdout)?)
}

fn enter_command<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(enter_args: &[&str], argv: I) -> anyhow::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("enter").args(["--parent", &std::process::id().to_string()]).args(enter_args).arg("--").args(argv);
    command.stdin(Stdio::null());
    Ok(command)
}

impl LabProcess {
    /// Starts `argv` in `net`, with stdout and stderr going to `<log_dir>/<name>.log`.
    pub fn start<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(
        name: &str,
        net: NetNs,
        log_dir: &Path,
        argv: I,
    ) -> anyhow::Result<Self> {
        Self::spawn(name, log_dir, command(net, argv)?)
    }

    /// Like [`Self::start`], but in the current network namespace.
    pub fn start_in_current_netns<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(
        name: &str,
        log_dir: &Path,
        argv: I,
    ) -> anyhow::Result<Self> {
        Self::spawn(name, log_dir, enter_command(&[], argv)?)
    }

    /// Starts a command returned by [`lab_command`].
    pub fn spawn(name: &str, log_dir: &Path, mut command: Command) -> anyhow::Result<Self> {
        let log = log_dir.join(format!("{name}.log"));
        // Append, so that a restart preserves the output of the killed process.
        let file = File::options().create(true).append(true).open(&log).with_context(|| log.display().to_string())?;
        command.stdout(file.try_clone()?).stderr(file);
        let child = spawn_from_persistent_thread(command).with_context(|| name.to_owned())?;
        Ok(Self { name: name.to_owned(), child: KillOnDrop(child), log })
    }

    /// Creates a network namespace and the process that keeps it alive.
    pub fn create_netns(name: &str, log_dir: &Path) -> anyhow::Result<(Self, NetNs)> {
        let mut holder =
            Self::spawn(&format!("net-{name}"), log_dir, enter_command(&["--new-net"], ["sleep", "infinity"])?)?;
        let net = NetNs(holder.child.0.id());
        let own_netns = std::fs::read_link("/proc/self/ns/net")?;
        wait_for(&format!("network namespace {name}"), Duration::from_secs(60), || {
            holder.check_alive()?;
            let comm = std::fs::read_to_string(format!("/proc/{}/comm", net.0))?;
            let is_ready =
                std::fs::read_link(format!("/proc/{}/ns/net", net.0))? != own_netns && comm.trim() == "sleep";
            if is_ready { Ok(()) } else { bail!("the namespace has not been created") }
        })?;

        Ok((holder, net))
    }

    /// Returns the PID in the lab's PID namespace.
    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// Returns the last lines of the process's output.
    pub fn log_tail(&self) -> String {
        log_tail(&self.log)
    }

    /// Fails with [`ProcessExitedError`] if the process has exited.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        match self.child.0.try_wait()? {
            None => Ok(()),
            Some(status) => Err(self.exited_error(status).into()),
        }
    }

    /// Waits until the Unix socket at `path` accepts connections. A killed process leaves a stale socket behind, so its
    /// existence proves nothing.
    pub fn wait_for_socket(&mut self, path: &Path, timeout: Duration) -> anyhow::Result<()> {
        wait_for(&format!("{} listens on {}", self.name, path.display()), timeout, || {
            self.check_alive()?;
            Ok(UnixStream::connect(path).map(drop)?)
        })
    }

    fn exited_error(&self, status: ExitStatus) -> ProcessExitedError {
        ProcessExitedError { name: self.name.clone(), status, log_tail: self.log_tail() }
    }

    /// Sends SIGTERM, then SIGKILL if the process has not exited within `timeout`.
    ///
    /// # Errors
    /// Returns [`ProcessExitedError`] if the process had already exited or dies from another signal.
    pub fn stop(mut self, timeout: Duration) -> anyhow::Result<()> {
        self.check_alive()?;
        let _ = kill(Pid::from_raw(i32::try_from(self.child.0.id())?), Signal::SIGTERM);

        let start = Instant::now();
        while start.elapsed() < timeout {
            if let Some(status) = self.child.0.try_wait()? {
                let is_expected = status.signal().is_none_or(|signal| signal == Signal::SIGTERM as i32);
                return if is_expected { Ok(()) } else { Err(self.exited_error(status).into()) };
            }
            std::thread::sleep(super::POLL_INTERVAL);
        }

        Ok(())
    }
}

/// Spawns `command` from a thread that never exits. `PR_SET_PDEATHSIG` fires when the spawning thread exits, even if
/// the rest of the process keeps running.
fn spawn_from_persistent_thread(command: Command) -> anyhow::Result<Child> {
    type SpawnRequest = (Command, Sender<std::io::Result<Child>>);
    static SPAWNER: LazyLock<Sender<SpawnRequest>> = LazyLock::new(|| {
        let (requests, incoming) = channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, reply) in incoming {
                // The requester is blocked on the reply, so sending cannot fail.
                let _ = reply.send(command.spawn());
            }
        });

        requests
    });

    let (reply, started) = channel();
    SPAWNER.send((command, reply)).ok().context("the spawner thread has exited")?;
    Ok(started.recv()??)
}

/// Runs a command to completion.
///
/// # Errors
/// Fails with the command's output if it exits unsuccessfully.
pub fn run(command: &mut Command) -> anyhow::Result<Output> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    if !output.status.success() {
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        bail!("{command:?}: {}\n{out}{err}", output.status);
    }
    Ok(output)
}

/// Like [`run`], but returns stdout as text.
pub fn stdout(command: &mut Command) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(&run(command)?.stdout).into_owned())
}
