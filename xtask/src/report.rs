//! Progress reporting for steps and commands. It writes to stderr, leaving stdout for results.

use std::io::{self, BufReader, IsTerminal, Read};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

/// How often the status line of a terminal is redrawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// How often a status line is added when stderr is a file or a pipe.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// A status line that wraps cannot be redrawn.
const MAX_STATUS_WIDTH: usize = 79;
/// Lines of each output stream that the error of a failed command includes.
const MAX_ERROR_LINES: usize = 40;
const CLEAR_LINE: &str = "\r\x1b[K";
/// The first words of the lines in which Cargo says what it is doing.
const CARGO_STATUS_WORDS: [&str; 9] = [
    "Checking",
    "Compiling",
    "Documenting",
    "Downloaded",
    "Downloading",
    "Executable",
    "Fetch",
    "Finished",
    "Updating",
];

/// The status line of a running step, such as `building nova: 120/480 crates (95 s)`.
pub(crate) struct Progress {
    description: String,
    status: String,
    is_terminal: bool,
    started_at: Instant,
    shown_at: Instant,
}

/// The result of [`Progress::run`].
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
}

/// The counts in Cargo's progress bar. Cargo also counts each build script and test binary.
#[derive(Debug, PartialEq, Eq)]
struct CrateCount {
    done: usize,
    total: usize,
}

/// Runs `action` as a named step.
pub(crate) fn step<T>(description: &str, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let progress = Progress::start(description);
    let result = action();
    progress.finish(result.is_ok());
    result
}

/// Runs a command as a named step and returns its stdout. On failure, the error includes the tail of its output.
pub(crate) fn command(description: &str, command: &mut Command) -> anyhow::Result<String> {
    let mut progress = Progress::start(description);
    let mut stderr = Vec::new();
    let output = progress.run(command, |_, line| stderr.push(line))?;
    progress.finish(output.status.success());

    check_status(command, output, &stderr.join("\n"))
}

/// Runs a Cargo command that compiles, shows how many crates are done, and returns its stdout. On failure, the error
/// includes the compiler's messages.
pub(crate) fn build(description: &str, cargo: &mut Command) -> anyhow::Result<String> {
    // Stable Cargo reveals the total only in its progress bar.
    cargo.env("CARGO_TERM_PROGRESS_WHEN", "always");
    cargo.env("CARGO_TERM_PROGRESS_WIDTH", "80");
    cargo.env("CARGO_TERM_COLOR", "never");

    // rustc allocates with jemalloc, and is faster with transparent huge pages.
    cargo.env("MALLOC_CONF", "thp:always,metadata_thp:always");

    let mut progress = Progress::start(description);
    let mut messages = Vec::new();
    let output = progress.run(cargo, |progress, line| read_cargo_line(line, progress, &mut messages))?;
    progress.finish(output.status.success());

    ensure!(output.status.success(), "cargo failed ({}):\n{}", output.status, messages.join("\n"));
    Ok(output.stdout)
}

/// Runs a command and returns its stdout. On failure, the error includes the tail of its output.
pub(crate) fn quiet(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {command:?}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);

    check_status(command, Output { status: output.status, stdout }, &stderr)
}

impl Progress {
    pub(crate) fn start(description: &str) -> Self {
        let now = Instant::now();
        let mut progress = Self {
            description: description.to_owned(),
            status: "running".to_owned(),
            is_terminal: io::stderr().is_terminal(),
            started_at: now,
            shown_at: now,
        };

        progress.show(&format!("{description} ..."));
        progress
    }

    pub(crate) fn set_count(&mut self, done: usize, total: usize, unit: &str) {
        self.status = format!("{done}/{total} {unit}");
    }

    /// Prints `text` above the status line.
    pub(crate) fn println(&self, text: &str) {
        if self.is_terminal {
            eprint!("{CLEAR_LINE}");
        }
        eprintln!("{text}");
    }

    /// Runs a command to completion, and passes each line of its stderr to `on_line`.
    pub(crate) fn run(
        &mut self,
        command: &mut Command,
        mut on_line: impl FnMut(&mut Self, String),
    ) -> anyhow::Result<Output> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("cannot run {:?}", command.get_program()))?;
        let stdout = child.stdout.take().context("no stdout")?;
        let stderr = child.stderr.take().context("no stderr")?;

        let (sender, lines) = mpsc::channel();
        let stdout_reader = thread::spawn(move || read_text(stdout));
        let stderr_reader = thread::spawn(move || send_lines(stderr, &sender));
        while let Some(line) = self.receive(&lines) {
            on_line(self, line);
        }

        let status = child.wait()?;
        join(stderr_reader)?;
        let stdout = join(stdout_reader)?;
        Ok(Output { status, stdout })
    }

    /// Waits for a message while keeping the status line current. Returns `None` once all senders are gone.
    pub(crate) fn receive<T>(&mut self, receiver: &Receiver<T>) -> Option<T> {
        let interval = if self.is_terminal { REDRAW_INTERVAL } else { LOG_INTERVAL };
        loop {
            if self.shown_at.elapsed() >= interval {
                self.show(&self.line(&self.status));
            }

            match receiver.recv_timeout(REDRAW_INTERVAL) {
                Ok(message) => return Some(message),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    pub(crate) fn finish(self, is_success: bool) {
        let outcome = if is_success { "done" } else { "FAILED" };
        self.println(&self.line(outcome));
    }

    fn line(&self, status: &str) -> String {
        let suffix = format!(": {status} ({} s)", self.started_at.elapsed().as_secs());
        let width = MAX_STATUS_WIDTH.saturating_sub(suffix.len());
        format!("{:.width$}{suffix}", self.description)
    }

    fn show(&mut self, line: &str) {
        if self.is_terminal {
            eprint!("{CLEAR_LINE}{line:.MAX_STATUS_WIDTH$}");
        } else {
            eprintln!("{line}");
        }

        self.shown_at = Instant::now();
    }
}

impl CrateCount {
    /// Parses `Building [==>   ] 12/345: serde, syn`.
    fn parse(line: &str) -> Option<Self> {
        let bar = line.trim_start().strip_prefix("Building [")?;
        let (_, after_bar) = bar.split_once("] ")?;
        let counts = after_bar.split([':', ' ']).next()?;
        let (done, total) = counts.split_once('/')?;

        Some(Self { done: done.parse().ok()?, total: total.parse().ok()? })
    }
}

/// Updates the count, or adds the line to `messages` if it is a diagnostic.
fn read_cargo_line(line: String, progress: &mut Progress, messages: &mut Vec<String>) {
    if let Some(count) = CrateCount::parse(&line) {
        progress.set_count(count.done, count.total, "crates");
        return;
    }

    match line.split_whitespace().next() {
        // Another build holds a lock, which explains why the count does not advance.
        Some("Blocking") => progress.println(line.trim()),
        // A build script of this workspace reports a missing prerequisite.
        Some("warning:") if line.starts_with("warning: nova-") => progress.println(&line),
        Some(word) if !CARGO_STATUS_WORDS.contains(&word) => messages.push(line),
        _ => {}
    }
}

fn read_text(mut stream: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sends each line of `stream`. Progress bars end their lines with a carriage return.
fn send_lines(stream: impl Read, sender: &Sender<String>) -> anyhow::Result<()> {
    let mut line = Vec::new();
    for byte in BufReader::new(stream).bytes() {
        match byte? {
            b'\r' | b'\n' => {
                sender.send(String::from_utf8_lossy(&line).into_owned())?;
                line.clear();
            }
            byte => line.push(byte),
        }
    }

    if !line.is_empty() {
        sender.send(String::from_utf8_lossy(&line).into_owned())?;
    }
    Ok(())
}

fn join<T>(thread: thread::JoinHandle<T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn check_status(command: &Command, output: Output, stderr: &str) -> anyhow::Result<String> {
    let Output { status, stdout } = output;
    ensure!(status.success(), "{command:?} exited with {status}\n{}{}", tail(&stdout), tail(stderr));
    Ok(stdout)
}

/// Returns the last lines, indented.
fn tail(text: &str) -> String {
    let skipped = text.lines().count().saturating_sub(MAX_ERROR_LINES);
    text.lines().skip(skipped).map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn parses_cargo_progress_bar() {
        let expected = Some(CrateCount { done: 12, total: 345 });
        assert_eq!(CrateCount::parse("    Building [=>        ] 12/345: serde, libc(build)   "), expected);
        assert_eq!(CrateCount::parse("    Building [=>        ] 12/345   "), expected);
        assert_eq!(CrateCount::parse("   Compiling serde v1.0.0"), None);
    }

    #[test]
    fn failed_build_reports_only_diagnostics() {
        let script = r"printf '  Compiling a\n  Building [> ] 1/2: a\r    \rerror: no such type' >&2; exit 1";
        let error = build("building", &mut shell(script)).unwrap_err();
        assert_eq!(error.to_string(), "cargo failed (exit status: 1):\nerror: no such type");
    }

    #[test]
    fn long_description_keeps_count_visible() {
        let line = Progress::start(&"x".repeat(100)).line("1/2 crates");
        assert_eq!(line.len(), MAX_STATUS_WIDTH);
        assert!(line.contains("x: 1/2 crates ("), "{line}");
    }
}
