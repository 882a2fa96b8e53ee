//! The unvalidated description of a guest.

#![allow(missing_docs, reason = "the fields are the documented keys of an endpoints file")]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::container::ContainerOptions;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GuestSpec {
    /// Name or digest of an OCI image in the node's image store.
    pub image: Option<String>,
    pub command: Vec<String>,
    pub memory_mib: Option<u64>,
    pub env: BTreeMap<String, String>,
    /// `nova-runtime` or `external`.
    pub runtime_class: Option<String>,
    pub identity_front: bool,
    /// `no`, `on-failure[:RETRIES]`, `always` or `unless-stopped`.
    pub restart: Option<String>,
    // The remaining keys require `image`.
    pub entrypoint: Option<Vec<String>>,
    pub workdir: Option<String>,
    pub user: Option<String>,
    pub tty: bool,
    pub stdin: bool,
    /// Whether the first boot waits for a client to attach, so that the client misses no output.
    pub attach: bool,
    pub mounts: Vec<MountSpec>,
    pub stop_signal: Option<String>,
    pub healthcheck: Option<HealthcheckSpec>,
    /// `microvm` or `container`.
    pub runtime: Option<Runtime>,
    /// Whether syscalls are recorded instead of checked against a profile.
    pub record_syscalls: bool,
    /// Whether the microVM may be emulated if KVM does not work.
    pub allow_emulation: bool,
    #[serde(flatten)]
    pub options: ContainerOptions,
}

/// The way in which a pod's app is run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Runtime {
    /// In a microVM that the node agent starts.
    #[default]
    Microvm,
    /// In namespaces that the node agent creates on the host's kernel.
    Container,
    /// In a sandbox that the CRI runtime starts and the node agent configures. The node selects it, not the pod.
    #[serde(skip_deserializing)]
    Kata,
    /// On the host's kernel, by another program. `runtime_class: external` selects it.
    #[serde(skip_deserializing)]
    External,
}

/// A mount in a container. Without `host_path`, `volume` or `workspace`, it is a tmpfs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MountSpec {
    pub host_path: Option<String>,
    pub volume: Option<String>,
    /// Whether the source is `workspaces/<pod>/tree` in the agent's state directory, which must exist.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub workspace: bool,
    pub target: String,
    pub read_only: bool,
}

impl MountSpec {
    /// Returns the host path that the guest gets. `/dev/null` is not shared, because the guest uses its own.
    pub fn shared_path(&self) -> Option<&str> {
        self.host_path.as_deref().filter(|path| *path != "/dev/null")
    }
}

/// Overrides of an image's `HEALTHCHECK`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthcheckSpec {
    /// `[NONE]`, `[CMD, ARG...]` or `[CMD-SHELL, COMMAND]`, as in an image. If empty, the image's test applies.
    pub test: Vec<String>,
    pub interval_ms: Option<u64>,
    pub timeout_ms: Option<u64>,
    pub start_period_ms: Option<u64>,
    pub retries: Option<u64>,
}
