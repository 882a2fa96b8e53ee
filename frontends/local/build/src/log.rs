//! The output of a build, without the control sequences with which a step could alter the terminal.

use std::io::Write;

use anyhow::Context;

use crate::observe::DenialNotices;

/// Longer lines are split.
const MAX_LINE_BYTES: usize = 16 * 1024;
const CANCELLED: &str = "the build was cancelled, because its output is closed";

/// A line-buffered writer for the builder's output and nova's remarks.
pub(super) struct BuildLog<'a> {
    output: &'a mut dyn Write,
    line: Vec<u8>,
    is_after_return: bool,
    notices: Option<DenialNotices>,
}

impl<'a> BuildLog<'a> {
    pub(super) fn new(output: &'a mut dyn Write) -> Self {
        Self { output, line: Vec::new(), is_after_return: false, notices: None }
    }

    /// Makes [`Self::tick`] print denials.
    pub(super) fn follow(&mut self, notices: DenialNotices) {
        self.notices = Some(notices);
    }

    /// Prints a remark on lines of its own.
    pub(super) fn say(&mut self, text: &str) -> anyhow::Result<()> {
        if !self.line.is_empty() {
            self.end_line()?;
        }

        text.lines().try_for_each(|line| self.print(line))
    }

    pub(super) fn copy(&mut self, data: &[u8]) -> anyhow::Result<()> {
        for &byte in data {
            match byte {
                b'\n' if self.is_after_return => {}
                b'\r' if self.line.is_empty() => {}
                b'\n' | b'\r' => self.end_line()?,
                _ => self.line.push(byte),
            }

            self.is_after_return = byte == b'\r';
            if self.line.len() == MAX_LINE_BYTES {
                self.end_line()?;
            }
        }

        Ok(())
    }

    /// Prints new denials, and fails if the reader has gone.
    pub(super) fn tick(&mut self) -> anyhow::Result<()> {
        for notice in self.notices.as_mut().map(DenialNotices::poll).unwrap_or_default() {
            self.print(&notice)?;
        }

        self.output.flush().context(CANCELLED)
    }

    fn end_line(&mut self) -> anyhow::Result<()> {
        let line = std::mem::take(&mut self.line);
        self.print(&String::from_utf8_lossy(&line))
    }

    fn print(&mut self, line: &str) -> anyhow::Result<()> {
        let text = strip_controls(line) + "\n";
        self.output.write_all(text.as_bytes()).context(CANCELLED)
    }
}

fn strip_controls(line: &str) -> String {
    let mut text = String::new();
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        if character == '\x1b' && characters.next_if_eq(&'[').is_some() {
            // Skips the parameters of a colour or a cursor movement.
            characters.find(|last| matches!(last, '@'..='~'));
        } else if character == '\t' || !character.is_control() {
            text.push(character);
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_terminal_controls() {
        let mut output = Vec::new();
        let mut log = BuildLog::new(&mut output);
        for byte in "\x1b[1;31mcaf\u{e9}\x1b[m\r\n\n1%\r2%\n\x1b]52;c\x07\u{9b}".bytes() {
            log.copy(&[byte]).unwrap();
        }

        log.say("done").unwrap();
        assert_eq!(String::from_utf8(output).unwrap(), "caf\u{e9}\n\n1%\n2%\n]52;c\ndone\n");
    }
}
