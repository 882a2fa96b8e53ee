//! Queries and signals the node's daemons.

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::client::send_request;
use nova_agent::admin::{AdminRequest, AdminResponse, NodeStatus};
use nova_agent::host::start_time;
use nova_agent::{SYSCALL_SUPERVISOR, dedicated_state_dir};
use serde_json::{Value, json};

use crate::home::Home;
use crate::host;
use crate::workload::{TENANT, Workload};

/// Time allowed for a daemon to respond or to load a file, on a heavily loaded host.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A network supervisor of the local node, running or not.
#[derive(Debug, Clone)]
pub(crate) struct Instance {
    audit_log: PathBuf,
    admin_socket: PathBuf,
}

impl Instance {
    /// Returns the supervisor that serves `workload`.
    pub(crate) fn of(home: &Home, workload: &Workload) -> Self {
        let name = format!("{}.{TENANT}", workload.name);
        Self::new(home, workload.is_dedicated.then_some(&name))
    }

    /// Returns the dedicated supervisor with this name, or the shared one.
    fn new(home: &Home, name: Option<&str>) -> Self {
        let dir = match name {
            Some(name) => dedicated_state_dir(&home.join("node/dedicated"), name),
            None => home.join("node/shared"),
        };
        Self { audit_log: dir.join("audit.jsonl"), admin_socket: dir.join("admin.sock") }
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
fn instances(home: &Home) -> Vec<Instance> {
    let entries = fs::read_dir(home.join("node/dedicated")).into_iter().flatten().flatten();
    let dedicated = entries.map(|entry| Instance::new(home, Some(&entry.file_name().to_string_lossy())));
    [Instance::new(home, None)].into_iter().chain(dedicated).collect()
}

/// Returns the network supervisors that are running, with their PIDs. One that is still starting is waited for, since it
/// may have read its inputs already but cannot handle signals yet.
pub(super) fn live_instances(home: &Home, status: &NodeStatus) -> Vec<(Instance, u32)> {
    let running =
        status.supervisors.iter().filter(|supervisor| supervisor.pid != 0 && supervisor.name != SYSCALL_SUPERVISOR);
    let instances = running.map(|supervisor| {
        let name = if supervisor.dedicated.is_empty() { None } else { Some(supervisor.name.as_str()) };
        (Instance::new(home, name), supervisor.pid)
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
