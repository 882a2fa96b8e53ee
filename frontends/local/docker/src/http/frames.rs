//! Docker's encoding of a process's output ("Stream format" under `POST /containers/{id}/attach`).

/// The streams that a client wants, and their encoding.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OutputFormat {
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    /// Whether output has no frame headers, as for a terminal.
    pub(crate) is_raw: bool,
}

impl OutputFormat {
    pub(crate) fn content_type(self) -> &'static str {
        if self.is_raw { "application/vnd.docker.raw-stream" } else { "application/vnd.docker.multiplexed-stream" }
    }

    /// Returns the bytes to send for one chunk of output, which may be none.
    pub(crate) fn encode(self, is_stderr: bool, data: &[u8]) -> Vec<u8> {
        let is_wanted = if is_stderr { self.stderr } else { self.stdout };
        if !is_wanted || data.is_empty() {
            return Vec::new();
        }
        if self.is_raw {
            return data.to_vec();
        }

        let stream = if is_stderr { 2 } else { 1 };
        let length = data.len() as u32;
        [&[stream, 0, 0, 0], &length.to_be_bytes(), data].concat()
    }
}
