//! Determines how a boot ended. The evidence is in files, so it also covers a guest that ended while no agent ran.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use nova_proto::serial::InitReport;
use serde::{Deserialize, Serialize};

use crate::console::ContainerStatus;

/// The kernel's line when nova-init cannot run, for example for lack of memory.
const PANIC_LINE: &str = "Kernel panic";
const OUT_OF_MEMORY: &str = "the container ran out of memory: raise guest.memory_mib";
const TAIL_BYTES: u64 = 64 * 1024;
const MAX_LINE_CHARS: usize = 400;

/// The end of one boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The app's exit code, or `None` if the guest ended first.
    pub(crate) exit_code: Option<u8>,
    pub(crate) message: String,
    /// Whether the app could not be started. As under Docker, restart policies do not apply then.
    pub(crate) is_start_error: bool,
}

impl Outcome {
    pub(crate) fn start_error(message: String) -> Self {
        Self { exit_code: None, message, is_start_error: true }
    }

    /// Reads the outcome from a container's status, or else from the guest's console. `cause` describes the process
    /// that ended, and applies if the guest reported nothing.
    pub(crate) fn read(container: Option<&ContainerStatus>, console: &Path, cause: &str) -> Self {
        if let Some(ContainerStatus { exit_code: Some(code), error, started_at, is_oom_killed, .. }) = container {
            let error = if *is_oom_killed { Some(OUT_OF_MEMORY) } else { error.as_deref() };
            let error = error.map(|error| format!(": {error}")).unwrap_or_default();
            let message = format!("exited with code {code}{error}");
            return Self { exit_code: Some(*code), message, is_start_error: started_at.is_none() };
        }

        let text = tail(console).unwrap_or_default();
        let see = |detail: &str| format!("{}, see {}", printable(detail), console.display());
        let (exit_code, message) = match parse_console(&text) {
            Some(Ok(code)) if container.is_none() => (Some(code), see(&format!("exited with code {code}"))),
            Some(Err(error)) => (None, see(error)),
            _ => (None, cause.to_owned()),
        };
        Self { exit_code, message, is_start_error: false }
    }
}

/// Returns the exit code or the fatal error at the end of a console log. The app can forge both, but only for itself.
fn parse_console(text: &str) -> Option<Result<u8, &str>> {
    let mut reports = text.lines().rev().filter_map(InitReport::parse);
    match reports.next() {
        Some(InitReport::Exited(code)) => {
            for report in reports.take(3) {
                if let InitReport::Aborting(cause) = report {
                    return Some(Err(cause));
                }
            }
            return Some(Ok(code));
        }
        Some(InitReport::Failed(error)) => return Some(Err(error)),
        _ => {}
    }

    let panic = text.lines().rev().find_map(|line| line.get(line.find(PANIC_LINE)?..))?;
    Some(Err(panic))
}

/// Returns the last line of a helper's log, which usually names the cause of its exit.
pub(super) fn last_line(log: &Path) -> Option<String> {
    tail(log).ok()?.lines().rfind(|line| !line.trim().is_empty()).map(printable)
}

fn tail(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(TAIL_BYTES);
    file.seek(SeekFrom::Start(start))?;

    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Makes text that a guest chose safe for a terminal.
fn printable(text: &str) -> String {
    text.trim().chars().take(MAX_LINE_CHARS).map(|c| if matches!(c, ' '..='~') { c } else { '?' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_exit_code_or_cause() {
        let abort = "relay exited with code 9";
        for (text, expected) in [
            ("no newlinenova-init: guest exited with code 127\r\n[ 2.1] reboot: Power down\r\n", Some(Ok(127))),
            ("nova-init: guest exited with code 1\nnova-init: guest exited with code 0\n", Some(Ok(0))),
            (&format!("{}\n{}\n", InitReport::Aborting(abort), InitReport::Exited(70)), Some(Err(abort))),
            ("nova-init: relay ready\nnova-init: error: cannot start x\n", Some(Err("cannot start x"))),
            ("[ 0.9] Kernel panic - out of memory\n[ 1.0] trace\n", Some(Err("Kernel panic - out of memory"))),
            ("nova-init: relay ready\nhello\n", None),
        ] {
            assert_eq!(parse_console(text), expected, "{text}");
        }

        assert_eq!(printable("a\x1b[2J\u{202e}"), "a?[2J?");
    }
}
