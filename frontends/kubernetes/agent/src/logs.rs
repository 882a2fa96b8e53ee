//! Copies the children's logs to the agent's own, and removes what dedicated supervisors leave.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nova_agent::Agent;
use nova_daemon::audit::LogReader;
use nova_daemon::files::parent_dir;

use crate::paths::{self, INSTANCES};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Size at which a child's log is truncated, because it is on tmpfs.
const MAX_LOG_LEN: u64 = 1 << 20;
/// Total size of the rotated files of each audit log, in bytes.
pub(crate) const AUDIT_RETAIN_BYTES: u32 = 256 << 20;
/// Time for which the audit log of a dedicated supervisor is kept after its last record and its last pod.
const DEDICATED_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the audit logs of the running network supervisors.
pub(crate) fn audit_files(agent: &Agent) -> Vec<PathBuf> {
    let dedicated = agent.node().supervisors.status().into_iter().filter(|status| !status.dedicated.is_empty());
    let dedicated = dedicated.map(|status| paths::dedicated_state(&status.name));
    INSTANCES.into_iter().map(paths::instance_state).chain(dedicated).map(|dir| dir.join("audit.jsonl")).collect()
}

pub(crate) async fn run(agent: Arc<Agent>) -> Infallible {
    let mut readers = BTreeMap::<PathBuf, LogReader>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let logs = child_logs(&agent);
        readers.retain(|path, _| logs.contains_key(path));
        for (path, child) in logs {
            let reader = readers.entry(path.clone()).or_insert_with(|| follow_from_start(path));
            forward(reader, &child);
        }

        remove_expired(&audit_files(&agent));
    }
}

/// Follows a log that a child writes, and whose directory it may control.
pub(crate) fn follow_from_start(path: PathBuf) -> LogReader {
    LogReader::from_start(path).skip_missed_files()
}

/// Like [`follow_from_start`], but omits the lines that are already there.
pub(crate) fn follow_from_end(path: PathBuf) -> LogReader {
    match LogReader::open(path.clone()) {
        Ok(reader) => reader.skip_missed_files(),
        Err(_) => follow_from_start(path),
    }
}

/// Returns the log of each child, with the child's name.
fn child_logs(agent: &Agent) -> BTreeMap<PathBuf, String> {
    let supervisors = agent.node().supervisors.status().into_iter();
    let mut logs: BTreeMap<_, _> = supervisors.map(|status| (supervisor_log(&status.name), status.name)).collect();
    for pod in agent.pods().status() {
        logs.insert(pod.private_dir.join("guest.log"), format!("pod {}", pod.pod_uid));
    }
    logs
}

fn supervisor_log(name: &str) -> PathBuf {
    Path::new(paths::AGENT_RUN).join(format!("supervisors/{name}.log"))
}

fn forward(reader: &mut LogReader, child: &str) {
    let block = reader.read_block().ok().flatten().unwrap_or_default();
    for line in block.lines() {
        let _ = writeln!(io::stderr(), "[{child}] {}", line.replace(char::is_control, " "));
    }

    if fs::metadata(reader.path()).is_ok_and(|meta| meta.len() > MAX_LOG_LEN) {
        // Children append, so their next line starts the file.
        let _ = File::create(reader.path());
        reader.rewind();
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
