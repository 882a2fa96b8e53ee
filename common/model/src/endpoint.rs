//! The endpoint: one pod of a workload, as served by a node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::{BootToken, ImageDigest, PodUid};
use nova_proto::uds::{SocketFile, SocketRequest};
use serde::{Deserialize, Serialize};

use super::{HealthPlan, Limits, Probe, Workload};
use crate::host::Host;
use crate::{ValueError, is_plain_name};

/// Default time that open connections get to finish during a drain.
pub const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Valid range of the drain timeout, in milliseconds.
pub const DRAIN_TIMEOUT_RANGE_MS: RangeInclusive<u64> = 0..=3_600_000;
/// Maximum number of credentials per pod.
pub const MAX_CREDENTIALS: usize = 64;
/// Maximum number of dependencies per pod, one for each usable address in 127.0.1.0/24.
pub const MAX_DEPENDENCIES: usize = 254;

/// vsock CIDs that never identify a guest: hypervisor, loopback, host and any.
const RESERVED_CIDS: [u32; 4] = [0, 1, 2, u32::MAX];

/// One pod of a workload, as served by a node. An update replaces the whole value.
///
/// A file may leave the guest for the node agent to choose. `G` is then `()` until [`Endpoint::with_guest`] supplies
/// it.
#[derive(Debug, Clone, PartialEq)]
pub struct Endpoint<G = Guest> {
    /// The attributes that are visible to rules.
    pub workload: Workload,
    /// Unique key of the endpoint.
    pub pod_uid: PodUid,
    /// Increases with every restart of the pod.
    pub generation: u64,
    /// The address that the supervisor owns on behalf of the pod.
    pub ip: IpAddr,
    /// The pod's address in the other IP family, if it is dual-stack.
    pub other_ip: Option<IpAddr>,
    /// How the guest is reached and authenticated.
    pub guest: G,
    /// The desired state.
    pub state: State,
    /// Whether the app is about to stop, so that clients should move to another replica.
    pub is_terminating: bool,
    /// The schedule of the app's health checks.
    pub health: HealthPlan,
    /// The probes that the node may request on [`crate::PROBE_PORT`].
    pub probes: Vec<Probe>,
    /// Time that open connections get to finish during a drain.
    pub drain_timeout: Duration,
    /// The destinations that a `dependency` hello may name.
    pub dependencies: Vec<Dependency>,
    /// Names of the credentials that the pod may use where a rule grants one.
    pub credentials: BTreeSet<String>,
    /// Resource limits and peer timeouts.
    pub limits: Limits,
    /// Digest of the app's image, which selects its syscall profile.
    pub image_digest: Option<ImageDigest>,
    /// The Unix socket that the pod requested, if any. Informational only: `guest` and the ports determine routing.
    pub delivery: Option<SocketRequest>,
}

/// The transport and boot credentials of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guest {
    /// How the guest is reached.
    pub backend: Backend,
    /// The token that the guest received at boot, and presents in every hello.
    pub boot_token: BootToken,
}

/// The transport between the supervisor and an endpoint's app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backend {
    /// `AF_VSOCK`. The guest is identified by its CID.
    Vsock {
        /// The guest's context ID.
        cid: u32,
    },
    /// Hybrid vsock over one Unix socket per VM. The guest is identified by its socket directory.
    Hybrid {
        /// Socket file name, a single path segment under `<guest root>/<pod uid>/`.
        file: String,
        /// The UID that the VMM must run as. `None` means the supervisor's own.
        vmm_uid: Option<u32>,
        /// Whether the vsock muxer propagates half-close. If not, connections are framed.
        half_close: bool,
    },
    /// One Unix socket per port, shared with a container. The guest is identified by its socket directory.
    Direct {
        /// The UID that the relay must run as.
        relay_uid: u32,
    },
    /// No guest: the app runs on the node, and all ports lead to its single Unix socket.
    Uds {
        /// The socket file in the pod's directory, which the CSI driver creates.
        file: SocketFile,
    },
}

/// The desired state of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Prepare to serve. Egress works, but ingress does not.
    Pending,
    /// Serve as soon as the app is healthy.
    Ready,
    /// Let open connections finish, then stop.
    Draining,
}

/// A destination with a fixed address inside the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    /// Host name of the destination.
    pub host: Host,
    /// TCP port of the destination.
    pub port: u16,
    /// Its address inside the guest. Required by the agent that starts the guest.
    pub guest_ip: Option<IpAddr>,
}

impl<G> Endpoint<G> {
    /// Returns the endpoint's addresses, at most one per IP family.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(self.ip).chain(self.other_ip)
    }

    /// Returns the endpoint with its guest replaced.
    pub fn with_guest<H>(self, guest: H) -> Endpoint<H> {
        Endpoint {
            workload: self.workload,
            pod_uid: self.pod_uid,
            generation: self.generation,
            ip: self.ip,
            other_ip: self.other_ip,
            guest,
            state: self.state,
            is_terminating: self.is_terminating,
            health: self.health,
            probes: self.probes,
            drain_timeout: self.drain_timeout,
            dependencies: self.dependencies,
            credentials: self.credentials,
            limits: self.limits,
            image_digest: self.image_digest,
            delivery: self.delivery,
        }
    }
}

impl Backend {
    /// Returns whether the app runs in a guest rather than on the node.
    pub fn has_guest(&self) -> bool {
        !matches!(self, Self::Uds { .. })
    }

    /// Returns the vsock backend for `cid`, which must not be reserved.
    pub fn vsock(cid: u32) -> Result<Self, ValueError> {
        if RESERVED_CIDS.contains(&cid) { Err(ValueError::ReservedCid(cid)) } else { Ok(Self::Vsock { cid }) }
    }
}

impl Dependency {
    /// Returns a diagnostic if one of `others` uses the same guest address and port.
    pub fn check_conflict(&self, others: &[Self]) -> Option<InvalidFieldError> {
        let ip = self.guest_ip?;
        let is_taken = others.iter().any(|other| (other.guest_ip, other.port) == (self.guest_ip, self.port));
        let message = || format!("{ip}:{} is used twice", self.port);
        is_taken.then(|| InvalidFieldError::new("guest_ip", message(), "give one of them another guest_ip"))
    }
}

/// Parses an address that a single pod can own: not unspecified, link-local, multicast, broadcast or IPv4-mapped.
pub fn parse_pod_ip(text: &str) -> Result<IpAddr, ValueError> {
    let ip: IpAddr = text.parse().map_err(|_| ValueError::NotAnIp(text.to_owned()))?;
    let is_usable = match ip {
        IpAddr::V4(ip) => {
            let is_this_network = ip.octets()[0] == 0;
            !(is_this_network || ip.is_broadcast() || ip.is_multicast() || ip.is_link_local())
        }
        // An IPv4-mapped address would be an alias for another address.
        IpAddr::V6(ip) => {
            !(ip.is_unspecified() || ip.is_multicast() || ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some())
        }
    };
    if is_usable { Ok(ip) } else { Err(ValueError::UnusableIp(ip)) }
}

/// Like [`parse_pod_ip`], for the second address of a dual-stack pod. It must not be in the same family as `first`.
pub fn parse_other_pod_ip(first: Option<IpAddr>, text: &str) -> Result<IpAddr, ValueError> {
    let ip = parse_pod_ip(text)?;
    let is_same_family = first.is_some_and(|first| first.is_ipv4() == ip.is_ipv4());
    if is_same_family { Err(ValueError::SameFamily(ip)) } else { Ok(ip) }
}

/// Parses the guest-side address of a dependency, which must be in 127.0.1.0/24.
pub fn parse_dependency_ip(text: &str) -> Result<IpAddr, ValueError> {
    let ip: IpAddr = text.parse().map_err(|_| ValueError::NotAnIp(text.to_owned()))?;
    let range = IpNet::new_assert([127, 0, 1, 0].into(), 24);
    if range.contains(&ip) { Ok(ip) } else { Err(ValueError::DependencyIp(ip)) }
}

/// Validates a credential name: 1 to 63 of `a-z`, `0-9` and `-`.
pub fn parse_credential_name(text: &str) -> Result<String, ValueError> {
    if !is_plain_name(text) {
        return Err(ValueError::CredentialName(text.chars().take(64).collect()));
    }

    Ok(text.to_owned())
}

/// Validates a 16-byte boot token. An all-zero token is rejected as guessable.
pub fn parse_boot_token(bytes: &[u8]) -> Result<BootToken, ValueError> {
    let token = <[u8; 16]>::try_from(bytes).map_err(|_| ValueError::TokenLength(bytes.len()))?;
    if token == [0; 16] { Err(ValueError::ZeroToken) } else { Ok(BootToken(token)) }
}
