//! Starts a job in its jail, and reads its output.

use std::io::{self, ErrorKind, PipeReader, Read};
use std::process::{Child, Stdio};

use nova_agent::guest::JailedTools;
use nova_images::store::{Tool, ToolRunner};
use nova_local::host::{self, HostError};

use super::job::{EXIT_INVALID, Job, SUBCOMMAND};

/// Bounds the memory for a job's error message.
const MAX_ERROR_BYTES: u64 = 4096;

/// The output of a running job. It ends with an error unless the job has succeeded. The job is killed on drop.
pub(super) struct JailedJob {
    child: Child,
    output: PipeReader,
}

/// Returns the jail of image tools, or fails with a remedy if this user cannot have one.
pub(crate) fn jailed_tools() -> Result<JailedTools, HostError> {
    host::require_user_namespaces()?;
    Ok(JailedTools { launcher: host::require("nova-agent")? })
}

impl JailedJob {
    pub(super) fn spawn(job: &Job, stdin: Stdio) -> io::Result<Self> {
        let jail = jailed_tools().map_err(io::Error::other)?;
        let nova = host::require("nova").map_err(io::Error::other)?;

        let input = match job {
            Job::Decompress(_) => None,
            Job::Flatten { dir, .. } => Some(dir.as_path()),
        };
        let args = [SUBCOMMAND, &serde_json::to_string(job)?];
        let tool = Tool { program: &nova.to_string_lossy(), args: &args, input, output: None, extracts: false };
        let mut command = jail.command(&tool)?;

        let (output, stdout) = io::pipe()?;
        match command.stdin(stdin).stdout(stdout).stderr(Stdio::piped()).spawn() {
            Ok(child) => Ok(Self { child, output }),
            Err(error) => Err(io::Error::other(format!("failed to run nova {SUBCOMMAND}: {error}"))),
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        let mut message = Vec::new();
        if let Some(stderr) = self.child.stderr.take() {
            stderr.take(MAX_ERROR_BYTES).read_to_end(&mut message)?;
        }

        let status = self.child.wait()?;
        if status.success() {
            return Ok(());
        }

        let message = String::from_utf8_lossy(message.trim_ascii());
        if status.code() == Some(EXIT_INVALID.into()) {
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        Err(io::Error::other(format!("nova {SUBCOMMAND} failed ({status}): {message}")))
    }
}

impl Read for JailedJob {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.output.read(buffer)?;
        if length == 0 && !buffer.is_empty() {
            self.wait()?;
        }
        Ok(length)
    }
}

impl Drop for JailedJob {
    fn drop(&mut self) {
        // Neither has an effect on a job that has been waited for.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
