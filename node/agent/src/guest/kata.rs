//! Kata Containers guests, whose VMs are started by the container runtime.
//!
//! Given a pod's sandbox ID, the agent locates the VM, announces it to the supervisors, pushes the guest configuration
//! and reports when containers may start. See `docs/kata.md` for the full sequence.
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
use std::{fmt, fs, io};

use anyhow::Context;
use clap::Args;
use nova_daemon::error_chain;
use nova_kata::push::{PushOutcome, push};
use nova_kata::shim::{DEFAULT_SHIM_DIRS, GuestLocation, ShimError, locate};
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::config::{GuestEnvironment, Link, READY_TIMEOUT_S};
use super::{BootSpec, Guest, GuestError, config_bytes, io_error};
use crate::children::ManagedProcess;

/// Time allowed for the shim to finish creating a sandbox.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between shim queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive failed queries after which a shim is considered dead.
const MAX_MISSED_POLLS: u32 = 3;
/// Time allowed for a guest to accept its configuration, on top of the relay and forwarder readiness timeout.
const CONFIG_PUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// `guest.json` keys that only apply when nova-init starts the app. Under Kata the container runtime starts it.
const APP_KEYS: [&str; 7] = ["command", "env", "app_uid", "egress_dir", "hosts_file", "socket_dir", "trust_dir"];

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
    pub fn build(&self) -> anyhow::Result<KataGuests> {
        let settings = match &self.kata_settings {
            Some(path) => {
                let context = || format!("{} must be a JSON object of settings; see --kata-settings", path.display());
                serde_json::from_slice(&fs::read(path).with_context(context)?).with_context(context)?
            }
            None => Map::new(),
        };
        Ok(KataGuests { dirs: self.kata_shims.clone(), settings })
    }
}

/// Guest backend that locates and configures Kata sandboxes.
#[derive(Debug, Clone)]
pub struct KataGuests {
    dirs: Vec<PathBuf>,
    settings: Map<String, Value>,
}

/// The VM of a Kata sandbox.
pub(super) struct Sandbox {
    pub(super) id: String,
    pub(super) address: GuestLocation,
    /// Serialized `guest.json`, held until it is pushed. Contains the boot token.
    config: Vec<u8>,
    timeout: Duration,
}

impl fmt::Debug for Sandbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sandbox").field("id", &self.id).field("place", &self.address).finish_non_exhaustive()
    }
}

impl KataGuests {
    /// Locates the VM of the pod's sandbox and prepares its configuration.
    pub(super) async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        let Some(id) = boot.sandbox else {
            let message = "pod has no sandbox: run `nova-agent sandbox` once the sandbox is running";
            return Err(GuestError::Program(message.to_owned()));
        };
        let deadline = Instant::now() + SANDBOX_TIMEOUT;
        let address = loop {
            match locate(&self.dirs, id).await {
                Ok(address) => break address,
                Err(ShimError::NotYet { .. }) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(GuestError::Program(error_chain::format_error_chain(&error))),
            }
        };
        if let GuestLocation::Hybrid { socket } = &address {
            let pod_socket = boot.dirs.shared.join(&boot.placement.socket_file);
            link_muxer(socket, &pod_socket, &boot.ports.host)
                .map_err(io_error("create supervisor links to", socket))?;
        }
        let config = self.config(boot, &address)?;
        Ok(self.guest(id, address, config))
    }

    /// Adopts a sandbox configured by a previous agent process.
    pub(super) async fn adopt(&self, id: &str) -> Result<Guest, GuestError> {
        let address = locate(&self.dirs, id).await?;
        Ok(self.guest(id, address, Vec::new()))
    }

    fn guest(&self, id: &str, address: GuestLocation, config: Vec<u8>) -> Guest {
        let (kata, sandbox) = (self.clone(), id.to_owned());
        let monitor = |stop| async move { kata.watch(&sandbox, stop).await };
        // The agent owns no process here. The guest ends when its shim does.
        let machine = ManagedProcess::with_monitor("sandbox", 0, Path::new("the container runtime's log"), monitor);
        let ready_timeout_secs =
            self.settings.get("ready_timeout_s").and_then(Value::as_u64).unwrap_or(READY_TIMEOUT_S.into());
        let timeout = CONFIG_PUSH_TIMEOUT + Duration::from_secs(ready_timeout_secs);
        Guest { children: vec![machine], sandbox: Some(Sandbox { id: id.to_owned(), address, config, timeout }) }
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

    fn config(&self, boot: &BootSpec<'_>, address: &GuestLocation) -> Result<Vec<u8>, GuestError> {
        let guest_env = GuestEnvironment {
            link: Link::Vsock { host_cid: 2 },
            modules: Vec::new(),
            is_guest_init: false,
            separate_users: true,
            has_tun: false,
            bin_dir: "/nova".into(),
            is_emulated: false,
            // Kernel vsock propagates half-close.
            supports_half_close: matches!(address, GuestLocation::Vsock { .. }),
        };
        let json_error = |error: serde_json::Error| GuestError::Program(error.to_string());
        let mut config: Map<String, Value> =
            serde_json::from_slice(&config_bytes(boot, guest_env)?).map_err(json_error)?;
        config.retain(|key, _| !APP_KEYS.contains(&key.as_str()));
        config.extend(self.settings.clone());
        serde_json::to_vec(&config).map_err(json_error)
    }
}

impl Sandbox {
    /// Pushes the configuration to the guest. On failure the VM must be destroyed without starting any container.
    pub(super) async fn configure(&mut self) -> Result<(), GuestError> {
        let config = std::mem::take(&mut self.config);
        let reason = match push(&self.address, &config, self.timeout).await {
            PushOutcome::Ready => return Ok(()),
            PushOutcome::Rejected(reason) => format!("guest rejected its configuration: {reason}"),
            PushOutcome::Unreachable(error) => {
                format!("guest did not listen for its configuration: {error}; check its console for nova-init output")
            }
            PushOutcome::DestroyVm(reason) => error_chain::format_error_chain(&reason),
        };
        Err(GuestError::Program(reason))
    }
}

/// Links the supervisor-side sockets to the muxer's, in both directions.
fn link_muxer(muxer: &Path, pod_socket: &Path, ports: &[u32]) -> io::Result<()> {
    replace_symlink(pod_socket, muxer)?;
    ports.iter().try_for_each(|port| replace_symlink(&with_port(muxer, *port), &with_port(pod_socket, *port)))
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
