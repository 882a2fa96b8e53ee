//! The output of a build, without the control sequences with which a step could alter the terminal.

use std::io::Write;
use std::time::{Duration, Instant};

use nova_local_api::Workload;

use crate::error::BuilderError;

/// Time between checks for denials and for cancellation.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Longer lines are split.
const MAX_LINE_BYTES: usize = 16 * 1024;

/// The destination of everything that a build has to say.
pub struct BuildOutput<'a> {
    /// Receives lines of text, and is flushed every second. An error from it cancels the build.
    pub writer: &'a mut dyn Write,
    /// Supplies the lines about denied calls.
    pub denials: &'a dyn DenialReporter,
}

/// Describes the calls of a builder that the policy has denied.
pub trait DenialReporter: Send + Sync {
    /// Starts to follow the denials of a builder that has yet to boot.
    fn follow(&self, builder: &Workload) -> DenialFeed;

    /// Returns the summary for a builder that has been removed. It may be empty.
    fn summarize(&self, builder: &Workload) -> String;
}

/// A function that returns one line for each denial since its last call.
pub type DenialFeed = Box<dyn FnMut() -> Vec<String>>;

/// A line-buffered writer for the builder's output and nova's remarks.
pub(crate) struct BuildLog<'a> {
    output: &'a mut dyn Write,
    line: Vec<u8>,
    is_after_return: bool,
    notices: Option<DenialFeed>,
    last_tick: Instant,
}

impl<'a> BuildLog<'a> {
    pub(crate) fn new(output: &'a mut dyn Write) -> Self {
        Self { output, line: Vec::new(), is_after_return: false, notices: None, last_tick: Instant::now() }
    }

    /// Makes [`Self::tick`] print denials.
    pub(crate) fn follow(&mut self, notices: DenialFeed) {
        self.notices = Some(notices);
    }

    /// Prints a remark on lines of its own.
    pub(crate) fn say(&mut self, text: &str) -> Result<(), BuilderError> {
        if !self.line.is_empty() {
            self.end_line()?;
        }

        text.lines().try_for_each(|line| self.print(line))
    }

    pub(crate) fn copy(&mut self, data: &[u8]) -> Result<(), BuilderError> {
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

    /// Prints new denials, and fails if the reader has gone. Does nothing within [`TICK_INTERVAL`] of the last time.
    pub(crate) fn tick(&mut self) -> Result<(), BuilderError> {
        if self.last_tick.elapsed() < TICK_INTERVAL {
            return Ok(());
        }
        self.last_tick = Instant::now();

        for notice in self.notices.as_mut().map(|poll| poll()).unwrap_or_default() {
            self.print(&notice)?;
        }

        self.output.flush().map_err(BuilderError::Cancelled)
    }

    fn end_line(&mut self) -> Result<(), BuilderError> {
        let line = std::mem::take(&mut self.line);
        self.print(&String::from_utf8_lossy(&line))
    }

    fn print(&mut self, line: &str) -> Result<(), BuilderError> {
        let text = strip_controls(line) + "\n";
        self.output.write_all(text.as_bytes()).map_err(BuilderError::Cancelled)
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
