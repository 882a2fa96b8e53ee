//! What commands say to people: tables with lines on a terminal, plain columns in a pipe, and nothing that could drive a terminal;
//! and how they end.

use std::io::{ErrorKind, IsTerminal, Write, stdout};
use std::process::ExitCode;

use comfy_table::{ContentArrangement, Table, presets};
use thiserror::Error;

/// What the help of every command ends with.
pub const EXIT_CODES: &str = "Exit codes: 0 ok, 1 failure (also: not ready), 2 bad input";

/// What went wrong with a command.
#[derive(Debug, Error)]
pub enum CliError {
    /// The command line, a file or a question is wrong: the operator can correct it.
    #[error("{0}")]
    BadInput(String),
    /// It could not be done.
    #[error("{0}")]
    Failure(String),
}

impl CliError {
    /// The exit code for it. clap uses the same number for a command line that is wrong.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::BadInput(_) => ExitCode::from(2),
            Self::Failure(_) => ExitCode::FAILURE,
        }
    }
}

/// Writes to standard output. A reader that has seen enough (`| head`) is no failure.
///
/// # Errors
/// When it cannot be written.
pub fn print(text: &str) -> Result<(), CliError> {
    let mut out = stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(CliError::Failure(format!("cannot write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

/// A table as text, with a newline at the end; a sentence instead when it has no rows.
#[must_use]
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

/// Text that comes from a guest or a caller must not move the cursor or colour the operator's terminal.
#[must_use]
pub fn cell(text: impl AsRef<str>) -> String {
    let text = text.as_ref();
    if text.is_empty() {
        return "-".to_owned();
    }
    text.replace('\n', "; ")
        .chars()
        .map(|char| if char.is_control() { char::REPLACEMENT_CHARACTER } else { char })
        .collect()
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
