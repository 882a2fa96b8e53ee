//! Marks of the processes that outlive the agent: empty files whose names say which process it is. Records say more, but one that cannot be
//! read names no process, and what it was about must not run on unseen.

mod strays;

use std::fs;
use std::path::{Path, PathBuf};

use super::ProcessRecord;

/// The marks of a run dir.
#[derive(Debug, Clone)]
pub struct ProcessMarkers(PathBuf);

impl ProcessMarkers {
    /// Those in `run_dir`.
    #[must_use]
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.join("state/processes"))
    }

    /// Marks a process, and says which file to remove when it has ended.
    pub(super) fn create(&self, process: &ProcessRecord) -> PathBuf {
        let ProcessRecord { name, pid, started, .. } = process;
        let marker = self.0.join(format!("{name} {pid} {started}"));
        if let Err(error) = fs::create_dir_all(&self.0).and_then(|()| fs::write(&marker, "")) {
            tracing::warn!(%error, "cannot write {}: mend it before this agent is started anew", marker.display());
        }
        marker
    }
}

fn parse_marker(marker: &Path) -> Option<ProcessRecord> {
    let mut fields = marker.file_name()?.to_str()?.splitn(3, ' ');
    let (name, pid, started) = (fields.next()?.to_owned(), fields.next()?.parse().ok()?, fields.next()?.to_owned());
    Some(ProcessRecord { name, pid, started, log: PathBuf::new() })
}
