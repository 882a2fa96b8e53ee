//! Unvalidated pod descriptions. An empty string or `None` means that the key is absent.

#![allow(missing_docs, reason = "the fields are the documented keys of an endpoints file")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use nova_proto::ids::ImageDigest;
pub use nova_proto::spec::{GuestSpec, HealthcheckSpec, MountSpec};
use serde::{Deserialize, Serialize};

/// A pod as requested by a file, a controller or a program.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PodSpec {
    pub workload_id: String,
    pub tenant: String,
    pub labels: BTreeMap<String, String>,
    pub spiffe_id: Option<String>,
    pub pod_uid: String,
    pub generation: Option<u64>,
    pub workload_ip: String,
    pub additional_ips: Vec<String>,
    pub node: Option<String>,
    pub backend: Option<BackendSpec>,
    pub ports: Vec<PortSpec>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub probes: Vec<String>,
    pub state: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub terminating: bool,
    pub drain_timeout_ms: Option<u64>,
    pub boot_token: Option<String>,
    pub dependencies: Vec<DependencySpec>,
    pub credentials: Vec<String>,
    pub limits: BTreeMap<String, serde_json::Value>,
    pub isolation: Option<String>,
    pub guest: Option<GuestSpec>,
    pub image_digest: Option<String>,
    /// Whether the pod's containers select their syscall profiles by their own images.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub container_profiles: bool,
    /// The images whose containers are recorded while they have no profile.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub recorded_images: BTreeSet<ImageDigest>,
    pub uds_socket: Option<String>,
    pub volumes: Vec<VolumeSpec>,
}

impl fmt::Debug for PodSpec {
    /// Omits the other fields, because the boot token and the environment may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PodSpec").field("pod_uid", &self.pod_uid).finish_non_exhaustive()
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PortSpec {
    pub name: String,
    pub port: u64,
    pub target_port: Option<u64>,
    pub target_unix: Option<String>,
    /// Host address to listen on instead of the workload address, as `IP:PORT`.
    pub listen: Option<String>,
    pub mode: String,
    pub protocol: Option<String>,
    pub tls12: bool,
    pub certificate: Option<String>,
    pub strip_token: bool,
    pub proxy_protocol_v2: bool,
    pub trusted_proxies: Vec<TrustedProxySpec>,
    pub health: Option<HealthSpec>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrustedProxySpec {
    pub from: String,
    pub headers: Vec<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthSpec {
    /// Whether the app is not probed, and counts as healthy while its guest is connected.
    pub disabled: bool,
    pub http_path: Option<String>,
    pub grpc: bool,
    pub interval_ms: Option<u64>,
    pub timeout_ms: Option<u64>,
    pub unhealthy_after: Option<u64>,
}

/// The transport to the guest. Exactly one field must be set.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackendSpec {
    pub vsock_cid: Option<u64>,
    pub hybrid: Option<HybridSpec>,
    pub direct: Option<DirectSpec>,
    pub uds: Option<UdsSpec>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DirectSpec {
    pub relay_uid: Option<u64>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HybridSpec {
    pub file: String,
    pub half_close: bool,
    pub vmm_uid: Option<u64>,
    pub vmm_gid: Option<u64>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UdsSpec {
    pub file: String,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DependencySpec {
    pub host: String,
    pub port: u64,
    pub guest_ip: Option<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeSpec {
    pub name: String,
    pub csi: bool,
}

/// The socket for those containers of a workload that do not request one.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SocketPolicySpec {
    pub name: String,
    /// `TENANT/NAME`, or a name that only one tenant uses.
    pub workload_id: String,
    pub uds_socket: String,
}
