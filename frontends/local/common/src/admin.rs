//! The admin sockets and audit logs of the supervisors and the agent.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use nova_agent::admin::client::{ClientError, send_request};
use nova_agent::admin::{AdminRequest, NodeStatus, SOCKET_NAME};
use nova_agent::dedicated_state_dir;
use nova_agent::pods::Phase;
use nova_daemon::admin::call_with_timeout;
use nova_daemon::files::parent_dir;
use nova_daemon::terminal::escape;
use nova_local_api::{TENANT, Workload};
use nova_proto::admin::supervisor::Request;
use serde::de::DeserializeOwned;

use crate::home::Home;

/// The part of a log that explains a failure to start.
const LOG_TAIL_LINES: usize = 5;
const LOG_TAIL_BYTES: usize = 4096;
/// Keeps a frozen process from blocking the commands that read the logs.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// A network supervisor of the local node, running or not.
#[derive(Debug, Clone)]
pub struct Instance {
    audit_log: PathBuf,
    admin_socket: PathBuf,
}

impl Instance {
    /// Returns the supervisor that serves `workload`.
    pub fn serving(home: &Home, workload: &Workload) -> Self {
        let name = format!("{}.{TENANT}", workload.name);
        Self::new(home, workload.is_dedicated.then_some(&name))
    }

    pub(crate) fn shared(home: &Home) -> Self {
        Self::new(home, None)
    }

    pub(crate) fn is_listening(&self) -> bool {
        UnixStream::connect(&self.admin_socket).is_ok()
    }

    /// Returns the dedicated supervisor with this name, or the shared one.
    fn new(home: &Home, name: Option<&str>) -> Self {
        let dir = match name {
            Some(name) => dedicated_state_dir(&home.join("node/dedicated"), name),
            None => home.join("node/shared"),
        };
        Self { audit_log: dir.join("audit.jsonl"), admin_socket: dir.join("admin.sock") }
    }

    /// Lists everything that the supervisor has written, apart from the files of its audit log.
    pub fn state_except_audit_log(&self) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(parent_dir(&self.audit_log)).into_iter().flatten().flatten() {
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
            if !is_file || !entry.file_name().to_string_lossy().starts_with("audit") {
                paths.push(entry.path());
            }
        }

        paths
    }

    /// Sends an admin request. Returns `None` if it fails, or takes longer than three seconds.
    pub fn query<T: DeserializeOwned>(&self, request: &Request) -> Option<T> {
        call_with_timeout(&self.admin_socket, request, Some(QUERY_TIMEOUT)).ok()
    }
}

/// Returns the admin socket of the syscall supervisor.
pub fn syscall_socket(home: &Home) -> PathBuf {
    home.join("node/syscalls/admin.sock")
}

/// Returns the paths of all network and syscall audit logs.
pub fn audit_logs(home: &Home) -> Vec<PathBuf> {
    let network = instances(home).into_iter().map(|instance| instance.audit_log);
    network.chain([home.join("node/syscalls/audit.jsonl")]).collect()
}

/// Returns the shared supervisor, followed by the dedicated ones that have left a directory.
pub fn instances(home: &Home) -> Vec<Instance> {
    let entries = fs::read_dir(home.join("node/dedicated")).into_iter().flatten().flatten();
    let dedicated = entries.map(|entry| Instance::new(home, Some(&entry.file_name().to_string_lossy())));
    [Instance::shared(home)].into_iter().chain(dedicated).collect()
}

/// Sends a request to the embedded agent, without starting the node.
pub fn request<T: DeserializeOwned>(home: &Home, request: &AdminRequest) -> Result<T, ClientError> {
    send_request(&home.join("run"), request)
}

/// Returns the agent's status, without starting the node.
pub fn status(home: &Home) -> Result<NodeStatus, ClientError> {
    request(home, &AdminRequest::Status)
}

/// Returns the names of the workloads that may have a guest, or `None` if the agent does not respond promptly.
pub fn live_workloads(home: &Home) -> Option<BTreeSet<String>> {
    let socket = home.join("run").join(SOCKET_NAME);
    let status: NodeStatus = call_with_timeout(&socket, &AdminRequest::Status, Some(QUERY_TIMEOUT)).ok()?;

    let pods = status.pods.into_iter().map(|pod| pod.status);
    let live = pods.filter(|pod| !matches!(pod.phase, Phase::Stopped | Phase::Exited | Phase::Failed));
    Some(live.map(|pod| pod.workload).collect())
}

/// Returns the last lines that a process has logged since `offset`, escaped and indented.
pub fn log_tail(path: &Path, offset: u64) -> String {
    let Ok(file) = fs::File::open(path) else { return String::new() };
    let size = file.metadata().map_or(0, |metadata| metadata.len());

    let mut buffer = [0; LOG_TAIL_BYTES];
    let len = file.read_at(&mut buffer, offset.max(size.saturating_sub(LOG_TAIL_BYTES as u64))).unwrap_or(0);
    let text = String::from_utf8_lossy(&buffer[..len]);

    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].iter().map(|line| format!("  {}\n", escape(line))).collect()
}

/// Calls `probe` until it returns a value, at first every 2 ms and then less often. Returns `None` after `timeout`.
pub fn poll<T, E>(timeout: Duration, mut probe: impl FnMut() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
    let start = Instant::now();
    loop {
        let value = probe()?;
        if value.is_some() || start.elapsed() >= timeout {
            return Ok(value);
        }
        thread::sleep((start.elapsed() / 20).clamp(Duration::from_millis(2), Duration::from_millis(100)));
    }
}

/// Like [`poll`], for a probe that cannot fail.
pub fn wait_for<T>(timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let Ok(value) = poll::<T, Infallible>(timeout, || Ok(probe()));
    value
}
