//! Puts a new terminal into the modes that a running program has set on an earlier one.
//!
//! A program sets them once, at its start. Without bracketed paste, for example, each pasted line would run at once.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use anstyle_parse::{Params, Parser, Perform};
use nova_agent::console::{ContainerStatus, LogReader};

use super::stdio::write_output;
use crate::output;

/// The DEC private modes for cursor keys, mouse and focus reports, the alternate screen and bracketed paste. All are
/// off by default. See xterm's "Control Sequences".
const RESTORED_MODES: [u16; 8] = [1, 1000, 1002, 1003, 1004, 1006, 1049, 2004];

/// The modes that are on.
#[derive(Default)]
struct Modes(BTreeSet<u16>);

/// Turns on the modes that the current boot of the container in `dir` has left on.
pub(super) fn restore(dir: &Path) -> io::Result<()> {
    let Some(started_at) = ContainerStatus::read_or_explain(dir).started_at else { return Ok(()) };

    for mode in read_modes(dir, started_at)?.0 {
        let sequence = format!("\x1b[?{mode}h");
        output::watch_workload_output(sequence.as_bytes());
        write_output(false, sequence.as_bytes())?;
    }
    Ok(())
}

/// Parses the log from the Unix millisecond `since`.
fn read_modes(dir: &Path, since: u64) -> io::Result<Modes> {
    let mut reader = LogReader::new(dir);
    let mut parser: Parser = Parser::default();
    let mut modes = Modes::default();

    // The program may write faster than this reads.
    let mut parsed_len = 0;
    while parsed_len <= LogReader::CAPACITY {
        let chunks = reader.read()?;
        if chunks.is_empty() {
            break;
        }

        for byte in chunks.iter().filter(|chunk| chunk.time >= since).flat_map(|chunk| &chunk.data) {
            parser.advance(&mut modes, *byte);
            parsed_len += 1;
        }
    }

    Ok(modes)
}

impl Perform for Modes {
    fn csi_dispatch(&mut self, params: &Params, intermediates: &[u8], _is_truncated: bool, action: u8) {
        for mode in params.iter().flatten().filter(|mode| RESTORED_MODES.contains(mode)) {
            match (intermediates, action) {
                (b"?", b'h') => self.0.insert(*mode),
                (b"?", b'l') => self.0.remove(mode),
                _ => return,
            };
        }
    }

    fn esc_dispatch(&mut self, intermediates: &[u8], _is_truncated: bool, byte: u8) {
        // RIS, which reset(1) sends.
        if intermediates.is_empty() && byte == b'c' {
            self.0.clear();
        }
    }
}
