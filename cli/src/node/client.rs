//! Queries and signals the node's daemons.

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::SYSCALL_SUPERVISOR;
use nova_agent::admin::client::send_request;
use nova_agent::admin::{AdminRequest, AdminResponse, NodeStatus};
use nova_agent::host::start_time;
use serde_json::{Value, json};

use crate::home::Home;
use crate::host;
use crate::workload::TENANT;

/// Time allowed for a daemon to respond or to load a file, on a heavily loaded host.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A network supervisor of the local node, running or not.
#[derive(Debug, Clone)]
pub(crate) struct Instance {
    /// The workload that it is dedicated to.
    pub(crate) workload: Option<String>,
    audit_log: PathBuf,
    admin_socket: PathBuf,
}

impl Instance {
    fn new(home: &Home, workload: Option<String>) -> Self {
        let dir = match &workload {
            Some(workload) => home.join("node/dedicated").join(format!("{workload}.{TENANT}/own")),
            None => home.join("node/shared"),
        };
        Self { workload, audit_log: dir.join("audit.jsonl"), admin_socket: dir.join("admin.sock") }
    }

    /// Sends an admin request such as `ready`. Returns `None` if it fails.
    pub(crate) fn query(&self, op: &str) -> Option<Value> {
        query(&self.admin_socket, op)
    }

    pub(crate) fn is_listening(&self) -> bool {
        UnixStream::connect(&self.admin_socket).is_ok()
    }
}

/// Sends a request without arguments to a network or syscall supervisor. Returns `None` if it fails.
pub(crate) fn query(socket: &Path, op: &str) -> Option<Value> {
    nova_daemon::admin::send_request(socket, format!("{}\n", json!({"op": op})).as_bytes()).ok()?.ok()
}

/// Returns the admin socket of the syscall supervisor.
pub(crate) fn syscall_socket(home: &Home) -> PathBuf {
    home.join("node/syscalls/admin.sock")
}

/// Returns the paths of all network and syscall audit logs.
pub(crate) fn audit_logs(home: &Home) -> Vec<PathBuf> {
    let network = instances(home).into_iter().map(|instance| instance.audit_log);
    network.chain([home.join("node/syscalls/audit.jsonl")]).collect()
}

/// Returns the shared supervisor, followed by the dedicated ones that have left a directory.
pub(crate) fn instances(home: &Home) -> Vec<Instance> {
    let entries = fs::read_dir(home.join("node/dedicated")).into_iter().flatten().flatten();
    let dedicated =
        entries.filter_map(|entry| Some(entry.file_name().to_str()?.split_once('.')?.0.to_owned())).map(Some);
    [None].into_iter().chain(dedicated).map(|workload| Instance::new(home, workload)).collect()
}

/// Returns the network supervisors that are running, with their PIDs. One that is still starting is waited for, since it
/// may have read its inputs already but cannot handle signals yet.
pub(super) fn live_instances(home: &Home, status: &NodeStatus) -> Vec<(Instance, u32)> {
    let running =
        status.supervisors.iter().filter(|supervisor| supervisor.pid != 0 && supervisor.name != SYSCALL_SUPERVISOR);
    let instances = running.map(|supervisor| {
        (Instance::new(home, supervisor.dedicated.split_once('/').map(|(_, name)| name.to_owned())), supervisor.pid)
    });
    let becomes_live = |(instance, pid): &(Instance, u32)| {
        let is_live = || if instance.is_listening() { Some(true) } else { start_time(*pid).is_none().then_some(false) };
        matches!(poll(RESPONSE_TIMEOUT, || Ok(is_live())), Ok(Some(true)))
    };
    instances.filter(becomes_live).collect()
}

pub(crate) fn request(home: &Home, request: &AdminRequest) -> anyhow::Result<AdminResponse> {
    Ok(send_request(&home.join("run"), request)?)
}

/// Returns the agent's status, without starting the node.
pub(crate) fn status(home: &Home) -> anyhow::Result<NodeStatus> {
    request(home, &AdminRequest::Status)?.status.context("the node agent sent no status")
}

/// Signals a process that the agent has just reported. It may have exited since.
pub(crate) fn signal(pid: u32, signal: Signal) {
    if pid != 0 {
        let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
    }
}

/// Calls `probe` until it returns a value, at first every 2 ms and then less often. Returns `None` after `timeout`.
pub(crate) fn poll<T>(
    timeout: Duration,
    mut probe: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    let start = Instant::now();
    loop {
        let value = probe()?;
        if value.is_some() || start.elapsed() >= timeout {
            return Ok(value);
        }
        thread::sleep((start.elapsed() / 20).clamp(Duration::from_millis(2), Duration::from_millis(100)));
    }
}

/// Deletes a file or directory if it exists, including contents that belong to the user's subordinate IDs.
pub(crate) fn remove_tree(path: &Path) -> anyhow::Result<()> {
    match nova_daemon::files::remove_tree(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let status = host::as_root("rm")?.args(["-rf", "--one-file-system", "--"]).arg(path).status()?;
            ensure!(status.success(), "failed to remove {}: {error}", path.display());
            Ok(())
        }
        removed => removed.with_context(|| format!("failed to remove {}", path.display())),
    }
}
