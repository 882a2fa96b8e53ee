//! Formatting that is shared by all commands. Output fits 80 columns.

use std::io::{Write, stderr};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

pub(crate) const WIDTH: usize = 80;

/// Writes to stdout. A closed pipe is not an error.
pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    Ok(nova_daemon::terminal::print(text)?)
}

pub(crate) fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print(&(serde_json::to_string_pretty(value)? + "\n"))
}

/// Writes a wrapped message to stderr, which may be closed.
pub(crate) fn note(text: &str) {
    let _ = writeln!(stderr(), "{}", wrap(text));
}

/// Escapes all but printable ASCII, so that text from a guest or an image cannot control the terminal or imitate
/// another name.
pub(crate) fn escape(text: &str) -> String {
    let escape_char = |c: char| if matches!(c, ' '..='~') { c.to_string() } else { c.escape_default().to_string() };
    text.chars().map(escape_char).collect()
}

/// Shortens `text` to `width` characters.
pub(crate) fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(3)).chain("...".chars()).collect()
}

/// Wraps each line at spaces, indenting its continuations. Words are never split, and control characters are escaped.
pub(crate) fn wrap(text: &str) -> String {
    let wrap_line = |line: &str| {
        let indent = line.len() - line.trim_start_matches(' ').len();
        let (mut wrapped, mut column) = (" ".repeat(indent), indent);
        for (index, word) in line[indent..].split(' ').enumerate() {
            let word = if word.contains(char::is_control) { escape(word) } else { word.to_owned() };
            let length = word.chars().count();
            if index > 0 && column + 1 + length > WIDTH {
                column = indent + 2;
                wrapped = wrapped.trim_end().to_owned() + "\n" + &" ".repeat(column);
            } else if index > 0 {
                column += 1;
                wrapped.push(' ');
            }
            wrapped += &word;
            column += length;
        }
        wrapped
    };
    text.lines().map(wrap_line).collect::<Vec<_>>().join("\n")
}

/// Renders a table of escaped cells. The widest columns are truncated until it fits, except for the first, which
/// identifies the row.
pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = [header.map(str::to_owned)]
        .into_iter()
        .chain(rows.into_iter().map(|row| row.map(|cell| escape(&cell))))
        .collect();
    let mut widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    while widths.iter().sum::<usize>() + 2 * (N - 1) > WIDTH {
        match widths.iter_mut().skip(1).max().filter(|widest| **widest > 6) {
            Some(widest) => *widest -= 1,
            None => break,
        }
    }
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{:width$}", truncate(cell, width)));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

/// Returns the current time in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Formats the time since `unix_ms` in its largest unit, such as `5m`.
pub(crate) fn age(unix_ms: u64) -> String {
    match now_ms().saturating_sub(unix_ms) / 1000 {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}
