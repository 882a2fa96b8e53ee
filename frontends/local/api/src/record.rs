//! The node's record of a workload.

use std::collections::BTreeSet;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::spec::{ExposedPort, WorkloadSpec};

/// The start of the SPIFFE ID of every forward.
pub const FORWARD_IDENTITY_PREFIX: &str = "spiffe://port-forward/";

/// A workload as the node stores it: its spec, and the fields that the node sets. No request contains one.
///
/// It dereferences to the spec for reading. In JSON, the fields of both are in one object.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Workload {
    /// The client's spec, with the host ports that the node has chosen and the changes of later calls.
    #[serde(flatten)]
    pub spec: WorkloadSpec,
    /// Unix milliseconds.
    pub created_at: u64,
    /// The last two bytes of the workload address.
    pub host_number: u16,
    /// Running `nova port-forward` commands. Only the node knows them.
    #[serde(skip)]
    pub forwards: Vec<Forward>,
    /// TCP ports besides `exposed`, which only workloads on its networks can reach.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub network_ports: BTreeSet<u16>,
    /// Whether the syscall supervisor records or enforces its syscalls.
    pub is_supervised: bool,
    /// Whether it stops recording at its next start, because its image has since got a profile.
    pub is_recording_approved: bool,
    /// Whether the node has cleared `auto_remove`, because the workload exited with unfetched work.
    pub was_kept: bool,
    /// Set while it is being removed, so that an interrupted removal is finished later.
    #[serde(skip)]
    pub is_removed: bool,
    /// Why its record cannot be used. It then has no grants.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

/// Access to some ports of one workload, for the holder of one certificate.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Forward {
    /// `forward-` and a random suffix. It names the CA, the rules and the ports.
    pub name: String,
    /// The SPIFFE ID in the client certificate.
    pub identity: String,
    /// The certificate's issuer.
    pub ca_pem: String,
    /// The added ports.
    pub ports: Vec<ForwardedPort>,
}

/// An mTLS port that is added to the workload.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ForwardedPort {
    /// Unique within the workload. It equals `target` unless that number is taken.
    pub number: u16,
    /// The port of the app.
    pub target: u16,
}

impl Workload {
    /// Returns whether it runs under an approved syscall profile.
    pub fn is_enforced(&self) -> bool {
        self.is_supervised && !self.guest.record_syscalls
    }

    /// Returns its exposed ports, and then its network ports.
    pub fn offered_ports(&self) -> impl Iterator<Item = ExposedPort> {
        let inferred = self.network_ports.iter().map(|&port| ExposedPort { port, protocol: "tcp".to_owned() });
        self.exposed.iter().cloned().chain(inferred).filter(|_| !self.is_offline)
    }

    /// Returns whether `port` is one of [`Self::offered_ports`].
    pub fn offers(&self, port: u16) -> bool {
        self.offered_ports().any(|offered| offered.port == port)
    }
}

impl Forward {
    /// Returns the ports with their names in rules.
    pub fn named_ports(&self) -> impl Iterator<Item = (String, &ForwardedPort)> {
        self.ports.iter().map(|port| (format!("{}-{}", self.name, port.target), port))
    }
}

impl From<WorkloadSpec> for Workload {
    /// Returns the record before the node has set any field. It has no address.
    fn from(spec: WorkloadSpec) -> Self {
        Self { spec, ..Self::default() }
    }
}

impl Deref for Workload {
    type Target = WorkloadSpec;

    fn deref(&self) -> &WorkloadSpec {
        &self.spec
    }
}

impl AsRef<WorkloadSpec> for Workload {
    fn as_ref(&self) -> &WorkloadSpec {
        &self.spec
    }
}
