//! Marker files for processes that outlive the agent.
//!
//! A marker is an empty file whose name identifies the process. It lets the next agent find and stop a process even if
//! the corresponding record is corrupt.

use std::fs;
use std::path::{Path, PathBuf};

use super::ProcessRecord;

/// The directory of process markers.
#[derive(Debug, Clone)]
pub struct ProcessMarkers(pub(super) PathBuf);

impl ProcessMarkers {
    /// Returns the markers in `run_dir`.
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.join("state/processes"))
    }

    /// Creates a marker for `process` and returns its path, to be removed when the process exits.
    pub(super) fn create(&self, process: &ProcessRecord) -> PathBuf {
        let ProcessRecord { name, pid, started, .. } = process;
        let marker = self.0.join(format!("{name} {pid} {started}"));
        if let Err(error) = fs::create_dir_all(&self.0).and_then(|()| fs::write(&marker, "")) {
            tracing::warn!(%error, "failed to write {}: fix this before restarting the agent", marker.display());
        }
        marker
    }
}

pub(super) fn parse_marker(marker: &Path) -> Option<ProcessRecord> {
    let mut fields = marker.file_name()?.to_str()?.splitn(3, ' ');
    let (name, pid, started) = (fields.next()?.to_owned(), fields.next()?.parse().ok()?, fields.next()?.to_owned());
    Some(ProcessRecord { name, pid, started, log: PathBuf::new() })
}
