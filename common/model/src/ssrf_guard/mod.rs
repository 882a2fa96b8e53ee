//! SSRF guard: restricts the IP addresses that may be dialed.
//!
//! The check runs after DNS resolution, on the exact address that is then dialed. IPv6 addresses that embed an IPv4
//! address (mapped, compatible, NAT64, 6to4) are checked as that IPv4 address. Teredo addresses obscure their server
//! and client, so all of them are denied.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// Metadata services outside the link-local range: Azure and Alibaba Cloud.
pub const METADATA_V4: [Ipv4Addr; 2] = [Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(100, 100, 100, 200)];
/// Metadata services: AWS (instance metadata and pod credentials), Google, Scaleway, Oracle and Akamai.
pub const METADATA_V6: [Ipv6Addr; 6] = [
    Ipv6Addr::new(0xfd00, 0x0ec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0x0ec2, 0, 0, 0, 0, 0, 0x23),
    Ipv6Addr::new(0xfd20, 0x00ce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0x0042, 0, 0, 0, 0, 0, 0x42),
    Ipv6Addr::new(0xfd00, 0x00c1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
];

/// The kind of rule that authorized a dial, which determines the permitted address ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationKind {
    /// A rule that names a workload. Private ranges are allowed, since workloads use them.
    Workload,
    /// A rule that names this address or a range containing it.
    Literal,
    /// A rule that names an external host. Only public addresses are allowed.
    External,
}

/// The reason an address may not be dialed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForbiddenReason {
    /// `0.0.0.0/8` and `::`, which reach the local host.
    Unspecified,
    /// `127.0.0.0/8` and `::1`.
    Loopback,
    /// Link-local ranges, which include most cloud metadata services.
    LinkLocal,
    /// A cloud metadata service outside the link-local ranges.
    Metadata,
    /// Multicast and broadcast.
    Multicast,
    /// Ranges reserved for documentation, protocol assignments or future use.
    Reserved,
    /// The benchmarking range 198.18.0.0/15 (RFC 2544), which some VPN clients resolve all names into.
    FakeIp,
    /// A tunnel address with an opaque destination: Teredo, ISATAP or an unconfigured NAT64 prefix.
    Tunnel,
    /// A private range that the rule does not cover.
    Private,
    /// A workload on this node that the rule does not name.
    OwnListener,
    /// Any other address of this host.
    OwnAddress,
    /// A workload on another node, which only mTLS may reach.
    NovaPod,
}

/// The SSRF guard, with optional exemptions for lab environments.
#[derive(Debug, Clone, Default)]
pub struct AddressGuard {
    lab: Vec<IpNet>,
    nat64: Vec<Ipv6Net>,
    nominal: Option<Ipv4Net>,
}

impl AddressGuard {
    /// Creates a guard.
    ///
    /// `lab` lists exempt ranges and is empty in production. `nat64` lists the network's /96 NAT64 prefixes other than
    /// the well-known one.
    pub fn new(lab: Vec<IpNet>, nat64: Vec<Ipv6Net>) -> Self {
        Self { lab, nat64, nominal: None }
    }

    /// Reserves the nominal workload addresses of loopback routes for rules that name a workload.
    #[must_use]
    pub fn with_nominal_subnet(self, nominal: Option<Ipv4Net>) -> Self {
        Self { nominal, ..self }
    }

    fn is_nominal(&self, address: IpAddr) -> bool {
        matches!((self.translate(address), self.nominal), (IpAddr::V4(v4), Some(subnet)) if subnet.contains(&v4))
    }

    /// Returns the IPv4 address that `address` stands for, or else `address` itself.
    pub fn translate(&self, address: IpAddr) -> IpAddr {
        match address {
            IpAddr::V6(v6) if let EmbeddedIpv4::V4(v4) = self.embedded_v4(v6) => v4.into(),
            _ => address,
        }
    }

    /// Returns whether `address` is in an exempt lab range.
    pub fn is_lab(&self, address: IpAddr) -> bool {
        self.lab.iter().any(|net| net.contains(&address))
    }

    /// Returns whether `address` is an IPv6 address that does not stand for an IPv4 one.
    pub fn is_native_ipv6(&self, address: IpAddr) -> bool {
        matches!(address, IpAddr::V6(v6) if matches!(self.embedded_v4(v6), EmbeddedIpv4::None))
    }

    /// Returns whether `address` may be dialed.
    pub fn allows(&self, address: IpAddr, kind: DestinationKind) -> bool {
        self.check(address, kind).is_ok()
    }

    /// Like [`AddressGuard::allows`], but returns the reason for a denial.
    pub fn check(&self, address: IpAddr, kind: DestinationKind) -> Result<(), ForbiddenReason> {
        if kind != DestinationKind::Workload && self.is_nominal(address) {
            return Err(ForbiddenReason::OwnListener);
        }
        if self.is_lab(address) {
            return Ok(());
        }

        match address {
            IpAddr::V4(v4) => check_v4(v4, kind),
            IpAddr::V6(v6) => match self.embedded_v4(v6) {
                EmbeddedIpv4::V4(v4) => check_v4(v4, kind),
                EmbeddedIpv4::Opaque => Err(ForbiddenReason::Tunnel),
                EmbeddedIpv4::None => check_v6(v6, kind),
            },
        }
    }

    fn embedded_v4(&self, address: Ipv6Addr) -> EmbeddedIpv4 {
        if self.nat64.iter().any(|prefix| prefix.contains(&address)) {
            let [.., high, low] = address.segments();
            return EmbeddedIpv4::from_segments(high, low);
        }
        embedded_v4(address)
    }
}

fn check_v4(address: Ipv4Addr, kind: DestinationKind) -> Result<(), ForbiddenReason> {
    match address.octets() {
        [0, ..] => Err(ForbiddenReason::Unspecified),
        [127, ..] => Err(ForbiddenReason::Loopback),
        [169, 254, ..] => Err(ForbiddenReason::LinkLocal),
        _ if METADATA_V4.contains(&address) => Err(ForbiddenReason::Metadata),
        [224..=239, ..] | [255, 255, 255, 255] => Err(ForbiddenReason::Multicast),
        [240..=255, ..] | [192, 0, 0, _] | [192, 88, 99, _] => Err(ForbiddenReason::Reserved),
        _ if address.is_documentation() => Err(ForbiddenReason::Reserved),
        [198, 18 | 19, ..] if kind == DestinationKind::Literal => Ok(()),
        [198, 18 | 19, ..] => Err(ForbiddenReason::FakeIp),
        [100, 64..=127, ..] => check_private(kind),
        _ if address.is_private() => check_private(kind),
        _ => Ok(()),
    }
}

fn check_v6(address: Ipv6Addr, kind: DestinationKind) -> Result<(), ForbiddenReason> {
    match address.segments() {
        [0, 0, 0, 0, 0, 0, 0, 0] => Err(ForbiddenReason::Unspecified),
        [0, 0, 0, 0, 0, 0, 0, 1] => Err(ForbiddenReason::Loopback),
        // Link-local and the deprecated site-local range.
        [0xfe80..=0xfeff, ..] => Err(ForbiddenReason::LinkLocal),
        [0xff00..=0xffff, ..] => Err(ForbiddenReason::Multicast),
        _ if METADATA_V6.contains(&address) => Err(ForbiddenReason::Metadata),
        // ISATAP interface identifiers embed an IPv4 address that some stacks tunnel to.
        [_, _, _, _, 0 | 0x0200, 0x5efe, ..] => Err(ForbiddenReason::Tunnel),
        // Documentation (RFC 3849, RFC 9637), benchmarking, ORCHID and ORCHIDv2.
        [0x2001, 0x0db8, ..] | [0x3fff, 0..=0x0fff, ..] | [0x2001, 2 | 0x10..=0x2f, ..] => {
            Err(ForbiddenReason::Reserved)
        }
        [0xfc00..=0xfdff, ..] => check_private(kind),
        [0x2000..=0x3fff, ..] => Ok(()),
        _ => Err(ForbiddenReason::Reserved),
    }
}

fn check_private(kind: DestinationKind) -> Result<(), ForbiddenReason> {
    if kind == DestinationKind::External { Err(ForbiddenReason::Private) } else { Ok(()) }
}

enum EmbeddedIpv4 {
    V4(Ipv4Addr),
    Opaque,
    None,
}

impl EmbeddedIpv4 {
    fn from_segments(high: u16, low: u16) -> Self {
        let [a, b] = high.to_be_bytes();
        let [c, d] = low.to_be_bytes();
        Self::V4(Ipv4Addr::new(a, b, c, d))
    }
}

fn embedded_v4(address: Ipv6Addr) -> EmbeddedIpv4 {
    match address.segments() {
        [0, 0, 0, 0, 0, 0, 0, 0 | 1] => EmbeddedIpv4::None,
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low] => EmbeddedIpv4::from_segments(high, low),
        [0x0064, 0xff9b, 0, 0, 0, 0, high, low] => EmbeddedIpv4::from_segments(high, low),
        [0x0064, 0xff9b, 1, ..] => EmbeddedIpv4::Opaque,
        [0x2002, high, low, ..] => EmbeddedIpv4::from_segments(high, low),
        [0x2001, 0, ..] => EmbeddedIpv4::Opaque,
        _ => EmbeddedIpv4::None,
    }
}

#[cfg(test)]
mod tests;
