//! Locates and runs external client programs.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

pub use crate::paths::clients_dir;
use crate::{wait_for_within, workspace_binary};

/// Upper bound on a client's run time, including compilation.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);
const LOG_TAIL_LINES: usize = 40;
const REMEDY: &str = "run `cargo xtask test --ci`";

/// Finds a program like `program`. Panics if it is missing.
pub fn installed(name: &str) -> PathBuf {
    find_program(name).unwrap_or_else(|| panic!("{name} is not on PATH: {REMEDY}"))
}

/// Searches `PATH`, `/usr/sbin` and `/sbin` for a program.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<PathBuf> = std::env::split_paths(&path).collect();
    dirs.extend(["/usr/sbin", "/sbin"].map(PathBuf::from));
    dirs.iter().map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Returns the directory of a package set in `xtask/src/tools/packages.rs`. Panics if it is not installed.
pub fn package_dir(name: &str) -> PathBuf {
    let text = std::env::var("NOVA_PACKAGES").unwrap_or_default();
    let dirs: Value = serde_json::from_str(&text).unwrap_or_default();
    dirs[name].as_str().unwrap_or_else(|| panic!("{name} is not installed: {REMEDY}")).into()
}

/// The system Python. Another interpreter on `PATH` might not see the system's packages.
pub const PYTHON: &str = "/usr/bin/python3";

/// Returns a command that runs one of the test client scripts with `interpreter`.
pub fn script(interpreter: &Path, file: &str) -> Command {
    let mut command = Command::new(interpreter);
    command.arg(clients_dir().join(file));
    command
}

/// Returns a command that runs a Java test client from source, with the JVM tuned for fast startup.
pub fn java_program(java: &Path, options: &[String], file: &str) -> Command {
    let mut command = Command::new(java);
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]).args(options).arg(clients_dir().join(file));
    command
}

/// Returns a command whose process is killed when the spawning thread exits (`PR_SET_PDEATHSIG`).
pub fn server_command(program: &Path) -> Command {
    let mut command = Command::new(installed("setpriv"));
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// Finds the prebuilt binary of `tests/clients/go`. Panics if it is missing.
pub fn go_clients() -> PathBuf {
    installed("nova-clients")
}

/// Returns a command that runs a subcommand of [`go_clients`].
pub fn go_command(subcommand: &str) -> Command {
    let mut command = Command::new(go_clients());
    command.arg(subcommand);
    command
}

/// Exit status and output of a finished program.
#[derive(Debug)]
pub struct ProcessOutput {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

impl ProcessOutput {
    /// Asserts success and parses stdout as JSON Lines.
    pub fn json_lines(&self) -> Vec<Value> {
        assert!(self.success, "{self:#?}");
        let parse =
            |line: &str| serde_json::from_str(line).unwrap_or_else(|_| panic!("invalid JSON: {line}\n{self:#?}"));
        self.stdout.lines().map(parse).collect()
    }
}

/// Runs a program to completion.
pub fn run(dir: &Path, command: &mut Command) -> ProcessOutput {
    run_with_input(Stdio::null(), dir, command)
}

/// Like [`run`], with `input` as stdin. Output goes to files in `dir`, so that no pipe can fill up.
pub fn run_with_input(input: Stdio, dir: &Path, command: &mut Command) -> ProcessOutput {
    // Keep the host's proxy settings from redirecting the client.
    for name in ["http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"] {
        command.env_remove(name);
    }
    run_with_env(input, dir, command)
}

/// Like [`run_with_input`], but keeps the command's proxy environment variables.
pub fn run_with_env(input: Stdio, dir: &Path, command: &mut Command) -> ProcessOutput {
    let stdout_path = dir.join("client.out");
    let stderr_path = dir.join("client.err");
    command.stdout(File::create(&stdout_path).unwrap()).stderr(File::create(&stderr_path).unwrap());
    let spawned = command.stdin(input).spawn();
    let mut child = KillOnDrop(spawned.unwrap_or_else(|error| panic!("{command:?}: {error}")));
    let status = wait_for_within(RUN_TIMEOUT, &format!("{command:?} exits"), || child.0.try_wait().unwrap());
    let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
    ProcessOutput { success: status.success(), stdout: read(stdout_path), stderr: read(stderr_path) }
}

/// Runs a command to completion. Returns stdout on success, or stderr and stdout on failure.
pub fn try_run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let (stdout, stderr) = stdout_stderr(&output);
    if output.status.success() { Ok(stdout) } else { Err(stderr + &stdout) }
}

/// Returns stdout and stderr as text.
pub fn stdout_stderr(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

/// Returns stdout followed by stderr.
pub fn combined_output(output: &Output) -> String {
    let (stdout, stderr) = stdout_stderr(output);
    stdout + &stderr
}

/// Returns the last lines of a log file, or nothing if it cannot be read.
pub fn log_tail(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

/// Writes an executable script from a child process. A write descriptor in this process could leak into another test's
/// fork and make `execve` fail with `ETXTBSY`.
pub fn write_script(path: &Path, text: &str) {
    let write = "printf %s \"$1\" > \"$0\" && chmod 755 \"$0\"";
    assert!(Command::new("sh").args(["-c", write]).arg(path).arg(text).status().unwrap().success());
}

/// Copies an executable from a child process, for the same reason as [`write_script`].
pub fn copy_program(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    assert!(Command::new("cp").args([from.as_ref(), to.as_ref()]).status().unwrap().success());
}

/// A `nova-init` in its own user and network namespaces that waits for its configuration.
pub struct WaitingInit(Child);

impl WaitingInit {
    /// Starts the init, which listens on the Unix socket `inbox`.
    pub fn start(inbox: &Path) -> Self {
        let mut init = Command::new("unshare");
        init.arg("-Urn").arg(workspace_binary("nova-init")).args(["--config", &format!("unix:{}", inbox.display())]);
        Self(init.spawn().unwrap())
    }
}

impl Drop for WaitingInit {
    fn drop(&mut self) {
        // On SIGTERM, `nova-init` also stops its relay.
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// A child process that is killed on drop.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A pipe that passes a secret to the next child process. Drop it once the child has been spawned.
pub struct SecretPipe {
    read_end: OwnedFd,
}

impl SecretPipe {
    /// Creates the pipe and writes `secret` to it. The secret must fit in the pipe buffer.
    pub fn new(secret: &str) -> io::Result<Self> {
        let (read_end, write_end) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        File::from(write_end).write_all(secret.as_bytes())?;
        // Clear `FD_CLOEXEC` only now, and only on the read end. Otherwise a process spawned by another thread could
        // inherit the write end, and the reader would never see EOF.
        fcntl(&read_end, FcntlArg::F_SETFD(FdFlag::empty()))?;
        Ok(Self { read_end })
    }

    /// Returns the descriptor number, which is the same in the child.
    pub fn fd(&self) -> i32 {
        self.read_end.as_raw_fd()
    }
}

/// The gRPC interop test server, with reflection enabled.
pub struct GrpcApp {
    pub port: u16,
    records: tempfile::NamedTempFile,
    _process: KillOnDrop,
}

impl GrpcApp {
    /// Listens on `address`. Port 0 selects a free port.
    pub fn start(program: &Path, address: &str) -> Self {
        let records = tempfile::NamedTempFile::new().unwrap();
        let mut command = Command::new(program);
        command.args(["grpc-app", "--address", address, "--records"]).arg(records.path());
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = KillOnDrop(command.spawn().unwrap());
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let port = line.trim().parse().unwrap_or_else(|_| panic!("expected a port number from the app, got {line:?}"));
        Self { port, records, _process: process }
    }

    /// Returns the app's record of each completed call.
    pub fn calls(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.records.path()).unwrap();
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        complete.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}
