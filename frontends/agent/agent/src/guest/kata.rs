//! Kata Containers guests, whose VMs are started by the container runtime.
//!
//! Given a pod's sandbox ID, the agent locates the VM, announces it to the supervisors, pushes the guest configuration
//! and reports when containers may start. See `docs/node/kata.md` for the full sequence.
//!
//! A VMM without `AF_VSOCK` uses a hybrid vsock muxer. Its sockets are outside the guest root, so the agent links them:
//!
//! ```text
//! <guest root>/<pod>/v.sock     -->  <muxer's socket>                       supervisors dial
//! <muxer's socket>_<port>       -->  <guest root>/<pod>/v.sock_<port>       supervisors listen
//! ```

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use nova_daemon::error_chain;
use nova_kata::shim::{DEFAULT_SHIM_DIRS, GuestLocation, ShimError, locate};
use nova_proto::guest::HostLink;
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::capacity::{LinkCapacity, check_capped_link};
use super::config::GuestEnvironment;
use super::service::ServiceGuest;
use super::{BootSpec, DriverError, Guest, GuestError, io_error};
use crate::children::ManagedProcess;

/// Time allowed for the shim to finish creating a sandbox.
pub(crate) const SANDBOX_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between shim queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive failed queries after which a shim is considered dead.
const MAX_MISSED_POLLS: u32 = 3;

/// Options for Kata Containers pods.
#[derive(Debug, Clone, Args)]
pub struct KataOptions {
    /// Directory containing Kata shim sandboxes (may be repeated)
    #[arg(long, value_name = "DIR", default_values = DEFAULT_SHIM_DIRS)]
    pub kata_shims: Vec<PathBuf>,
    /// JSON file of guest configuration overrides, e.g. `ready_timeout_s`
    #[arg(long, value_name = "FILE")]
    pub kata_settings: Option<PathBuf>,
}

impl KataOptions {
    /// Builds the Kata backend, loading the settings file if one is configured.
    pub(super) fn build(&self) -> Result<KataGuests, DriverError> {
        let settings = match &self.kata_settings {
            Some(path) => read_settings(path).map_err(|error| DriverError::KataSettings(path.clone(), error))?,
            None => Map::new(),
        };
        Ok(KataGuests { dirs: self.kata_shims.clone(), settings })
    }
}

impl Default for KataOptions {
    fn default() -> Self {
        Self { kata_shims: DEFAULT_SHIM_DIRS.map(PathBuf::from).into(), kata_settings: None }
    }
}

/// Guest backend that locates and configures Kata sandboxes.
#[derive(Debug, Clone)]
pub(crate) struct KataGuests {
    dirs: Vec<PathBuf>,
    settings: Map<String, Value>,
}

impl KataGuests {
    /// Locates the VM of the pod's sandbox and prepares its configuration.
    pub(super) async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        let id = boot.require_sandbox()?;
        let located = wait_for_guest(&self.dirs, id, SANDBOX_TIMEOUT).await;
        let address = located.map_err(|error| GuestError::Program(error_chain::format_error_chain(&error)))?;

        tracing::debug!(pod = boot.placement.pod_uid(), sandbox = id, ?address, "located Kata VM");

        if let GuestLocation::Hybrid { socket } = &address {
            check_capped_link(boot.placement)?;

            let pod_socket = boot.dirs.shared.join(&boot.placement.socket_file);
            let ports = [&boot.ports.host[..], boot.ports.syscalls.as_slice()].concat();
            link_muxer(socket, &pod_socket, &ports).map_err(io_error("create supervisor links to", socket))?;
        }

        let guest_env = guest_env(&address);
        let service = ServiceGuest::new(id, address).with_config(boot, guest_env, &self.settings)?;
        Ok(Guest { children: Vec::new(), sandbox: Some(service) })
    }

    /// Adopts a sandbox configured by a previous agent process.
    pub(super) async fn adopt(&self, id: &str) -> Result<Guest, GuestError> {
        let address = locate(&self.dirs, id).await?;
        Ok(Guest { children: Vec::new(), sandbox: Some(ServiceGuest::new(id, address)) })
    }

    /// Makes a new or adopted guest end when its shim does.
    pub(super) fn watch_shim(&self, guest: &mut Guest) {
        let Some(service) = &guest.sandbox else { return };

        let kata = self.clone();
        let sandbox = service.id.clone();
        let monitor = |stop| async move { kata.watch(&sandbox, stop).await };
        // The agent owns no process here.
        let machine = ManagedProcess::with_monitor("sandbox", 0, Path::new("the container runtime's log"), monitor);
        guest.children.push(machine);
    }

    /// Waits until the sandbox is gone or `stop` fires, and returns the reason.
    async fn watch(&self, id: &str, mut stop: oneshot::Receiver<()>) -> String {
        let mut missed = 0;
        while missed < MAX_MISSED_POLLS {
            if timeout(POLL_INTERVAL, &mut stop).await.is_ok() {
                return "termination is left to the container runtime".to_owned();
            }
            missed = if locate(&self.dirs, id).await.is_ok() { 0 } else { missed + 1 };
        }

        "shim is not responding".to_owned()
    }
}

/// Locates a sandbox's guest, and retries for `timeout` while its shim is creating it.
pub(crate) async fn wait_for_guest(dirs: &[PathBuf], id: &str, timeout: Duration) -> Result<GuestLocation, ShimError> {
    let deadline = Instant::now() + timeout;
    loop {
        match locate(dirs, id).await {
            Err(ShimError::NotYet { .. }) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

fn read_settings(path: &Path) -> io::Result<Map<String, Value>> {
    let text = fs::read(path)?;
    Ok(serde_json::from_slice(&text)?)
}

fn guest_env(address: &GuestLocation) -> GuestEnvironment {
    GuestEnvironment {
        link: HostLink::Vsock { host_cid: 2 },
        capacity: match address {
            GuestLocation::Vsock { .. } | GuestLocation::Direct { .. } => LinkCapacity::Uncapped,
            GuestLocation::Hybrid { .. } => LinkCapacity::Capped,
        },
        modules: Vec::new(),
        is_guest_init: false,
        separate_users: true,
        has_tun: false,
        bin_dir: String::new(),
        ready_timeout_s: super::config::READY_TIMEOUT_S,
        is_kernel_vsock: matches!(address, GuestLocation::Vsock { .. }),
    }
}

/// Links the supervisor-side sockets to the muxer's, in both directions.
pub(crate) fn link_muxer(muxer: &Path, pod_socket: &Path, ports: &[u32]) -> io::Result<()> {
    replace_symlink(pod_socket, muxer)?;
    for port in ports {
        replace_symlink(&with_port(muxer, *port), &with_port(pod_socket, *port))?;
    }
    Ok(())
}

/// Creates a symlink at `from`, replacing an existing symlink but no other kind of file.
fn replace_symlink(from: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(from).is_ok_and(|meta| meta.is_symlink()) {
        fs::remove_file(from)?;
    }
    symlink(to, from)
}

fn with_port(socket: &Path, port: u32) -> PathBuf {
    PathBuf::from(format!("{}_{port}", socket.display()))
}
