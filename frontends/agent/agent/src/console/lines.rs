//! Splits a container's log into lines.

use std::io;
use std::path::Path;

use super::log::{LogChunk, LogReader};

/// Length at which a line is returned without its end, in bytes.
const MAX_LINE_LEN: usize = 64 * 1024;

/// Reads a container's log as lines, each with the time of its first byte.
pub struct LineReader {
    log: LogReader,
    /// The unfinished lines of stdout and stderr.
    partial: [Option<LogChunk>; 2],
    /// Number of bytes read so far.
    total_len: u64,
}

impl LineReader {
    /// Creates a reader for the log in a container's directory.
    pub fn new(dir: &Path) -> Self {
        Self { log: LogReader::new(dir), partial: [None, None], total_len: 0 }
    }

    /// Returns the lines that new output completes, or `None` if there is no new output.
    pub fn read(&mut self) -> io::Result<Option<Vec<LogChunk>>> {
        let chunks = self.log.read()?;
        if chunks.is_empty() {
            return Ok(None);
        }

        let mut lines = Vec::new();
        for &LogChunk { time, is_stderr, ref data } in &chunks {
            self.total_len += data.len() as u64;
            let partial = &mut self.partial[usize::from(is_stderr)];
            for piece in data.split_inclusive(|byte| *byte == b'\n') {
                let line = partial.get_or_insert(LogChunk { time, is_stderr, data: Vec::new() });
                line.data.extend(piece);
                if piece.ends_with(b"\n") || line.data.len() >= MAX_LINE_LEN {
                    lines.extend(partial.take());
                }
            }
        }

        Ok(Some(lines))
    }

    /// Like [`Self::read`], but ends after one log's worth of output, even if the container writes faster than that.
    pub fn read_backlog(&mut self) -> io::Result<Option<Vec<LogChunk>>> {
        if self.total_len > LogReader::CAPACITY { Ok(None) } else { self.read() }
    }

    /// Returns the unfinished lines.
    pub fn take_partial(&mut self) -> Vec<LogChunk> {
        self.partial.iter_mut().filter_map(Option::take).collect()
    }
}
