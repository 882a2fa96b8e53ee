//! `nova-init` in service mode, which waits in a sandbox for its configuration and starts no app.

use std::fmt;
use std::time::Duration;

use nova_daemon::error_chain;
use nova_kata::push::{PushOutcome, push};
use nova_kata::shim::GuestLocation;
use serde_json::{Map, Value};

use super::config::{GuestEnvironment, READY_TIMEOUT_S};
use super::process::GUEST_RUN;
use super::trust::{SANDBOX_TRUST_DIR, TrustMirror};
use super::{BootSpec, GuestError, config_bytes};
use crate::placement::Placement;
use crate::sandbox::{Sandbox, SandboxKind};

/// Time allowed for a guest to accept its configuration, on top of the relay and forwarder readiness timeout.
const CONFIG_PUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// `guest.json` keys that only apply when nova-init starts the app. In a sandbox the container runtime starts it.
const APP_KEYS: [&str; 7] = ["command", "env", "app_uid", "egress_dir", "hosts_file", "socket_dir", "trust_dir"];
/// The directory in which kata-agent keeps the tmpfs of each mount of type `ephemeral`, under both shims.
const KATA_EPHEMERAL_DIR: &str = "/run/kata-containers/sandbox/ephemeral";
/// Name of a runc pod's socket volume in [`GUEST_RUN`].
pub(super) const RUNC_SOCKET_DIR: &str = "sockets";
/// `guest.json` keys that keep their defaults. In a sandbox, nova-init finds these programs beside itself.
const PROGRAM_KEYS: [&str; 2] = ["relay", "shim"];

/// The guest of a sandbox.
pub(super) struct ServiceGuest {
    /// The sandbox's ID.
    pub(super) id: String,
    pub(super) address: GuestLocation,
    /// Serialized `guest.json`, held until it is pushed. Contains the boot token.
    config: Vec<u8>,
    timeout: Duration,
    /// Set if the guest cannot write to the directory that its containers mount.
    pub(super) trust: Option<TrustMirror>,
}

impl ServiceGuest {
    pub(super) fn new(id: &str, address: GuestLocation) -> Self {
        Self { id: id.to_owned(), address, config: Vec::new(), timeout: CONFIG_PUSH_TIMEOUT, trust: None }
    }

    /// Prepares the configuration to push. `settings` override its keys.
    pub(super) fn with_config(
        self,
        boot: &BootSpec<'_>,
        guest_env: GuestEnvironment,
        settings: &Map<String, Value>,
    ) -> Result<Self, GuestError> {
        let json_error = |error: serde_json::Error| GuestError::Program(error.to_string());
        let bytes = config_bytes(boot, guest_env)?;
        let mut config: Map<String, Value> = serde_json::from_slice(&bytes).map_err(json_error)?;

        config.retain(|key, _| !APP_KEYS.contains(&key.as_str()) && !PROGRAM_KEYS.contains(&key.as_str()));
        if boot.placement.sandbox.is_some() {
            config.insert("trust_dir".to_owned(), SANDBOX_TRUST_DIR.into());
        }
        if boot.placement.has_socket_volume() {
            config.insert("socket_volume".to_owned(), socket_volume_dir(boot.placement).into());
        }
        config.extend(settings.clone());

        let ready_timeout_s = config.get("ready_timeout_s").and_then(Value::as_u64).unwrap_or(READY_TIMEOUT_S.into());
        let timeout = CONFIG_PUSH_TIMEOUT + Duration::from_secs(ready_timeout_s);
        let config = serde_json::to_vec(&config).map_err(json_error)?;
        Ok(Self { config, timeout, ..self })
    }

    /// Pushes the configuration to the guest. On failure the sandbox must be destroyed without starting any container.
    pub(super) async fn configure(&mut self) -> Result<(), GuestError> {
        let config = std::mem::take(&mut self.config);
        let reason = match push(&self.address, &config, self.timeout).await {
            PushOutcome::Ready => {
                let Some(trust) = &self.trust else { return Ok(()) };
                match trust.update().await {
                    Ok(()) => return Ok(()),
                    Err(error) => format!("failed to copy the interception CAs from the guest: {error}"),
                }
            }
            PushOutcome::Rejected(reason) => format!("guest rejected its configuration: {reason}"),
            PushOutcome::Unreachable(error) => {
                format!("guest did not listen for its configuration: {error}; check its console for nova-init output")
            }
            PushOutcome::DestroyVm(reason) => error_chain::format_error_chain(&reason),
        };
        Err(GuestError::Program(reason))
    }
}

/// Returns the path of the pod's socket volume as `nova-init` sees it.
fn socket_volume_dir(placement: &Placement) -> String {
    match &placement.sandbox {
        Some(Sandbox { kind: SandboxKind::Runc { .. }, .. }) => format!("{GUEST_RUN}/{RUNC_SOCKET_DIR}"),
        _ => format!("{KATA_EPHEMERAL_DIR}/{}", placement.pod_uid()),
    }
}

impl fmt::Debug for ServiceGuest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceGuest").field("id", &self.id).field("address", &self.address).finish_non_exhaustive()
    }
}
