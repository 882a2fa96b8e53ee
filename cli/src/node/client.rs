//! Queries and signals the node's daemons.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::client::{ClientError, send_request};
use nova_agent::admin::{AdminRequest, AdminResponse, NodeStatus};
use nova_daemon::admin::AdminResponse as SupervisorResponse;
use serde_json::Value;

use crate::home::Home;
use crate::host;

/// Time allowed for a daemon to respond or to load a file, on a heavily loaded host.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A network supervisor of the local node, running or not.
#[derive(Debug, Clone)]
pub(crate) struct Instance {
    /// The workload that it is dedicated to.
    pub(crate) workload: Option<String>,
    pub(crate) audit_log: PathBuf,
    pub(crate) admin_socket: PathBuf,
}

impl Instance {
    fn new(home: &Home, workload: Option<String>) -> Self {
        let dir = match &workload {
            Some(workload) => home.join("node/dedicated").join(workload).join("own"),
            None => home.join("node/shared"),
        };
        Self { workload, audit_log: dir.join("audit.jsonl"), admin_socket: dir.join("admin.sock") }
    }

    /// Sends an admin request, such as `{"op": "ready"}`, and returns its result.
    pub(crate) fn query(&self, request: &Value) -> anyhow::Result<Value> {
        query(&self.admin_socket, request)
    }

    pub(crate) fn is_listening(&self) -> bool {
        UnixStream::connect(&self.admin_socket).is_ok()
    }
}

/// Sends a request to the admin socket of a network or syscall supervisor, and returns its result.
pub(crate) fn query(socket: &Path, request: &Value) -> anyhow::Result<Value> {
    let mut stream = UnixStream::connect(socket).context("the supervisor is not running: run `nova doctor`")?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(format!("{request}\n").as_bytes())?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    match serde_json::from_str(&line).context("the supervisor closed the connection without responding")? {
        SupervisorResponse::Result(value) => Ok(value),
        SupervisorResponse::Error(error) => bail!("{}: {}", error.message, error.remedy),
    }
}

/// Returns the shared supervisor, followed by the dedicated ones that have left a directory.
pub(crate) fn instances(home: &Home) -> Vec<Instance> {
    let entries = fs::read_dir(home.join("node/dedicated")).into_iter().flatten().flatten();
    let dedicated = entries.filter_map(|entry| entry.file_name().into_string().ok()).map(Some);
    [None].into_iter().chain(dedicated).map(|workload| Instance::new(home, workload)).collect()
}

/// Returns the supervisors that are running, with their PIDs. One that is still starting is waited for, since it may
/// have read its inputs already but cannot handle signals yet.
pub(super) fn live_instances(home: &Home, status: &NodeStatus) -> Vec<(Instance, u32)> {
    let running = status.supervisors.iter().filter(|supervisor| supervisor.pid != 0);
    let instances = running.map(|supervisor| {
        (Instance::new(home, Some(supervisor.dedicated.clone()).filter(|name| !name.is_empty())), supervisor.pid)
    });
    let becomes_live = |(instance, pid): &(Instance, u32)| {
        let is_live = || if instance.is_listening() { Some(true) } else { (!is_running(*pid)).then_some(false) };
        matches!(poll(RESPONSE_TIMEOUT, || Ok(is_live())), Ok(Some(true)))
    };
    instances.filter(becomes_live).collect()
}

pub(crate) fn request(home: &Home, request: &AdminRequest) -> Result<AdminResponse, ClientError> {
    send_request(&home.join("run"), request)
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

pub(super) fn is_running(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, fields)| !fields.starts_with('Z'))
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
    let is_dir = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir());
    match if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let status = host::as_root("rm")?.args(["-rf", "--one-file-system", "--"]).arg(path).status()?;
            ensure!(status.success(), "failed to remove {}: {error}", path.display());
            Ok(())
        }
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", path.display()))
        }
        _ => Ok(()),
    }
}
