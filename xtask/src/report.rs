//! Progress reporting for steps and commands. It writes to stderr, leaving stdout for results.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

/// Interval between progress dots of a long-running command.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `action` as a named step.
pub(crate) fn step<T>(description: &str, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    eprint!("{description} ...");
    let _ = std::io::stderr().flush();
    let result = action();
    let outcome = if result.is_ok() { "done" } else { "FAILED" };
    eprintln!(" {outcome} ({:.1} s)", start.elapsed().as_secs_f64());
    result
}

/// Runs a command as a named step, showing its output only on failure.
pub(crate) fn command(description: &str, command: &mut Command) -> anyhow::Result<String> {
    step(description, || quiet(command))
}

/// Runs a command and returns its stdout. On failure, the error includes the tail of its output.
pub(crate) fn quiet(command: &mut Command) -> anyhow::Result<String> {
    let command_line = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {command_line}"))?;

    let stdout = drain(child.stdout.take());
    let stderr = drain(child.stderr.take());
    let status = wait(&mut child)?;

    let join_output = |thread: std::thread::JoinHandle<Vec<u8>>| {
        String::from_utf8_lossy(&thread.join().unwrap_or_default()).into_owned()
    };
    let stdout = join_output(stdout);
    let stderr = join_output(stderr);
    if !status.success() {
        bail!("{command_line} exited with {status}\n{}{}", tail(&stdout), tail(&stderr));
    }

    Ok(stdout)
}

fn wait(child: &mut Child) -> anyhow::Result<std::process::ExitStatus> {
    let mut next = Instant::now() + HEARTBEAT_INTERVAL;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }

        if Instant::now() > next {
            eprint!(".");
            let _ = std::io::stderr().flush();
            next += HEARTBEAT_INTERVAL;
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

fn drain<R: Read + Send + 'static>(stream: Option<R>) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut stream) = stream {
            // On a read error, keep the output collected so far.
            let _ = stream.read_to_end(&mut bytes);
        }
        bytes
    })
}

/// Returns the last 40 lines, indented.
fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(40)..].iter().map(|line| format!("  {line}\n")).collect()
}
