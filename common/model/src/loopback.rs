//! The address mapping of `[routes] mode = "loopback"`.
//!
//! Workload addresses are nominal: they appear in rules and audit records, but never in a packet. For host `H` of the
//! subnet's /24 block number `B`, and the node's first port `N`:
//!
//! ```text
//! its port P                     listens at   127.H.(P / 256).(P % 256):(N + B)
//! its calls to other workloads   come from    127.H.0.B
//! its other traffic              comes from   the host's own address
//! ```
//!
//! This needs no privileges, even for ports below 1024, and does not collide with host services on the same port. Every
//! process of a node computes the same mapping without shared state.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;

/// Excludes each block's first and last address. This keeps the mapping out of 127.0.0.0/16, which hosts use.
const HOSTS: RangeInclusive<u8> = 1..=254;

/// A one-to-one mapping between nominal workload addresses and loopback addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoopbackMap {
    subnet: Ipv4Net,
    first_port: u16,
    last_port: u16,
}

impl LoopbackMap {
    /// The supported prefix lengths of the subnet.
    pub const PREFIX_LENGTHS: RangeInclusive<u8> = 16..=24;

    /// Returns `None` if the subnet's size is not supported, or if its ports would exceed 65535.
    pub fn new(subnet: Ipv4Net, first_port: u16) -> Option<Self> {
        if !Self::PREFIX_LENGTHS.contains(&subnet.prefix_len()) {
            return None;
        }

        let [_, _, last_block, _] = subnet.hostmask().octets();
        let last_port = first_port.checked_add(last_block.into())?;
        Some(Self { subnet, first_port, last_port })
    }

    /// Returns the subnet of the nominal addresses.
    pub fn subnet(self) -> Ipv4Net {
        self.subnet
    }

    /// Returns the TCP ports of the listeners, one for each /24.
    pub fn ports(self) -> RangeInclusive<u16> {
        self.first_port..=self.last_port
    }

    /// Returns the address at which a workload's port is served, or `None` if `nominal` is not a workload's.
    pub fn to_loopback(self, nominal: SocketAddrV4) -> Option<SocketAddrV4> {
        let [block, host] = self.split(*nominal.ip())?;
        let [high, low] = nominal.port().to_be_bytes();
        Some(SocketAddrV4::new(Ipv4Addr::new(127, host, high, low), self.first_port + u16::from(block)))
    }

    /// Inverts [`Self::to_loopback`].
    pub fn to_nominal(self, listener: SocketAddrV4) -> Option<SocketAddrV4> {
        let [127, host, high, low] = listener.ip().octets() else { return None };
        let block = listener.port().checked_sub(self.first_port)?;
        let ip = self.join(u8::try_from(block).ok()?, host)?;
        Some(SocketAddrV4::new(ip, u16::from_be_bytes([high, low])))
    }

    /// Returns the source address of a workload's calls to other workloads.
    pub fn to_source(self, caller: Ipv4Addr) -> Option<Ipv4Addr> {
        let [block, host] = self.split(caller)?;
        Some(Ipv4Addr::new(127, host, 0, block))
    }

    /// Inverts [`Self::to_source`].
    pub fn to_caller(self, source: Ipv4Addr) -> Option<Ipv4Addr> {
        let [127, host, 0, block] = source.octets() else { return None };
        self.join(block, host)
    }

    fn split(self, ip: Ipv4Addr) -> Option<[u8; 2]> {
        let [_, _, block, host] = (ip & self.subnet.hostmask()).octets();
        (self.subnet.contains(&ip) && HOSTS.contains(&host)).then_some([block, host])
    }

    fn join(self, block: u8, host: u8) -> Option<Ipv4Addr> {
        let ip = self.subnet.network() | Ipv4Addr::new(0, 0, block, host);
        (self.split(ip)? == [block, host]).then_some(ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(subnet: &str) -> LoopbackMap {
        LoopbackMap::new(subnet.parse().unwrap(), 20_000).unwrap()
    }

    #[test]
    fn maps_both_ways() {
        for (subnet, nominal, listener, source) in [
            ("10.77.0.0/16", "10.77.0.2:80", "127.2.0.80:20000", "127.2.0.0"),
            ("10.77.0.0/16", "10.77.255.254:65535", "127.254.255.255:20255", "127.254.0.255"),
            ("10.77.4.0/22", "10.77.5.2:80", "127.2.0.80:20001", "127.2.0.1"),
        ] {
            let map = map(subnet);
            let nominal = nominal.parse().unwrap();
            assert_eq!(map.to_loopback(nominal).unwrap().to_string(), listener);
            assert_eq!(map.to_nominal(listener.parse().unwrap()), Some(nominal));
            assert_eq!(map.to_source(*nominal.ip()).unwrap().to_string(), source);
            assert_eq!(map.to_caller(source.parse().unwrap()), Some(*nominal.ip()));
        }
    }

    #[test]
    fn leaves_other_addresses_alone() {
        let map = map("10.77.4.0/22");
        for other in ["10.77.8.2:80", "10.77.5.0:80", "10.77.5.255:80"] {
            assert_eq!(map.to_loopback(other.parse().unwrap()), None, "{other}");
        }
        for other in ["127.0.0.1:20000", "127.2.0.80:20004", "127.2.0.80:19999", "10.2.0.0:20000"] {
            assert_eq!(map.to_nominal(other.parse().unwrap()), None, "{other}");
        }
        assert_eq!(map.to_caller(Ipv4Addr::LOCALHOST), None);
    }
}
