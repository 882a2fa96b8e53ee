//! Marks of the processes that outlive the agent: empty files whose names say which process it is. Records say more, but one that cannot be
//! read names no process, and what it was about must not run on unseen.

mod strays;

use std::fs;
use std::path::{Path, PathBuf};

use super::Process;

/// The marks of a run dir.
#[derive(Debug, Clone)]
pub struct Marks(PathBuf);

impl Marks {
    /// Those in `run_dir`.
    #[must_use]
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.join("state/processes"))
    }

    /// Marks a process, and says which file to remove when it has ended.
    pub(super) fn set(&self, process: &Process) -> PathBuf {
        let Process { name, pid, started, .. } = process;
        let mark = self.0.join(format!("{name} {pid} {started}"));
        if let Err(error) = fs::create_dir_all(&self.0).and_then(|()| fs::write(&mark, "")) {
            tracing::warn!(%error, "cannot write {}: mend it before this agent is started anew", mark.display());
        }
        mark
    }
}

fn read(mark: &Path) -> Option<Process> {
    let mut words = mark.file_name()?.to_str()?.splitn(3, ' ');
    let (name, pid, started) = (words.next()?.to_owned(), words.next()?.parse().ok()?, words.next()?.to_owned());
    Some(Process { name, pid, started, log: PathBuf::new() })
}
