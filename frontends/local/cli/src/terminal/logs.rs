//! `nova logs`.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Context;
use nova_agent::console::{LineReader, LogChunk};
use nova_local::home::Home;
use nova_local::records;

use super::stdio::write_output;
use crate::node;

/// Delay between reads of a log that has no new output.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between checks that a followed workload is still running.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct LogsArgs {
    /// Keep printing until the workload stops
    #[arg(short, long)]
    follow: bool,
    /// Start with the last N lines
    #[arg(short = 'n', long, value_name = "N", default_value = "all", value_parser = parse_tail)]
    tail: usize,
    /// Prefix each line with its time
    #[arg(short, long)]
    timestamps: bool,
    /// Print each line as a JSON object with time, stream and text
    #[arg(long)]
    json: bool,
    /// The workload
    name: String,
}

fn parse_tail(text: &str) -> Result<usize, &'static str> {
    if text == "all" { Ok(usize::MAX) } else { text.parse().map_err(|_| "expected a number or `all`") }
}

pub(crate) fn logs(home: &Home, args: &LogsArgs) -> anyhow::Result<()> {
    let workload = records::find(home, &args.name)?;
    match print_log(&home.container_dir(&workload.pod_uid), args, || Ok(node::local(home).is_active(&workload)?)) {
        Err(error) if error.downcast_ref().is_some_and(|error: &io::Error| error.kind() == ErrorKind::BrokenPipe) => {
            Ok(())
        }
        result => result.with_context(|| format!("failed to print the log of {}", args.name)),
    }
}

fn print_log(dir: &Path, args: &LogsArgs, is_active: impl Fn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let mut reader = LineReader::new(dir);
    // Plain output is printed as it arrives, so that prompts and progress bars appear.
    let is_plain = !args.json && !args.timestamps;
    let mut tail = VecDeque::new();

    while let Some(lines) = reader.read_backlog()? {
        extend_tail(&mut tail, lines, args)?;
    }
    if is_plain || !args.follow {
        extend_tail(&mut tail, reader.take_partial(), args)?;
    }

    print_lines(tail, args)?;
    if !args.follow {
        return Ok(());
    }

    let mut is_running = true;
    let mut checked_at = Instant::now();
    loop {
        match reader.read()? {
            Some(lines) if is_plain => print_lines(lines.into_iter().chain(reader.take_partial()), args)?,
            Some(lines) => print_lines(lines, args)?,
            None if !is_running => break,
            None if checked_at.elapsed() < STATUS_INTERVAL => sleep(POLL_INTERVAL),
            None => {
                is_running = is_active()?;
                checked_at = Instant::now();
            }
        }
    }

    Ok(print_lines(reader.take_partial(), args)?)
}

/// Keeps the last `--tail` lines. Without a limit, it prints them at once.
fn extend_tail(tail: &mut VecDeque<LogChunk>, lines: Vec<LogChunk>, args: &LogsArgs) -> io::Result<()> {
    if args.tail == usize::MAX {
        return print_lines(lines, args);
    }

    tail.extend(lines);
    let excess = tail.len().saturating_sub(args.tail);
    tail.drain(..excess);
    Ok(())
}

fn print_lines(lines: impl IntoIterator<Item = LogChunk>, args: &LogsArgs) -> io::Result<()> {
    for LogChunk { time, is_stderr, data } in lines {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time));
        if args.json {
            let stream = if is_stderr { "stderr" } else { "stdout" };
            let text = String::from_utf8_lossy(&data);
            let line = serde_json::json!({ "time": time.to_string(), "stream": stream, "text": text });
            write_output(false, format!("{line}\n").as_bytes())?;
        } else if args.timestamps {
            write_output(is_stderr, &[format!("{time} ").as_bytes(), &data].concat())?;
        } else {
            write_output(is_stderr, &data)?;
        }
    }
    Ok(())
}
