//! The unvalidated description of a guest.

#![allow(missing_docs, reason = "the fields are the documented keys of an endpoints file")]

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::container::{ContainerOptions, TmpfsOptions};
use crate::guest::SyntheticRange;

/// The mount point of POSIX shared memory.
pub const SHM_DIR: &str = "/dev/shm";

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
    /// The range to which the guest resolves host names.
    pub synthetic_range: Option<SyntheticRange>,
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
    /// Whether several guests use the volume at once. It is then created as a directory, even for a microVM.
    #[serde(skip_serializing_if = "is_default")]
    pub shared: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub nocopy: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: TmpfsOptions,
    /// Whether the user asked for mount propagation, and must be told that there is none.
    #[serde(skip)]
    pub wants_propagation: bool,
}

impl MountSpec {
    /// Returns the host path that the guest gets. It has its own `/dev/null` and `/dev/shm`.
    pub fn shared_path(&self) -> Option<&str> {
        self.host_path.as_deref().filter(|path| *path != "/dev/null" && !self.is_host_shm())
    }

    /// Returns whether this is `/dev/shm:/dev/shm`, with which Docker's users avoid its small default size.
    pub fn is_host_shm(&self) -> bool {
        let is_shm = |path: &str| Path::new(path) == Path::new(SHM_DIR);
        self.host_path.as_deref().is_some_and(is_shm) && is_shm(&self.target)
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

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
