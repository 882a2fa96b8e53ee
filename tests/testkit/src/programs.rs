//! The programs that call: where they are, and running one to its end.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

pub use crate::places::clients as sources;

/// Longer than any client takes, even one that is compiled first.
const LIMIT: Duration = Duration::from_secs(120);
const REMEDY: &str = "run `cargo xtask test --ci`";

/// Finds a program like [`program`]. Panics if it is missing.
pub fn installed(name: &str) -> PathBuf {
    program(name).unwrap_or_else(|| panic!("{name} is not on PATH: {REMEDY}"))
}

/// Searches `PATH`, `/usr/sbin` and `/sbin` for a program.
pub fn program(name: &str) -> Option<PathBuf> {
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
    let has_it = Command::new(python).args(["-c", &format!("import {library}")]).stderr(Stdio::null()).status();
    assert!(has_it.is_ok_and(|status| status.success()), "{PYTHON} cannot import {library}: {REMEDY}");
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
pub(crate) fn server(program: &Path) -> Command {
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
pub struct Ended {
    pub success: bool,
    pub out: String,
    pub err: String,
}

impl Ended {
    /// What it printed, a line of JSON each.
    pub fn lines(&self) -> Vec<Value> {
        assert!(self.success, "{self:#?}");
        let read = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}\n{self:#?}"));
        self.out.lines().map(read).collect()
    }
}

/// Runs a program to its end.
pub fn run(dir: &Path, command: &mut Command) -> Ended {
    run_on(Stdio::null(), dir, command)
}

/// As [`run`], with an input. Its output goes through files in `dir`, so that no pipe can fill up.
pub fn run_on(input: Stdio, dir: &Path, command: &mut Command) -> Ended {
    // No proxy of the machine stands between client and supervisor.
    for name in ["http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"] {
        command.env_remove(name);
    }
    run_with(input, dir, command)
}

/// As [`run_on`], in whatever environment the command has.
pub fn run_with(input: Stdio, dir: &Path, command: &mut Command) -> Ended {
    let (out, err) = (dir.join("client.out"), dir.join("client.err"));
    command.stdout(File::create(&out).expect("a file")).stderr(File::create(&err).expect("a file"));
    let spawned = command.stdin(input).spawn();
    let mut child = Running(spawned.unwrap_or_else(|error| panic!("{command:?}: {error}")));
    let deadline = Instant::now() + LIMIT;
    let status = loop {
        if let Some(status) = child.0.try_wait().expect("a child") {
            break status;
        }
        assert!(Instant::now() < deadline, "{command:?} does not end");
        std::thread::sleep(Duration::from_millis(10));
    };
    let read = |path| String::from_utf8_lossy(&std::fs::read(path).expect("written")).into_owned();
    Ended { success: status.success(), out: read(out), err: read(err) }
}

/// A process that ends with this value.
pub struct Running(pub Child);

impl Drop for Running {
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
    _process: Running,
}

impl GrpcApp {
    /// Listens at `address`, on any port where that is 0.
    pub fn start(program: &Path, address: &str) -> Self {
        let records = tempfile::NamedTempFile::new().expect("a file");
        let mut command = Command::new(program);
        command.args(["grpc-app", "--address", address, "--records"]).arg(records.path());
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = Running(command.spawn().expect("the app starts"));
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().expect("a pipe")).read_line(&mut line).expect("its port");
        let port = line.trim().parse().unwrap_or_else(|_| panic!("the app says {line:?}"));
        Self { port, records, _process: process }
    }

    /// Calls that have ended, as the app saw them.
    pub fn calls(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.records.path()).expect("written");
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        whole.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }
}
