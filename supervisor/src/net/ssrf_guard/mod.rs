//! Which addresses a dial may go to, whatever a name resolved to. The address that was checked is the one that is dialled.
//!
//! Forms that carry an IPv4 address inside an IPv6 one (mapped, compatible, NAT64, 6to4, Teredo) are judged by the IPv4
//! address; a Teredo address hides its server and client, so it is refused as a whole.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};

/// What kind of rule asks for the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationKind {
    /// A rule that names a workload: private ranges are where workloads live.
    Workload,
    /// A rule that names this very address or a range around it.
    Literal,
    /// A rule that names an external host: only addresses of the public internet.
    External,
}

/// Why an address may not be dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForbiddenReason {
    /// 0.0.0.0/8 and `::`, which mean the machine itself.
    Unspecified,
    /// The machine itself.
    Loopback,
    /// Link-local: neighbours, and most metadata services.
    LinkLocal,
    /// A metadata service outside of the link-local ranges.
    Metadata,
    /// Multicast and broadcast.
    Multicast,
    /// Documentation, benchmarks, protocol assignments, future use.
    Reserved,
    /// A tunnel that hides where it leads: Teredo, ISATAP, a NAT64 prefix that nobody configured.
    Tunnel,
    /// A private range, and the rule names none.
    Private,
    /// A workload of this node that the rule does not name.
    OwnListener,
    /// Another address of this machine.
    OwnAddress,
}

impl ForbiddenReason {
    /// For the record's detail.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unspecified => "unspecified",
            Self::Loopback => "loopback",
            Self::LinkLocal => "link_local",
            Self::Metadata => "metadata",
            Self::Multicast => "multicast",
            Self::Reserved => "reserved",
            Self::Tunnel => "tunnel",
            Self::Private => "private",
            Self::OwnListener => "own_listener",
            Self::OwnAddress => "own_address",
        }
    }
}

/// The guard, with the exceptions of a lab.
#[derive(Debug, Clone, Default)]
pub struct AddressGuard {
    lab: Vec<IpNet>,
    nat64: Vec<Ipv6Net>,
}

impl AddressGuard {
    /// `lab` opens ranges; empty in production. `nat64` are prefixes of 96 bits behind which the network puts IPv4
    /// addresses, beside the well-known one.
    #[must_use]
    pub fn new(lab: Vec<IpNet>, nat64: Vec<Ipv6Net>) -> Self {
        Self { lab, nat64 }
    }

    /// Whether a lab opens `address`.
    #[must_use]
    pub fn is_lab(&self, address: IpAddr) -> bool {
        self.lab.iter().any(|net| net.contains(&address))
    }

    /// Whether `address` may be dialled.
    #[must_use]
    pub fn allows(&self, address: IpAddr, kind: DestinationKind) -> bool {
        self.check(address, kind).is_ok()
    }

    /// As [`AddressGuard::allows`], with the reason.
    ///
    /// # Errors
    /// Why it may not.
    pub fn check(&self, address: IpAddr, kind: DestinationKind) -> Result<(), ForbiddenReason> {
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

/// Metadata services outside of the link-local ranges, in public and private ones: Azure, Alibaba.
const METADATA_V4: [Ipv4Addr; 2] = [Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(100, 100, 100, 200)];
/// AWS, and its credentials of pods; Google, Scaleway, Oracle, Akamai.
const METADATA_V6: [Ipv6Addr; 6] = [
    Ipv6Addr::new(0xfd00, 0x0ec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0x0ec2, 0, 0, 0, 0, 0, 0x23),
    Ipv6Addr::new(0xfd20, 0x00ce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0x0042, 0, 0, 0, 0, 0, 0x42),
    Ipv6Addr::new(0xfd00, 0x00c1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
];

fn check_v4(address: Ipv4Addr, kind: DestinationKind) -> Result<(), ForbiddenReason> {
    match address.octets() {
        [0, ..] => Err(ForbiddenReason::Unspecified),
        [127, ..] => Err(ForbiddenReason::Loopback),
        [169, 254, ..] => Err(ForbiddenReason::LinkLocal),
        _ if METADATA_V4.contains(&address) => Err(ForbiddenReason::Metadata),
        [224..=239, ..] | [255, 255, 255, 255] => Err(ForbiddenReason::Multicast),
        [240..=255, ..] | [192, 0, 0, _] | [198, 18 | 19, ..] | [192, 88, 99, _] => Err(ForbiddenReason::Reserved),
        _ if address.is_documentation() => Err(ForbiddenReason::Reserved),
        [100, 64..=127, ..] => check_private(kind),
        _ if address.is_private() => check_private(kind),
        _ => Ok(()),
    }
}

fn check_v6(address: Ipv6Addr, kind: DestinationKind) -> Result<(), ForbiddenReason> {
    match address.segments() {
        [0, 0, 0, 0, 0, 0, 0, 0] => Err(ForbiddenReason::Unspecified),
        [0, 0, 0, 0, 0, 0, 0, 1] => Err(ForbiddenReason::Loopback),
        // Link-local, and the site-local range, which is no longer in use.
        [0xfe80..=0xfeff, ..] => Err(ForbiddenReason::LinkLocal),
        [0xff00..=0xffff, ..] => Err(ForbiddenReason::Multicast),
        _ if METADATA_V6.contains(&address) => Err(ForbiddenReason::Metadata),
        // ISATAP interface identifiers carry an IPv4 address that some stacks tunnel to.
        [_, _, _, _, 0 | 0x0200, 0x5efe, ..] => Err(ForbiddenReason::Tunnel),
        // Documentation, twice; benchmarks; ORCHID, twice.
        [0x2001, 0x0db8, ..] | [0x3fff, 0..=0x0fff, ..] | [0x2001, 2 | 0x10..=0x2f, ..] => Err(ForbiddenReason::Reserved),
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
        let ([a, b], [c, d]) = (high.to_be_bytes(), low.to_be_bytes());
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
