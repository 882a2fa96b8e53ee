//! Starts processes with the OCI runtime.
//!
//! The runtime detaches, which makes `nova-init` the parent of each process. Signals and exit codes therefore need no
//! further commands, and no runtime process stays in memory.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::unistd::Pid;
use nova_linux::files::proc_fd_path;
use nova_proto::container::{ContainerConfig, FileRequest, Process, WindowSize};
use nova_proto::guest::GuestConfig;
use rustix::fs::{Mode, fchmod};
use rustix::mount::MountAttrFlags;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer};
use serde_json::Value;

use super::error::{EXIT_NOT_STARTED, ProcessError, failed_to};
use super::files::FileJob;
use super::process::{RunningProcess, StreamEnd};
use super::rootfs::{STATE_DIR, clone_mounts};
use super::{cgroup, spec};
use crate::init::children::Exits;
use crate::relay::handover::recv_with_fds;
use crate::sys::{leave_session_keyring, register};

const CONTAINER_ID: &str = "app";
/// Files in the directory of one invocation.
const SPEC_FILE: &str = "config.json";
const PID_FILE: &str = "pid";
const LOG_FILE: &str = "log";
const CONSOLE_SOCKET: &str = "console";
/// Shell exit codes for a program that cannot be executed or does not exist.
const EXIT_CANNOT_EXECUTE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// A process and its standard input, if that is open.
pub(super) type Started = (RunningProcess, Option<StreamEnd>);

/// The OCI runtime of the guest's container.
pub(super) struct Runtime<'a> {
    pub(super) config: &'a GuestConfig,
    pub(super) container: &'a ContainerConfig,
    exits: Exits,
    invocations: Cell<u64>,
}

/// `nova-init`'s ends of a process's standard streams.
#[derive(Default)]
struct Streams {
    stdin: Option<StreamEnd>,
    stdout: Option<StreamEnd>,
    stderr: Option<StreamEnd>,
}

impl<'a> Runtime<'a> {
    pub(super) fn new(config: &'a GuestConfig, container: &'a ContainerConfig, exits: Exits) -> Self {
        Self { config, container, exits, invocations: Cell::new(0) }
    }

    /// Starts the container. Its root must be mounted.
    pub(super) async fn run(&self, size: WindowSize) -> Result<Started, ProcessError> {
        let process = &self.container.process;
        let spec = spec::process(self.config, self.container, process, size)?;

        // The seccomp profile denies all use of keys, but network file systems would use the user's on its behalf.
        if !self.config.is_guest_init
            && let Err(error) = leave_session_keyring()
        {
            eprintln!("nova-init: failed to leave the session keyring: {error}");
        }

        self.invoke(&["run", "--no-new-keyring"], &spec::container(self.config, self.container, &spec)?, process).await
    }

    /// Starts another process in the running container, with the defaults of the main process.
    pub(super) async fn exec(&self, process: Process, size: WindowSize) -> Result<Started, ProcessError> {
        let main = &self.container.process;
        let process = Process {
            env: [&main.env[..], &process.env].concat(),
            workdir: process.workdir.or_else(|| main.workdir.clone()),
            user: process.user.or_else(|| main.user.clone()),
            ..process
        };

        let spec = spec::process(self.config, self.container, &process, size)?;
        self.invoke(&["exec", "--process", SPEC_FILE], &spec, &process).await
    }

    /// Starts the process that serves a file request. The container's root must be mounted.
    pub(super) fn serve_files(&self, request: FileRequest) -> io::Result<Started> {
        let user = self.container.process.user.clone();
        let job = FileJob { request, user, is_read_only: self.container.options.read_only };

        let mut command = Command::new(std::env::current_exe()?);
        command.env_clear().process_group(0).arg("files").arg(serde_json::to_string(&job)?);
        let streams = connect_stdio(&mut command, &Process { stdin: true, ..Process::default() })?;

        let exits = self.exits.clone();
        let pid = Pid::from_raw(command.spawn()?.id().cast_signed());
        Ok((RunningProcess::new(pid, exits, streams.stdout, streams.stderr), streams.stdin))
    }

    async fn invoke(&self, action: &[&str], spec: &Value, process: &Process) -> Result<Started, ProcessError> {
        let dir = Path::new(STATE_DIR).join(format!("process{}", self.invocations.replace(self.invocations.get() + 1)));
        let result = self.invoke_in(&dir, action, spec, process).await;
        let _ = fs::remove_dir_all(&dir);
        result.map_err(failed_to(format_args!("run {}", self.container.runtime.display())))?
    }

    /// Runs the runtime in `dir`. The inner error is the one that it reported.
    async fn invoke_in(
        &self,
        dir: &Path,
        action: &[&str],
        spec: &Value,
        process: &Process,
    ) -> io::Result<Result<Started, ProcessError>> {
        fs::create_dir(dir)?;
        fs::write(dir.join(SPEC_FILE), spec.to_string())?;
        let mut command = self.command(dir, action);
        let console = if process.tty { Some(UnixListener::bind(dir.join(CONSOLE_SOCKET))?) } else { None };
        let pipes = connect_stdio(&mut command, process)?;
        let runtime_exits = self.exits.clone();
        let process_exits = self.exits.clone();
        let runtime = Pid::from_raw(command.arg(CONTAINER_ID).spawn()?.id().cast_signed());

        // Closes the process's ends of the pipes.
        drop(command);
        let code = runtime_exits.wait_for(runtime).await;
        if code != 0 {
            return Ok(Err(runtime_error(&fs::read(dir.join(LOG_FILE)).unwrap_or_default(), code)));
        }

        let pid = fs::read_to_string(dir.join(PID_FILE))?.trim().parse().map_err(io::Error::other)?;
        let streams = console.map_or(Ok(pipes), |console| receive_terminal(&console, process.stdin))?;
        if process.tty
            && let Some(terminal) = &streams.stdout
            && let Some(uid) = spec["user"]["uid"].as_u64()
        {
            // crun 1.8 gives an exec's terminal to the main process's user, so another could not reopen `/dev/stdout`.
            let _ = chown_terminal(terminal, uid);
        }

        let running = RunningProcess::new(Pid::from_raw(pid), process_exits, streams.stdout, streams.stderr);
        if cgroup::is_enabled(self.config, self.container) {
            cgroup::check_member(pid)?;
        }
        Ok(Ok((running, streams.stdin)))
    }

    fn command(&self, dir: &Path, action: &[&str]) -> Command {
        let cgroup_manager = if cgroup::is_enabled(self.config, self.container) { "cgroupfs" } else { "disabled" };
        let mut command = Command::new(&self.container.runtime);
        command.env_clear().current_dir(dir).process_group(0);
        command.arg("--root").arg(Path::new(STATE_DIR).join("runtime")).arg("--log").arg(dir.join(LOG_FILE));
        command.args(["--log-format=json", "--cgroup-manager", cgroup_manager]);
        command.args(action).arg("--detach").arg("--pid-file").arg(dir.join(PID_FILE));
        command
    }
}

/// Connects the runtime's standard streams, which the process inherits unless it has a terminal.
fn connect_stdio(command: &mut Command, process: &Process) -> io::Result<Streams> {
    if process.tty {
        command.args(["--console-socket", CONSOLE_SOCKET]).stdin(null()?).stdout(null()?).stderr(null()?);
        return Ok(Streams::default());
    }

    let (stdin_read, stdin) = pipe()?;
    let (stdout, stdout_write) = pipe()?;
    let (stderr, stderr_write) = pipe()?;
    command.stdin(if process.stdin { stdin_read.into() } else { null()? }).stdout(stdout_write).stderr(stderr_write);
    let stdin = if process.stdin { Some(register(stdin)?) } else { None };
    Ok(Streams { stdin, stdout: Some(register(stdout)?), stderr: Some(register(stderr)?) })
}

/// Creates a pipe that any user can reopen through `/dev/stdout`, as web servers do after dropping privileges.
fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = io::pipe()?;
    fchmod(&reader, Mode::from_raw_mode(0o666))?;
    Ok((reader.into(), writer.into()))
}

/// Opens `/dev/null` on a read-only mount. It may be the host's, and both the runtime and root in the container can
/// otherwise change the owner of a standard stream.
fn null() -> io::Result<Stdio> {
    let mount = clone_mounts(&File::open("/dev/null")?, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
    Ok(File::options().read(true).write(true).open(proc_fd_path(&mount))?.into())
}

/// Receives the terminal's master, which the runtime has sent before it exited.
fn receive_terminal(console: &UnixListener, has_input: bool) -> io::Result<Streams> {
    console.set_nonblocking(true)?;
    let (stream, _) = console.accept()?;
    stream.set_nonblocking(true)?;
    let mut descriptors = Vec::new();
    recv_with_fds(stream.as_fd(), &mut [0; 64], &mut descriptors)?;
    let terminal = descriptors.pop().ok_or_else(|| io::Error::other("it did not send the terminal"))?;
    let stdin = if has_input { Some(register(terminal.try_clone()?)?) } else { None };
    Ok(Streams { stdin, stdout: Some(register(terminal)?), stderr: None })
}

fn chown_terminal(master: &StreamEnd, uid: u64) -> io::Result<()> {
    let terminal = ioctl_tiocgptpeer(master, OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    fchown(terminal, u32::try_from(uid).ok(), None)
}

/// Turns the last error in the runtime's JSON log into Docker's exit codes.
fn runtime_error(log: &[u8], exit_code: u8) -> ProcessError {
    let entries = serde_json::Deserializer::from_slice(log).into_iter::<Value>().map_while(Result::ok);
    let last = entries.filter(|entry| entry["level"] == "error").last();
    let cause = last.and_then(|entry| entry["msg"].as_str().map(str::to_owned));
    let cause = cause.unwrap_or_else(|| format!("the OCI runtime exited with code {exit_code}"));

    let code = match (cause.contains("executable"), cause.contains("not found")) {
        (true, true) => EXIT_NOT_FOUND,
        (true, false) => EXIT_CANNOT_EXECUTE,
        (false, _) => EXIT_NOT_STARTED,
    };
    ProcessError { code, message: format!("failed to start the process: {cause}") }
}
