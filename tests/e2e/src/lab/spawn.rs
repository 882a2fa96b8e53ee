//! Processes of the lab: each in the network namespace it belongs to, with its own log, and never outliving us.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs::File;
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

use super::wait_for;

/// Arguments of `nova-lab enter`: how a process of the lab is started.
#[derive(clap::Args)]
pub struct Args {
    /// Process whose network namespace is joined
    #[arg(long)]
    net: Option<u32>,
    /// A network namespace of its own
    #[arg(long, conflicts_with = "net")]
    new_net: bool,
    /// Process that must not be outlived
    #[arg(long)]
    parent: i32,
    /// Program and arguments
    #[arg(required = true, last = true)]
    command: Vec<OsString>,
}

/// Becomes the command.
///
/// # Errors
/// When the namespace or the program cannot be had.
pub fn enter(args: &Args) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid().as_raw() != args.parent {
        bail!("the lab is gone");
    }
    if let Some(pid) = args.net {
        let file = File::open(format!("/proc/{pid}/ns/net")).context("the network namespace")?;
        setns(file, CloneFlags::CLONE_NEWNET).context("joining the network namespace")?;
    }
    if args.new_net {
        unshare(CloneFlags::CLONE_NEWNET).context("a network namespace")?;
    }
    let (program, arguments) = args.command.split_first().context("a command")?;
    Err(Command::new(program).args(arguments).exec()).with_context(|| program.display().to_string())
}

/// A process that should still run has ended.
#[derive(Debug)]
pub struct ProcessExitedError {
    name: String,
    status: ExitStatus,
    log_tail: String,
}

impl fmt::Display for ProcessExitedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ended with {}:\n{}", self.name, self.status, self.log_tail)
    }
}

impl std::error::Error for ProcessExitedError {}

/// A running process of the lab.
pub struct LabProcess {
    name: String,
    child: Child,
    log: PathBuf,
}

/// A network namespace: the process that holds it.
#[derive(Debug, Clone, Copy)]
pub struct NetNs(pub u32);

/// A command that runs in `net`.
pub fn command<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(net: NetNs, argv: I) -> anyhow::Result<Command> {
    enter_command(&["--net", &net.0.to_string()], argv)
}

fn enter_command<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(enter_args: &[&str], argv: I) -> anyhow::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("enter").args(["--parent", &std::process::id().to_string()]).args(enter_args).arg("--").args(argv);
    command.stdin(Stdio::null());
    Ok(command)
}

impl LabProcess {
    /// Starts `argv` in `net`, with stdout and stderr going to `<logs>/<name>.log`.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(
        name: &str,
        net: NetNs,
        log_dir: &Path,
        argv: I,
    ) -> anyhow::Result<Self> {
        Self::spawn(name, log_dir, command(net, argv)?)
    }

    /// As [`Proc::start`], in the network namespace that we are in ourselves.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_in_current_netns<I: IntoIterator<Item = A>, A: AsRef<OsStr>>(
        name: &str,
        log_dir: &Path,
        argv: I,
    ) -> anyhow::Result<Self> {
        Self::spawn(name, log_dir, enter_command(&[], argv)?)
    }

    fn spawn(name: &str, log_dir: &Path, mut command: Command) -> anyhow::Result<Self> {
        let log = log_dir.join(format!("{name}.log"));
        // One that is started again goes on in the same file: what a killed one said last is still there.
        let file = File::options().create(true).append(true).open(&log).with_context(|| log.display().to_string())?;
        command.stdout(file.try_clone()?).stderr(file);
        let child = spawn_from_persistent_thread(command).with_context(|| name.to_owned())?;
        Ok(Self { name: name.to_owned(), child, log })
    }

    /// Makes a network namespace and the process that keeps it.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn create_netns(name: &str, log_dir: &Path) -> anyhow::Result<(Self, NetNs)> {
        let mut holder =
            Self::spawn(&format!("net-{name}"), log_dir, enter_command(&["--new-net"], ["sleep", "infinity"])?)?;
        let net = NetNs(holder.child.id());
        let own_netns = std::fs::read_link("/proc/self/ns/net")?;
        wait_for(&format!("network namespace {name}"), Duration::from_secs(60), || {
            holder.check_alive()?;
            let comm = std::fs::read_to_string(format!("/proc/{}/comm", net.0))?;
            let is_ready = std::fs::read_link(format!("/proc/{}/ns/net", net.0))? != own_netns && comm.trim() == "sleep";
            if is_ready { Ok(()) } else { bail!("not there yet") }
        })?;
        Ok((holder, net))
    }

    /// Process id in the lab's namespace.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The end of what it printed.
    #[must_use]
    pub fn log_tail(&self) -> String {
        log_tail(&self.log)
    }

    /// Fails when the process has ended.
    ///
    /// # Errors
    /// With its last words.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => Err(self.exited_error(status).into()),
        }
    }

    fn exited_error(&self, status: ExitStatus) -> ProcessExitedError {
        ProcessExitedError { name: self.name.clone(), status, log_tail: self.log_tail() }
    }

    /// Asks it to end, and kills it when it does not within `limit`.
    ///
    /// # Errors
    /// When it had ended by itself, or something else ends it: with its last words.
    pub fn stop(mut self, timeout: Duration) -> anyhow::Result<()> {
        self.check_alive()?;
        let _ = kill(Pid::from_raw(i32::try_from(self.child.id())?), Signal::SIGTERM);
        let start = Instant::now();
        while start.elapsed() < timeout {
            if let Some(status) = self.child.try_wait()? {
                let is_expected = status.signal().is_none_or(|signal| signal == Signal::SIGTERM as i32);
                return if is_expected { Ok(()) } else { Err(self.exited_error(status).into()) };
            }
            std::thread::sleep(super::POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for LabProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the last lines of a log file, or nothing if it cannot be read.
pub(super) fn log_tail(log: &Path) -> String {
    let bytes = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(25)..].join("\n")
}

/// What must not outlive us ends with the thread that started it, whoever else is left of us. So all are started by one that never ends.
fn spawn_from_persistent_thread(command: Command) -> anyhow::Result<Child> {
    type SpawnRequest = (Command, Sender<std::io::Result<Child>>);
    static SPAWNER: LazyLock<Sender<SpawnRequest>> = LazyLock::new(|| {
        let (requests, incoming) = channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, reply) in incoming {
                // Who ordered it waits for the answer.
                let _ = reply.send(command.spawn());
            }
        });
        requests
    });
    let (reply, started) = channel();
    SPAWNER.send((command, reply)).ok().context("the thread that starts processes has ended")?;
    Ok(started.recv()??)
}

/// Runs a command to its end.
///
/// # Errors
/// When it fails, with what it printed.
pub fn run(command: &mut Command) -> anyhow::Result<Output> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    if !output.status.success() {
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        bail!("{command:?}: {}\n{out}{err}", output.status);
    }
    Ok(output)
}
