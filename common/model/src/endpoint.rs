//! What a node serves: one pod of a workload.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::{BootToken, ImageDigest, PodUid};
use nova_proto::uds::{SocketRequest, SocketFile};
use serde::{Deserialize, Serialize};

use super::{HealthPlan, Limits, Workload};
use crate::host::Host;
use crate::is_plain_name;

/// How long open connections may finish when nobody says it.
pub const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long they may, in milliseconds.
pub const DRAIN_TIMEOUT_RANGE_MS: RangeInclusive<u64> = 0..=3_600_000;
/// Most credentials of one pod.
pub const MAX_CREDENTIALS: usize = 64;
/// Most dependencies of one pod: as many as there are addresses for them.
pub const MAX_DEPENDENCIES: usize = 254;

/// Context ids that never belong to a guest: hypervisor, loopback, host, any.
const RESERVED_CIDS: [u32; 4] = [0, 1, 2, u32::MAX];

/// One pod of a workload, as a node serves it. An update replaces the whole value.
///
/// A file may leave the guest to whoever starts it; then `G` is `()` until [`Endpoint::with_guest`] says it.
#[derive(Debug, Clone, PartialEq)]
pub struct Endpoint<G = Guest> {
    /// What rules see.
    pub workload: Workload,
    /// Key of the endpoint.
    pub pod_uid: PodUid,
    /// Grows with every restart of the pod.
    pub generation: u64,
    /// Address that the supervisor owns for the pod.
    pub ip: IpAddr,
    /// The same of the other family, if it has one.
    pub other_ip: Option<IpAddr>,
    /// How its guest is reached and recognised.
    pub guest: G,
    /// How far it shall serve.
    pub state: State,
    /// How often its app is asked whether it is well.
    pub health: HealthPlan,
    /// How long open connections may finish when it drains.
    pub drain_timeout: Duration,
    /// Fixed dependencies: what a `dependency` hello may name.
    pub dependencies: Vec<Dependency>,
    /// Names of the credentials that the pod may use where a rule grants one.
    pub credentials: BTreeSet<String>,
    /// What it may use, and how long its peers may take.
    pub limits: Limits,
    /// The image that its app is of: which profile of system calls is for it.
    pub image: Option<ImageDigest>,
    /// The socket that the pod asked for, if it did. For people: where calls go stands in guest and ports.
    pub delivery: Option<SocketRequest>,
}

/// How a guest is reached, and how it shows that it is the one that was started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guest {
    /// Where it is.
    pub backend: Backend,
    /// What it was given at boot.
    pub boot_token: BootToken,
}

/// Where a guest is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backend {
    /// AF_VSOCK: the guest is its CID.
    Vsock {
        /// Context id.
        cid: u32,
    },
    /// A Unix socket per VM: the guest is the directory of its sockets.
    Hybrid {
        /// One path segment under `<guest root>/<pod uid>/`.
        file: String,
        /// Uid that the VMM must have; `None`: the supervisor's own.
        vmm_uid: Option<u32>,
        /// Whether the muxer carries half-close; if not, connections are framed.
        half_close: bool,
    },
    /// There is no guest: the app runs on the node, and all ports lead to its one Unix socket.
    Uds {
        /// The socket in the folder of the pod, which the carrier has made.
        file: SocketFile,
    },
}

/// How far an endpoint shall serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Prepare everything: it may call out, and cannot be called.
    Pending,
    /// Serve as soon as the app is healthy.
    Ready,
    /// Let open connections finish, then stop.
    Draining,
}

/// A destination with a fixed address inside the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    /// Its name.
    pub host: Host,
    /// Its port.
    pub port: u16,
    /// Where the guest finds it; whoever starts the guest must know.
    pub guest_ip: Option<IpAddr>,
}

impl<G> Endpoint<G> {
    /// All of its addresses, at most one of a family.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(self.ip).chain(self.other_ip)
    }

    /// The same endpoint with this guest.
    #[must_use]
    pub fn with_guest<H>(self, guest: H) -> Endpoint<H> {
        Endpoint {
            workload: self.workload,
            pod_uid: self.pod_uid,
            generation: self.generation,
            ip: self.ip,
            other_ip: self.other_ip,
            guest,
            state: self.state,
            health: self.health,
            drain_timeout: self.drain_timeout,
            dependencies: self.dependencies,
            credentials: self.credentials,
            limits: self.limits,
            image: self.image,
            delivery: self.delivery,
        }
    }
}

impl Backend {
    /// Whether the app runs in a guest, and not on the node.
    #[must_use]
    pub fn has_guest(&self) -> bool {
        !matches!(self, Self::Uds { .. })
    }

    /// The guest of a context id.
    ///
    /// # Errors
    /// When the id is never a guest's.
    pub fn vsock(cid: u32) -> Result<Self, String> {
        let is_reserved = RESERVED_CIDS.contains(&cid);
        if is_reserved { Err(format!("vsock_cid {cid} never belongs to a guest")) } else { Ok(Self::Vsock { cid }) }
    }
}

impl Dependency {
    /// Whether another dependency has its place in the guest already.
    #[must_use]
    pub fn check_conflict(&self, others: &[Self]) -> Option<InvalidFieldError> {
        let ip = self.guest_ip?;
        let is_taken = others.iter().any(|other| (other.guest_ip, other.port) == (self.guest_ip, self.port));
        let message = || format!("{ip}:{} is used twice", self.port);
        is_taken.then(|| InvalidFieldError::new("guest_ip", message(), "give one of them another guest_ip"))
    }
}

/// An address that can be one pod's and nobody else's.
///
/// # Errors
/// Why it is not one.
pub fn parse_pod_ip(text: &str) -> Result<IpAddr, String> {
    let ip: IpAddr = text.parse().map_err(|_| format!("{text:?} is not an IP address"))?;
    let is_usable = match ip {
        IpAddr::V4(ip) => {
            let is_this_network = ip.octets()[0] == 0;
            !(is_this_network || ip.is_broadcast() || ip.is_multicast() || ip.is_link_local())
        }
        // An IPv4-mapped address would be the same pod under a second name.
        IpAddr::V6(ip) => {
            !(ip.is_unspecified() || ip.is_multicast() || ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some())
        }
    };
    let error = || format!("{ip} is unspecified, link-local, multicast, broadcast or IPv4-mapped; no pod can own it");
    if is_usable { Ok(ip) } else { Err(error()) }
}

/// The second address of a pod: of the other family than its `first`.
///
/// # Errors
/// Why it is not one.
pub fn parse_other_pod_ip(first: Option<IpAddr>, text: &str) -> Result<IpAddr, String> {
    let ip = parse_pod_ip(text)?;
    let is_same_family = first.is_some_and(|first| first.is_ipv4() == ip.is_ipv4());
    if is_same_family { Err(format!("{ip} is of the same family as workload_ip")) } else { Ok(ip) }
}

/// Where a guest may find a dependency.
///
/// # Errors
/// Why it cannot.
pub fn parse_dependency_ip(text: &str) -> Result<IpAddr, String> {
    let ip: IpAddr = text.parse().map_err(|_| format!("{text:?} is not an IP address"))?;
    let range = IpNet::new_assert([127, 0, 1, 0].into(), 24);
    if range.contains(&ip) { Ok(ip) } else { Err(format!("{ip} is not in {range}")) }
}

/// The name of a credential.
///
/// # Errors
/// What a name may have.
pub fn parse_credential_name(text: &str) -> Result<String, String> {
    let truncated: String = text.chars().take(64).collect();
    let error = || format!("{truncated:?} is no name of a credential: 1 to 63 of a-z, 0-9 and '-'");
    if is_plain_name(text) { Ok(text.to_owned()) } else { Err(error()) }
}

/// What a guest is given at boot: 16 bytes, and not zeros, which anybody would guess.
///
/// # Errors
/// What it must have.
pub fn parse_boot_token(bytes: &[u8]) -> Result<BootToken, String> {
    let error = |_| format!("the boot token has {} bytes and must have 16", bytes.len());
    let token = <[u8; 16]>::try_from(bytes).map_err(error)?;
    if token == [0; 16] { Err("the boot token is all zero".to_owned()) } else { Ok(BootToken(token)) }
}
