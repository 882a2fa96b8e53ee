//! The programs that call: where they are, and running one to its end.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

pub use crate::places::clients_dir as sources;

/// Longer than any client takes, even one that is compiled first.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);
const REMEDY: &str = "run `cargo xtask test --ci`";

/// Finds a program like [`program`]. Panics if it is missing.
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

/// The system's Python, which sees the libraries of the system. Another one on the path would not.
pub const PYTHON: &str = "/usr/bin/python3";

/// Returns [`PYTHON`]. Panics if it cannot import `library`.
pub fn python_with(library: &str) -> PathBuf {
    let python = Path::new(PYTHON);
    let result = Command::new(python).args(["-c", &format!("import {library}")]).stderr(Stdio::null()).status();
    assert!(result.is_ok_and(|status| status.success()), "{PYTHON} cannot import {library}: {REMEDY}");
    python.to_owned()
}

/// A program of ours, from its source.
pub fn script(interpreter: &Path, file: &str) -> Command {
    let mut command = Command::new(interpreter);
    command.arg(sources().join(file));
    command
}

/// The same in Java. It is small and short-lived: what a server wants of a Java VM would only take time.
pub fn java_program(java: &Path, options: &[String], file: &str) -> Command {
    let mut command = Command::new(java);
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]).args(options).arg(sources().join(file));
    command
}

/// A server that ends with the thread that starts it, also when that is killed.
pub(crate) fn server_command(program: &Path) -> Command {
    let mut command = Command::new(installed("setpriv"));
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// Finds the prebuilt binary of `tests/clients/go`. Panics if it is missing.
pub fn go_clients() -> PathBuf {
    installed("nova-clients")
}

/// How a program ended.
#[derive(Debug)]
pub struct ProcessOutput {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

impl ProcessOutput {
    /// What it printed, a line of JSON each.
    pub fn json_lines(&self) -> Vec<Value> {
        assert!(self.success, "{self:#?}");
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}\n{self:#?}"));
        self.stdout.lines().map(parse).collect()
    }
}

/// Runs a program to its end.
pub fn run(dir: &Path, command: &mut Command) -> ProcessOutput {
    run_with_input(Stdio::null(), dir, command)
}

/// As [`run`], with an input. Its output goes through files in `dir`, so that no pipe can fill up.
pub fn run_with_input(input: Stdio, dir: &Path, command: &mut Command) -> ProcessOutput {
    // No proxy of the machine stands between client and supervisor.
    for name in ["http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"] {
        command.env_remove(name);
    }
    run_with_env(input, dir, command)
}

/// As [`run_on`], in whatever environment the command has.
pub fn run_with_env(input: Stdio, dir: &Path, command: &mut Command) -> ProcessOutput {
    let (stdout_path, stderr_path) = (dir.join("client.out"), dir.join("client.err"));
    command.stdout(File::create(&stdout_path).expect("a file")).stderr(File::create(&stderr_path).expect("a file"));
    let spawned = command.stdin(input).spawn();
    let mut child = KillOnDrop(spawned.unwrap_or_else(|error| panic!("{command:?}: {error}")));
    let deadline = Instant::now() + RUN_TIMEOUT;
    let status = loop {
        if let Some(status) = child.0.try_wait().expect("a child") {
            break status;
        }
        assert!(Instant::now() < deadline, "{command:?} does not end");
        std::thread::sleep(Duration::from_millis(10));
    };
    let read = |path| String::from_utf8_lossy(&std::fs::read(path).expect("written")).into_owned();
    ProcessOutput { success: status.success(), stdout: read(stdout_path), stderr: read(stderr_path) }
}

/// A process that ends with this value.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The gRPC project's test server, with reflection.
pub struct GrpcApp {
    pub port: u16,
    records: tempfile::NamedTempFile,
    _process: KillOnDrop,
}

impl GrpcApp {
    /// Listens at `address`, on any port where that is 0.
    pub fn start(program: &Path, address: &str) -> Self {
        let records = tempfile::NamedTempFile::new().expect("a file");
        let mut command = Command::new(program);
        command.args(["grpc-app", "--address", address, "--records"]).arg(records.path());
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = KillOnDrop(command.spawn().expect("the app starts"));
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().expect("a pipe")).read_line(&mut line).expect("its port");
        let port = line.trim().parse().unwrap_or_else(|_| panic!("the app says {line:?}"));
        Self { port, records, _process: process }
    }

    /// Calls that have ended, as the app saw them.
    pub fn calls(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.records.path()).expect("written");
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        complete.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }
}
