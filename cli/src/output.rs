//! Formatting that is shared by all commands. Output fits 80 columns.

use std::io::{IsTerminal, Write, stderr, stdin};

use anyhow::ensure;
pub(crate) use nova_agent::history::now_ms;
pub(crate) use nova_daemon::terminal::escape;
use serde::Serialize;

pub(crate) const WIDTH: usize = 80;

/// Writes to stdout. A closed pipe is not an error.
pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    Ok(nova_daemon::terminal::print(text)?)
}

pub(crate) fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print(&(serde_json::to_string_pretty(value)? + "\n"))
}

/// Writes a wrapped message to stdout.
pub(crate) fn say(text: &str) -> anyhow::Result<()> {
    print(&(wrap(text) + "\n"))
}

/// Fails unless the user answers yes.
pub(crate) fn confirm(prompt: &str) -> anyhow::Result<()> {
    ensure!(stdin().is_terminal(), "nothing was changed, since there is no terminal to ask on: pass --yes to confirm");
    write!(stderr(), "{prompt} [y/N] ")?;
    let answer = stdin().lines().next().transpose()?.unwrap_or_default();
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was changed");
    Ok(())
}

/// Writes a wrapped message to stderr, which may be closed.
pub(crate) fn note(text: &str) {
    let _ = writeln!(stderr(), "{}", wrap(text));
}

/// Returns whether `c` is a control character or is otherwise invisible, such as a bidirectional override.
fn is_unprintable(c: char) -> bool {
    c.is_control() || (!c.is_ascii() && c.escape_debug().len() > 1)
}

/// Shortens `text` to `width` characters.
pub(crate) fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(3)).chain("...".chars()).collect()
}

/// Wraps each line at spaces, indenting its continuations. Words stay whole, and are escaped if unprintable.
pub(crate) fn wrap(text: &str) -> String {
    let wrap_line = |line: &str| {
        let indent = line.len() - line.trim_start_matches(' ').len();
        let mut wrapped = " ".repeat(indent);
        let mut column = indent;
        for (index, word) in line[indent..].split(' ').enumerate() {
            let word = if word.contains(is_unprintable) { escape(word) } else { word.to_owned() };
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

/// Formats the time since `unix_ms` in its largest unit, such as `5m`.
pub(crate) fn age(unix_ms: u64) -> String {
    match now_ms().saturating_sub(unix_ms) / 1000 {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}
