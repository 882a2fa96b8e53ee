//! The lines with which nova-init reports the end of a guest on its serial console.
//!
//! The console is the only channel that works before the guest is configured, and while no agent runs. The app can
//! forge these lines, but only for itself.

use std::fmt;

const PREFIX: &str = "nova-init: ";
const EXITED: &str = "guest exited with code ";
const ABORTING: &str = "shutting down the guest: ";
const FAILED: &str = "error: ";

/// A report from nova-init.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitReport<'a> {
    /// The guest has ended with this exit code.
    Exited(u8),
    /// nova-init kills the app for this cause, so the exit code that follows is not the app's.
    Aborting(&'a str),
    /// nova-init has failed with this error.
    Failed(&'a str),
    /// A diagnostic that does not end the guest.
    Note(&'a str),
}

impl<'a> InitReport<'a> {
    /// Finds the report in a console line, which may start with unterminated output of the app.
    pub fn parse(line: &'a str) -> Option<Self> {
        let text = line.split_once(PREFIX)?.1.trim_end();
        if let Some(code) = text.strip_prefix(EXITED).and_then(|code| code.parse().ok()) {
            return Some(Self::Exited(code));
        }
        if let Some(cause) = text.strip_prefix(ABORTING) {
            return Some(Self::Aborting(cause));
        }

        Some(text.strip_prefix(FAILED).map_or(Self::Note(text), Self::Failed))
    }
}

impl fmt::Display for InitReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(code) => write!(f, "{PREFIX}{EXITED}{code}"),
            Self::Aborting(cause) => write!(f, "{PREFIX}{ABORTING}{cause}"),
            Self::Failed(error) => write!(f, "{PREFIX}{FAILED}{error}"),
            Self::Note(text) => write!(f, "{PREFIX}{text}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::InitReport::{self, Aborting, Exited, Failed, Note};

    #[test]
    fn reports_round_trip() {
        for report in [Exited(7), Aborting("a"), Failed("b"), Note("c")] {
            assert_eq!(InitReport::parse(&format!("output{report}\r")), Some(report));
        }
    }
}
