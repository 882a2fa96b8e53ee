//! Maps workload addresses to the addresses of the sockets that serve them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::Ipv4Net;
use nova_model::LoopbackMap;
use nova_supervisor_config::RouteConfig;

/// Lists the host's IPv6 addresses. The fourth column is the scope.
const IPV6_ADDRESSES_PATH: &str = "/proc/net/if_inet6";
const GLOBAL_SCOPE: &str = "00";

/// The relation between workload addresses and socket addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Addressing {
    /// Sockets use the workload addresses themselves.
    #[default]
    Routed,
    /// Workload addresses are nominal, and mapped to loopback addresses.
    Loopback(LoopbackMap),
}

impl Addressing {
    pub fn from_config(routes: &RouteConfig) -> Self {
        match *routes {
            RouteConfig::Loopback(map) => Self::Loopback(map),
            RouteConfig::External | RouteConfig::Managed { .. } | RouteConfig::None => Self::Routed,
        }
    }

    /// Returns the subnet of nominal addresses, if any.
    pub(crate) fn nominal_subnet(self) -> Option<Ipv4Net> {
        match self {
            Self::Routed => None,
            Self::Loopback(map) => Some(map.subnet()),
        }
    }

    /// Returns the loopback address that stands for `addr`, or `None` if `addr` is not a nominal workload address.
    pub(crate) fn to_loopback(self, addr: SocketAddr) -> Option<SocketAddr> {
        let Self::Loopback(map) = self else { return None };
        let SocketAddr::V4(addr) = addr else { return None };
        map.to_loopback(addr).map(SocketAddr::V4)
    }

    /// Returns the nominal address that a listener's address stands for. Other addresses are returned unchanged.
    pub(crate) fn nominal_listener(self, addr: SocketAddr) -> SocketAddr {
        let Self::Loopback(map) = self else { return addr };
        let SocketAddr::V4(listener) = addr else { return addr };
        map.to_nominal(listener).map_or(addr, SocketAddr::V4)
    }

    /// Returns the nominal address that a client's address stands for. Other addresses are returned unchanged.
    pub(crate) fn nominal_client(self, addr: SocketAddr) -> SocketAddr {
        let Self::Loopback(map) = self else { return addr };
        let IpAddr::V4(source) = addr.ip() else { return addr };
        map.to_caller(source).map_or(addr, |caller| SocketAddr::from((caller, addr.port())))
    }

    /// Returns the source and destination of a call from `caller` to `to`, or `None` unless both are nominal.
    pub(crate) fn loopback_call(self, caller: IpAddr, to: SocketAddr) -> Option<(IpAddr, SocketAddr)> {
        let Self::Loopback(map) = self else { return None };
        let IpAddr::V4(caller) = caller else { return None };
        Some((map.to_source(caller)?.into(), self.to_loopback(to)?))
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
