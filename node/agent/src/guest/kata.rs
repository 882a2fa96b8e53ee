//! Pods of Kata Containers, whose machines the container runtime starts. Whoever makes it do so says which sandbox a pod has; this agent
//! finds the machine, tells supervisors of it, gives it its configuration, and answers when containers may start. `docs/kata.md` has the
//! whole way.
//!
//! A VMM without AF_VSOCK has a muxer, whose sockets lie elsewhere than supervisors look, so links lead from one to the other:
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
use nova_daemon::causes;
use nova_kata::push::{PushOutcome, push};
use nova_kata::shim::{DEFAULT_SHIM_DIRS, GuestLocation, ShimError, locate_in};
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::config::{GuestEnvironment, Link, READY_TIMEOUT_S};
use super::{BootSpec, Guest, GuestError, config_bytes, io_error};
use crate::children::ManagedProcess;

/// Time for a sandbox to be complete.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(20);
/// Between two questions to a shim.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A shim that leaves so many questions in a row without an answer is gone.
const MAX_MISSED_POLLS: u32 = 3;
/// Time for a guest to listen for its configuration and to take it, beside what relay and forwarder may take.
const CONFIG_PUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// What `guest.json` says of the app that nova-init starts. Here the container runtime starts it.
const APP_KEYS: [&str; 7] = ["command", "env", "app_uid", "egress_dir", "hosts_file", "socket_dir", "trust_dir"];

/// Options for pods of Kata Containers.
#[derive(Debug, Clone, Args)]
pub struct KataOptions {
    /// Where Kata's shims have the folders of their sandboxes. May be repeated.
    #[arg(long, value_name = "DIR", default_values = DEFAULT_SHIM_DIRS)]
    pub kata_shims: Vec<PathBuf>,
    /// JSON object with keys of the guest's configuration that replace those of this agent, such as `ready_timeout_s`.
    #[arg(long, value_name = "FILE")]
    pub kata_settings: Option<PathBuf>,
}

impl KataOptions {
    /// Guests by these options.
    ///
    /// # Errors
    /// When the settings cannot be read.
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

/// How sandboxes are found, and what their guests are told.
#[derive(Debug, Clone)]
pub struct KataGuests {
    dirs: Vec<PathBuf>,
    settings: Map<String, Value>,
}

/// The machine of a sandbox.
pub(super) struct Sandbox {
    pub(super) id: String,
    pub(super) address: GuestLocation,
    /// Text of its `guest.json` until it is handed over. It holds the boot token.
    config: Vec<u8>,
    timeout: Duration,
}

impl fmt::Debug for Sandbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sandbox").field("id", &self.id).field("place", &self.address).finish_non_exhaustive()
    }
}

impl KataGuests {
    /// Finds the machine of the pod's sandbox.
    pub(super) async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        let Some(id) = boot.sandbox else {
            let message = "nobody has said which sandbox it has: call `nova-agent sandbox` when that runs";
            return Err(GuestError::Program(message.to_owned()));
        };
        let deadline = Instant::now() + SANDBOX_TIMEOUT;
        let address = loop {
            match self.locate(id).await {
                Ok(address) => break address,
                Err(ShimError::NotYet { .. }) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(GuestError::Program(causes::format_error_chain(&error))),
            }
        };
        if let GuestLocation::Hybrid { socket } = &address {
            let pod_socket = boot.dirs.shared.join(&boot.placement.socket_file);
            link_muxer(socket, &pod_socket, &boot.ports.host).map_err(io_error("lead supervisors to", socket))?;
        }
        let config = self.config(boot, &address)?;
        Ok(self.guest(id, address, config))
    }

    /// Goes on with a sandbox that an agent before us has configured.
    pub(super) async fn adopt(&self, id: &str) -> Result<Guest, String> {
        let address = self.locate(id).await.map_err(|error| causes::format_error_chain(&error))?;
        Ok(self.guest(id, address, Vec::new()))
    }

    async fn locate(&self, id: &str) -> Result<GuestLocation, ShimError> {
        let dirs: Vec<&Path> = self.dirs.iter().map(PathBuf::as_path).collect();
        locate_in(&dirs, id).await
    }

    fn guest(&self, id: &str, address: GuestLocation, config: Vec<u8>) -> Guest {
        let (kata, sandbox) = (self.clone(), id.to_owned());
        let log = Path::new("the log of the container runtime");
        // It has no process of ours, and ends when its shim does.
        let machine = ManagedProcess::with_monitor("sandbox", 0, log, move |stop| async move { kata.watch(&sandbox, stop).await });
        let ready_timeout_secs = self.settings.get("ready_timeout_s").and_then(Value::as_u64).unwrap_or(READY_TIMEOUT_S.into());
        let timeout = CONFIG_PUSH_TIMEOUT + Duration::from_secs(ready_timeout_secs);
        Guest { children: vec![machine], sandbox: Some(Sandbox { id: id.to_owned(), address, config, timeout }) }
    }

    /// Returns when the sandbox is gone, or when nobody wants to know any more.
    async fn watch(&self, id: &str, mut stop: oneshot::Receiver<()>) -> String {
        let mut missed = 0;
        while missed < MAX_MISSED_POLLS {
            if timeout(POLL_INTERVAL, &mut stop).await.is_ok() {
                return "it is the container runtime's to end".to_owned();
            }
            missed = if self.locate(id).await.is_ok() { 0 } else { missed + 1 };
        }
        "its shim does not answer".to_owned()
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
            // The kernel carries the end of one direction.
            supports_half_close: matches!(address, GuestLocation::Vsock { .. }),
        };
        let json_error = |error: serde_json::Error| GuestError::Program(error.to_string());
        let mut config: Map<String, Value> = serde_json::from_slice(&config_bytes(boot, guest_env)?).map_err(json_error)?;
        config.retain(|key, _| !APP_KEYS.contains(&key.as_str()));
        config.extend(self.settings.clone());
        serde_json::to_vec(&config).map_err(json_error)
    }
}

impl Sandbox {
    /// Hands the configuration over. Unless that is well, no container may start in this machine, and it must be destroyed.
    pub(super) async fn configure(&mut self) -> Result<(), GuestError> {
        let config = std::mem::take(&mut self.config);
        let reason = match push(&self.address, &config, self.timeout).await {
            PushOutcome::Ready => return Ok(()),
            PushOutcome::Rejected(reason) => format!("the guest refuses its configuration: {reason}"),
            PushOutcome::Unreachable(error) => {
                format!("the guest did not listen for its configuration: {error}; look at its console for nova-init")
            }
            PushOutcome::DestroyVm(reason) => causes::format_error_chain(&reason),
        };
        Err(GuestError::Program(reason))
    }
}

/// Leads supervisors from `here` to the muxer, and its guest to where they listen.
fn link_muxer(muxer: &Path, pod_socket: &Path, ports: &[u32]) -> io::Result<()> {
    replace_symlink(pod_socket, muxer)?;
    ports.iter().try_for_each(|port| replace_symlink(&with_port(muxer, *port), &with_port(pod_socket, *port)))
}

/// Makes a link, also in place of an older one, and of nothing else.
fn replace_symlink(from: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(from).is_ok_and(|meta| meta.is_symlink()) {
        fs::remove_file(from)?;
    }
    symlink(to, from)
}

fn with_port(socket: &Path, port: u32) -> PathBuf {
    PathBuf::from(format!("{}_{port}", socket.display()))
}
