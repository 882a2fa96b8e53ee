//! Output and exit codes for command-line tools.
//!
//! Tables have borders on a terminal and plain columns in a pipe. Control characters are stripped from their cells.

use std::io::{ErrorKind, IsTerminal, Write, stdout};
use std::process::ExitCode;

use comfy_table::{ContentArrangement, Table, presets};
use thiserror::Error;

/// The footer of every command's help text.
pub const EXIT_CODES: &str = "Exit codes: 0 ok, 1 failure (also: not ready), 2 bad input";

/// The failure of a command.
#[derive(Debug, Error)]
pub enum CliError {
    /// The arguments, an input file or the request are invalid.
    #[error("{0}")]
    BadInput(String),
    /// The operation failed.
    #[error("{0}")]
    Failure(String),
}

impl CliError {
    /// Returns the exit code: 2 for bad input (matching clap's usage errors), otherwise 1.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::BadInput(_) => ExitCode::from(2),
            Self::Failure(_) => ExitCode::FAILURE,
        }
    }
}

/// Writes `text` to stdout. A broken pipe, as with `| head`, is not an error.
pub fn print(text: &str) -> Result<(), CliError> {
    let mut out = stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(CliError::Failure(format!("cannot write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

/// Renders a table with a trailing newline, or `when_empty` if there are no rows.
pub fn table<const N: usize>(header: [&str; N], rows: Vec<[String; N]>, when_empty: &str) -> String {
    if rows.is_empty() {
        return format!("{when_empty}\n");
    }

    let mut table = Table::new();
    let style = if stdout().is_terminal() { presets::UTF8_FULL_CONDENSED } else { presets::NOTHING };
    table.load_style(style).set_content_arrangement(ContentArrangement::Disabled).set_header(header.map(cell));

    for row in rows {
        table.add_row(row.map(|text| cell(&text)));
    }

    let lines = table.lines().map(|line| line.trim_end().to_owned());
    lines.fold(String::new(), |text, line| text + &line + "\n")
}

/// Sanitizes a table cell so that text from a guest or client cannot inject terminal escape sequences. An empty cell
/// becomes `-`.
pub fn cell(text: impl AsRef<str>) -> String {
    let text = text.as_ref();
    if text.is_empty() {
        return "-".to_owned();
    }
    text.replace('\n', "; ").replace(char::is_control, "\u{fffd}")
}

/// Escapes all but printable ASCII, so that text from a guest or an image cannot control the terminal or imitate
/// another name.
pub fn escape(text: &str) -> String {
    let escape_char = |c: char| if matches!(c, ' '..='~') { c.to_string() } else { c.escape_default().to_string() };
    text.chars().map(escape_char).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_escape_sequences() {
        let text = table(["a"], vec![["\x1b[31mred\x07\u{9b}".to_owned()]], "none");
        assert!(!text.chars().any(|char| char.is_control() && char != '\n'), "{text:?}");
    }

    #[test]
    fn prints_placeholder_for_empty_table() {
        assert_eq!(table(["a"], Vec::new(), "nothing here"), "nothing here\n");
    }
}
