//! `nova-init` in service mode, which waits in a sandbox for its configuration and starts no app.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use nova_kata::push::push;
use nova_kata::shim::GuestLocation;
use nova_proto::guest::GuestConfig;
use serde_json::{Map, Value};

use super::config::{self, GuestEnvironment};
use super::trust::{SANDBOX_TRUST_DIR, TrustMirror};
use super::{BootSpec, GuestError, to_json};

/// Time allowed for a guest to accept its configuration, on top of the relay and forwarder readiness timeout.
pub(crate) const CONFIG_PUSH_TIMEOUT: Duration = Duration::from_secs(30);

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
        let config = service_config(boot, &guest_env)?;
        let config = with_overrides(&config, settings)
            .map_err(|error| GuestError::Program(format!("invalid --kata-settings: {error}")))?;

        let timeout = CONFIG_PUSH_TIMEOUT + config.ready_timeout();
        Ok(Self { config: to_json(&config)?, timeout, ..self })
    }

    /// Pushes the configuration to the guest. On failure the sandbox must be destroyed without starting any container.
    pub(super) async fn configure(&mut self) -> Result<(), GuestError> {
        tracing::debug!(sandbox = self.id, timeout = ?self.timeout, "pushing guest configuration");
        let config = std::mem::take(&mut self.config);
        if let Some(reason) = push(&self.address, &config, self.timeout).await.failure() {
            return Err(GuestError::Program(reason));
        }

        let Some(trust) = &self.trust else { return Ok(()) };
        let updated = trust.update().await;
        updated.map_err(|error| {
            GuestError::Program(format!("failed to copy the interception CAs from the guest: {error}"))
        })
    }
}

fn service_config(boot: &BootSpec<'_>, guest_env: &GuestEnvironment) -> Result<GuestConfig, GuestError> {
    let mut config = GuestConfig {
        // The container runtime starts the app.
        command: Vec::new(),
        env: BTreeMap::new(),
        app_uid: None,
        egress_dir: None,
        hosts_file: None,
        trust_dir: None,
        // `nova-init` finds these beside itself.
        relay_program: PathBuf::new(),
        shim_program: PathBuf::new(),
        ..config::build(boot, guest_env)?
    };

    if boot.kind.is_kubernetes_pod() {
        config.trust_dir = Some(SANDBOX_TRUST_DIR.into());
    }
    if boot.placement.has_socket_volume() {
        config.socket_volume = Some(boot.kind.socket_volume_dir(boot.placement.pod_uid()));
    }
    Ok(config)
}

fn with_overrides(config: &GuestConfig, settings: &Map<String, Value>) -> serde_json::Result<GuestConfig> {
    let mut merged = serde_json::to_value(config)?;
    for (key, value) in settings {
        merged[key] = value.clone();
    }
    serde_json::from_value(merged)
}

impl fmt::Debug for ServiceGuest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceGuest").field("id", &self.id).field("address", &self.address).finish_non_exhaustive()
    }
}
