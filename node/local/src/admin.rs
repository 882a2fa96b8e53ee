//! Queries and signals the node's daemons.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::client::send_request;
use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::host::start_time;
use nova_agent::{SYSCALL_SUPERVISOR, dedicated_state_dir};
use nova_proto::admin::supervisor::Request;
use nova_proto::local::{TENANT, Workload};
use serde::de::DeserializeOwned;

use crate::home::Home;

/// Time allowed for a daemon to respond or to load a file, on a heavily loaded host.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A network supervisor of the local node, running or not.
#[derive(Debug, Clone)]
pub struct Instance {
    audit_log: PathBuf,
    admin_socket: PathBuf,
}

impl Instance {
    /// Returns the supervisor that serves `workload`.
    pub fn of(home: &Home, workload: &Workload) -> Self {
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

    /// Sends an admin request. Returns `None` if it fails.
    pub fn query<T: DeserializeOwned>(&self, request: &Request) -> Option<T> {
        nova_daemon::admin::call(&self.admin_socket, request).ok()
    }

    pub fn is_listening(&self) -> bool {
        UnixStream::connect(&self.admin_socket).is_ok()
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
fn instances(home: &Home) -> Vec<Instance> {
    let entries = fs::read_dir(home.join("node/dedicated")).into_iter().flatten().flatten();
    let dedicated = entries.map(|entry| Instance::new(home, Some(&entry.file_name().to_string_lossy())));
    [Instance::new(home, None)].into_iter().chain(dedicated).collect()
}

/// Returns the network supervisors that are running, with their PIDs. One that is still starting is waited for, since it
/// may have read its inputs already but cannot handle signals yet.
pub fn live_instances(home: &Home, status: &NodeStatus) -> Vec<(Instance, u32)> {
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

pub fn request<T: DeserializeOwned>(home: &Home, request: &AdminRequest) -> anyhow::Result<T> {
    Ok(send_request(&home.join("run"), request)?)
}

/// Returns the agent's status, without starting the node.
pub fn status(home: &Home) -> anyhow::Result<NodeStatus> {
    request(home, &AdminRequest::Status)
}

/// Signals a process that the agent has just reported. It may have exited since.
pub fn signal(pid: u32, signal: Signal) {
    if pid != 0 {
        let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
    }
}

/// Calls `probe` until it returns a value, at first every 2 ms and then less often. Returns `None` after `timeout`.
pub fn poll<T>(timeout: Duration, mut probe: impl FnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<Option<T>> {
    let start = Instant::now();
    loop {
        let value = probe()?;
        if value.is_some() || start.elapsed() >= timeout {
            return Ok(value);
        }
        thread::sleep((start.elapsed() / 20).clamp(Duration::from_millis(2), Duration::from_millis(100)));
    }
}
