//! The delegated subnets of all nodes.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

/// Address ranges that hold only workloads.
#[derive(Debug, Default, Clone)]
pub(crate) struct Subnets {
    /// Sorted, and without overlaps.
    ranges: Arc<[IpNet]>,
    /// Whether the node agent also sent one that is invalid.
    pub(crate) is_incomplete: bool,
}

impl Subnets {
    pub(crate) fn new(subnets: &[IpNet], is_incomplete: bool) -> Self {
        let mut merged = IpNet::aggregate(&subnets.to_vec());
        merged.sort_by_key(IpNet::network);
        Self { ranges: merged.into(), is_incomplete }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let after = self.ranges.partition_point(|subnet| subnet.network() <= address);
        self.ranges[..after].last().is_some_and(|subnet| subnet.contains(&address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agrees_with_linear_search() {
        let listed = ["fd00::/120", "10.0.1.64/26", "10.0.0.0/24", "10.0.0.16/28", "10.0.1.192/26", "10.0.2.7/32"];
        let listed = listed.map(|subnet| subnet.parse::<IpNet>().unwrap());
        let subnets = Subnets::new(&listed, false);

        let around = ["9.255.255.0/24", "10.0.0.0/22", "fd00::/119"].map(|range| range.parse::<IpNet>().unwrap());
        for address in around.iter().flat_map(IpNet::hosts) {
            assert_eq!(subnets.contains(address), listed.iter().any(|subnet| subnet.contains(&address)), "{address}");
        }
    }
}
