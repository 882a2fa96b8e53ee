//! The status file of a container.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::OFlag;
use nova_daemon::files::{self, Durability, ReplaceOptions, unless_missing};
use serde::{Deserialize, Serialize};

/// Bounds the memory of readers, because the monitor that writes the file is not trusted.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The state of a container's current or latest boot. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStatus {
    pub started_at: Option<u64>,
    pub exit_code: Option<u8>,
    /// Whether the container has failed after the kernel killed one of its processes for lack of memory.
    pub is_oom_killed: bool,
    /// Whether the monitor has stopped the container at its time limit.
    pub is_timed_out: bool,
    /// `None` until a health check has reached a verdict.
    pub is_healthy: Option<bool>,
    /// Why the container did not start or was killed. Chosen by the guest, with control characters escaped.
    pub error: Option<String>,
}

impl ContainerStatus {
    const FILE: &str = "status.json";

    /// Reads the status in a container's directory. A container that has not started has the default status.
    pub fn read(dir: &Path) -> io::Result<Self> {
        // The monitor must not be able to block the reader with a FIFO.
        let flags = OFlag::O_NONBLOCK | OFlag::O_NOFOLLOW;
        let file = File::options().read(true).custom_flags(flags.bits()).open(dir.join(Self::FILE));

        let Some(file) = unless_missing(file)? else { return Ok(Self::default()) };
        let text = files::read_bounded(file, MAX_FILE_BYTES).map_err(io::Error::other)?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// Like [`Self::read`], but reports a damaged file in `error`. Its container has started, and its fate is unknown.
    pub fn read_or_explain(dir: &Path) -> Self {
        let explain = |error| format!("failed to read {}: {error}", dir.join(Self::FILE).display());
        Self::read(dir).unwrap_or_else(|error| Self { error: Some(explain(error)), ..Self::default() })
    }

    /// Removes the status before a new boot.
    pub(crate) fn reset(dir: &Path) -> io::Result<()> {
        unless_missing(std::fs::remove_file(dir.join(Self::FILE))).map(drop)
    }

    /// Replaces the status atomically. On a full disk it overwrites the file instead, which needs no new block. An exit
    /// is synced, so that a finished job does not run again after a power failure.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(Self::FILE);
        let mut text = serde_json::to_vec(self)?;
        let durability = if self.exit_code.is_some() { Durability::Durable } else { Durability::Volatile };
        let options = ReplaceOptions { durability, ..Default::default() };

        files::replace(&path, &text, options).or_else(|error| {
            let mut file = File::options().write(true).open(&path).map_err(|_| error)?;
            text.resize(text.len().max(usize::try_from(file.metadata()?.len()).unwrap_or(0)), b' ');
            file.write_all(&text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_oversized_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(ContainerStatus::FILE), " ".repeat(2 << 20) + "{}").unwrap();
        ContainerStatus::read(dir.path()).unwrap_err();
    }
}
