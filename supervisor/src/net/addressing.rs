//! Maps workload addresses to the addresses of the sockets that serve them.
//!
//! With `[routes] mode = "loopback"`, workload addresses are nominal: they appear in rules and audit records, but never
//! in a packet. For the workload `x.x.x.H` and the node's port `N`:
//!
//! ```text
//! its port P                     listens at   127.H.(P / 256).(P % 256):N
//! its calls to other workloads   come from    127.H.0.0
//! its other traffic              comes from   the host's own address
//! ```
//!
//! This needs no privileges, even for ports below 1024, and does not collide with host services on the same port. Every
//! instance of a node computes the same mapping without shared state.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::Ipv4Net;

use crate::config::RouteConfig;

/// Lists the host's IPv6 addresses. The fourth column is the scope.
const IPV6_ADDRESSES_PATH: &str = "/proc/net/if_inet6";
const GLOBAL_SCOPE: &str = "00";

/// The relation between workload addresses and socket addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Addressing {
    /// Sockets use the workload addresses themselves.
    #[default]
    Routed,
    /// The addresses of `subnet`, a /24, are mapped to loopback addresses with `port`.
    Loopback { subnet: Ipv4Net, port: u16 },
}

impl Addressing {
    pub fn from_config(routes: &RouteConfig) -> Self {
        match *routes {
            RouteConfig::Loopback { subnet, port } => Self::Loopback { subnet, port },
            RouteConfig::External | RouteConfig::Managed { .. } | RouteConfig::None => Self::Routed,
        }
    }

    /// Returns the subnet of nominal addresses, if any.
    pub(crate) fn nominal_subnet(self) -> Option<Ipv4Net> {
        match self {
            Self::Routed => None,
            Self::Loopback { subnet, .. } => Some(subnet),
        }
    }

    /// Returns the loopback address that stands for `addr`, or `None` if `addr` is not a nominal workload address.
    pub(crate) fn to_loopback(self, addr: SocketAddr) -> Option<SocketAddr> {
        let Self::Loopback { subnet, port } = self else { return None };
        let IpAddr::V4(ip) = addr.ip() else { return None };
        let [.., host] = ip.octets();
        let [high, low] = addr.port().to_be_bytes();
        (subnet.contains(&ip) && is_host(host)).then(|| SocketAddr::from(([127, host, high, low], port)))
    }

    /// Returns the nominal address that a socket address stands for. Other addresses are returned unchanged.
    pub(crate) fn to_nominal(self, addr: SocketAddr) -> SocketAddr {
        let Self::Loopback { subnet, port } = self else { return addr };
        let IpAddr::V4(ip) = addr.ip() else { return addr };
        let (host, nominal_port) = match ip.octets() {
            [127, host, 0, 0] if is_host(host) => (host, addr.port()),
            [127, host, high, low] if is_host(host) && addr.port() == port => (host, u16::from_be_bytes([high, low])),
            _ => return addr,
        };

        let [a, b, c, _] = subnet.network().octets();
        SocketAddr::from(([a, b, c, host], nominal_port))
    }

    /// Returns the source and destination of a call from `caller` to `to`, or `None` unless both are nominal.
    pub(crate) fn loopback_call(self, caller: IpAddr, to: SocketAddr) -> Option<(IpAddr, SocketAddr)> {
        Some((self.to_loopback(SocketAddr::new(caller, 0))?.ip(), self.to_loopback(to)?))
    }

    /// Returns the address to bind for traffic that leaves the node on behalf of the workload at `ip`.
    pub(crate) fn external_source(self, ip: Ipv4Addr) -> Ipv4Addr {
        if self == Self::Routed { ip } else { Ipv4Addr::UNSPECIFIED }
    }
}

/// Returns the wildcard address, which lets the kernel select a source, if the host has a global or unique local IPv6
/// address.
pub(crate) fn host_ipv6_source() -> Option<IpAddr> {
    let addresses = std::fs::read_to_string(IPV6_ADDRESSES_PATH).ok()?;
    let is_global = |line: &str| line.split_whitespace().nth(3) == Some(GLOBAL_SCOPE);
    addresses.lines().any(is_global).then_some(Ipv6Addr::UNSPECIFIED.into())
}

/// Excludes the network and broadcast addresses. This also keeps the mapping out of 127.0.0.0/16, which hosts use.
fn is_host(last_octet: u8) -> bool {
    (1..=254).contains(&last_octet)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: Addressing =
        Addressing::Loopback { subnet: Ipv4Net::new_assert(Ipv4Addr::new(10, 77, 0, 0), 24), port: 20000 };

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn maps_ports_both_ways() {
        for (nominal, real) in [("10.77.0.2:80", "127.2.0.80:20000"), ("10.77.0.254:65535", "127.254.255.255:20000")] {
            assert_eq!(LOOPBACK.to_loopback(addr(nominal)), Some(addr(real)));
            assert_eq!(LOOPBACK.to_nominal(addr(real)), addr(nominal));
        }
        assert_eq!(LOOPBACK.to_nominal(addr("127.9.0.0:41000")), addr("10.77.0.9:41000"), "a caller keeps its port");
    }

    #[test]
    fn leaves_other_addresses_alone() {
        for other in ["10.77.1.2:80", "10.77.0.0:80", "10.77.0.255:80", "[::ffff:10.77.0.2]:80"] {
            assert_eq!(LOOPBACK.to_loopback(addr(other)), None, "{other}");
        }
        for other in ["127.0.0.1:20000", "127.2.0.80:41000", "10.2.0.0:20000", "[::1]:20000"] {
            assert_eq!(LOOPBACK.to_nominal(addr(other)), addr(other));
        }
        assert_eq!(Addressing::Routed.to_nominal(addr("127.9.0.0:41000")), addr("127.9.0.0:41000"));
    }
}
