//! Copies the children's logs to the agent's own, and removes what dedicated supervisors leave.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nova_agent::Agent;
use nova_daemon::files::{self, parent_dir};

use crate::paths::{self, INSTANCES};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum bytes read from one file per poll.
const MAX_READ_LEN: usize = 256 << 10;
/// Size at which a child's log is truncated, because it is on tmpfs.
const MAX_LOG_LEN: u64 = 1 << 20;
/// Total size of the rotated files of each audit log, in bytes.
pub(crate) const AUDIT_RETAIN_BYTES: u32 = 256 << 20;
/// Time for which the audit log of a dedicated supervisor is kept after its last record and its last pod.
const DEDICATED_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Follows a file across rotation and truncation, starting at its beginning.
#[derive(Default)]
pub(crate) struct Tail {
    file: Option<File>,
    offset: u64,
}

/// Returns the audit logs of the running network supervisors.
pub(crate) fn audit_files(agent: &Agent) -> Vec<PathBuf> {
    let dedicated = agent.node().supervisors.status().into_iter().filter(|status| !status.dedicated.is_empty());
    let dedicated = dedicated.map(|status| paths::dedicated_state(&status.name));
    INSTANCES.into_iter().map(paths::instance_state).chain(dedicated).map(|dir| dir.join("audit.jsonl")).collect()
}

pub(crate) async fn run(agent: Arc<Agent>) -> Infallible {
    let mut tails = BTreeMap::<PathBuf, Tail>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let logs = child_logs(&agent);
        tails.retain(|path, _| logs.contains_key(path));
        for (path, child) in logs {
            forward(tails.entry(path.clone()).or_default(), &path, &child);
        }

        remove_expired(&audit_files(&agent));
    }
}

/// Returns the log of each child, with the child's name.
fn child_logs(agent: &Agent) -> BTreeMap<PathBuf, String> {
    let supervisors = agent.node().supervisors.status().into_iter();
    let mut logs: BTreeMap<_, _> = supervisors.map(|status| (supervisor_log(&status.name), status.name)).collect();
    for pod in agent.pods().status() {
        for file in ["guest.log", "mux.log"] {
            logs.insert(pod.private_dir.join(file), format!("pod {}", pod.pod_uid));
        }
    }
    logs
}

fn supervisor_log(name: &str) -> PathBuf {
    Path::new(paths::AGENT_RUN).join(format!("supervisors/{name}.log"))
}

fn forward(tail: &mut Tail, path: &Path, child: &str) {
    for line in tail.read(path).unwrap_or_default().lines() {
        let _ = writeln!(io::stderr(), "[{child}] {}", line.replace(char::is_control, " "));
    }

    if fs::metadata(path).is_ok_and(|meta| meta.len() > MAX_LOG_LEN) {
        // Children append, so their next line starts the file.
        let _ = File::create(path);
        tail.offset = 0;
    }
}

/// Removes the files of dedicated supervisors that stopped long ago. Tenants can create any number of them.
fn remove_expired(in_use: &[PathBuf]) {
    for entry in fs::read_dir(paths::DEDICATED_STATE).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let audit = paths::dedicated_state(&name).join("audit.jsonl");
        if !in_use.contains(&audit) && !is_recent(&audit) && !is_recent(&entry.path()) {
            let _ = fs::remove_file(supervisor_log(&name));
            let _ = fs::remove_dir_all(parent_dir(&paths::bundle(Some(&name))));
            let _ = nova_daemon::files::remove_tree(&entry.path());
        }
    }
}

fn is_recent(path: &Path) -> bool {
    let Ok(modified) = fs::symlink_metadata(path).and_then(|meta| meta.modified()) else { return false };
    modified.elapsed().unwrap_or_default() < DEDICATED_RETENTION
}

impl Tail {
    /// Starts at the current end of `path`.
    pub(crate) fn from_end(path: &Path) -> Self {
        Self { file: None, offset: fs::metadata(path).map_or(0, |meta| meta.len()) }
    }

    /// Returns the complete lines that were added to `path` since the last call.
    pub(crate) fn read(&mut self, path: &Path) -> io::Result<String> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(files::open(path)?),
        };

        let meta = file.metadata()?;
        if meta.len() < self.offset {
            self.offset = 0;
        }

        let unread = usize::try_from(meta.len() - self.offset).unwrap_or(usize::MAX);
        let mut bytes = vec![0; unread.min(MAX_READ_LEN)];
        file.read_exact_at(&mut bytes, self.offset)?;

        match bytes.iter().rposition(|byte| *byte == b'\n') {
            Some(end) => bytes.truncate(end + 1),
            // A line that fills the buffer is split, or it would never be read.
            None if bytes.len() == MAX_READ_LEN => {}
            None => bytes.clear(),
        }
        self.offset += bytes.len() as u64;

        if bytes.is_empty() && fs::metadata(path).is_ok_and(|current| current.ino() != meta.ino()) {
            *self = Self::default();
        }

        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(path: &Path, text: &str) {
        File::options().create(true).append(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
    }

    #[test]
    fn tail_reads_each_line_once_across_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let mut tail = Tail::default();
        append(&path, "one\ntw");
        assert_eq!(tail.read(&path).unwrap(), "one\n");

        append(&path, "o\n");
        fs::rename(&path, dir.path().join("audit.jsonl.1")).unwrap();
        append(&path, "three\n");
        assert_eq!((0..4).map(|_| tail.read(&path).unwrap()).collect::<String>(), "two\nthree\n");
    }
}
