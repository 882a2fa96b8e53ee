//! The network of a dedicated supervisor behind the switch: a namespace of its own, and a port of the bridge. All its names follow from its
//! management address, so that the next agent finds what a killed one has left.
//!
//! ```text
//! /run/netns/nova-0a406382: up0, 10.64.99.130 ---- nova-0a406382 | bridge
//! ```

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use super::way::run;
use super::{FlowError, FlowManager, SupervisorPort, SUPERVISOR_FLOWS};

const OPEN_PORT_SCRIPT: &str = include_str!("../../../../../deploy/ovs/open-port.sh");
const CLOSE_PORT_SCRIPT: &str = include_str!("../../../../../deploy/ovs/close-port.sh");
const LIST_PORTS_COMMAND: &str = "ovs-vsctl --timeout=10 {database} list-ports {bridge}";
/// Where `ip netns` has its namespaces.
const NETNS_DIR: &str = "/run/netns";
/// What the names of ours begin with; the address follows, as in the cookies of its flows.
const PREFIX: &str = "nova-";

/// A network that one supervisor has to itself, by its management address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DedicatedNetwork(pub Ipv4Addr);

impl DedicatedNetwork {
    /// That of the supervisor with this number, where number 0 has the `first` address.
    #[must_use]
    pub fn from_index(first: Ipv4Addr, number: u32) -> Self {
        Self(u32::from(first).saturating_add(number).into())
    }

    /// The file of its namespace.
    #[must_use]
    pub fn namespace(self) -> PathBuf {
        Path::new(NETNS_DIR).join(self.name())
    }

    pub(super) fn port(self) -> SupervisorPort {
        let [a, b, c, d] = self.0.octets();
        // No other node of the VPC has the address, so none has this one either.
        let mac = format!("02:6e:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
        SupervisorPort { name: self.name(), mac, management: self.0 }
    }

    fn name(self) -> String {
        format!("{PREFIX}{:08x}", u32::from(self.0))
    }

    fn from_name(name: &str) -> Option<Self> {
        let address = u32::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok()?;
        Some(Self(address.into())).filter(|network| network.name() == name)
    }
}

/// Those that have a namespace.
pub(super) fn namespaces() -> impl Iterator<Item = DedicatedNetwork> {
    let entries = std::fs::read_dir(NETNS_DIR).into_iter().flatten().flatten();
    entries.filter_map(|entry| DedicatedNetwork::from_name(entry.file_name().to_str()?))
}

impl FlowManager {
    /// All that are there, or half there: ports outlive a restart of the machine, and namespaces do not.
    pub(super) async fn networks(&self) -> BTreeSet<DedicatedNetwork> {
        // Who has no dedicated supervisors needs no database within reach.
        let ports = run("sh", &["-euc", &self.render(LIST_PORTS_COMMAND, &self.shared, self.shared.management)], "").await;
        ports.unwrap_or_default().lines().filter_map(DedicatedNetwork::from_name).chain(namespaces()).collect()
    }

    /// Makes the network of a supervisor whose group is `gid`, if it is not there, and adds the flows of its port.
    ///
    /// # Errors
    /// When the kernel or the switch refuses. A network that was there stays: its supervisor serves on.
    pub async fn open_network(&self, network: DedicatedNetwork, gid: u32) -> Result<(), FlowError> {
        if network.0 == self.shared.management {
            return Err(FlowError::ReservedAddress(network.0));
        }
        if self.closing().contains(&network) {
            // What is left there is another workload's.
            self.close_network(network).await?;
        }
        let is_new = !network.namespace().exists();
        let script = self.render(OPEN_PORT_SCRIPT, &network.port(), network.0).replace("{supervisor_gid}", &gid.to_string());
        let result = match run("sh", &["-euc", &script], "").await {
            Ok(_) => self.apply(SUPERVISOR_FLOWS, &network.port(), network.0).await,
            Err(error) => Err(error),
        };
        if result.is_err() && is_new {
            // What was wrong first says more.
            let _ = self.close_network(network).await;
        }
        result
    }

    /// Removes the network of a supervisor that has ended, with all that is left in it.
    ///
    /// # Errors
    /// When the kernel or the switch refuses.
    pub async fn close_network(&self, network: DedicatedNetwork) -> Result<(), FlowError> {
        self.closing().insert(network);
        run("sh", &["-euc", &self.render(CLOSE_PORT_SCRIPT, &network.port(), network.0)], "").await?;
        // Only now: without its flows the port would be as open as the bridge lets others be.
        self.remove(network.0.into()).await?;
        self.closing().remove(&network);
        Ok(())
    }

    pub(super) fn closing(&self) -> MutexGuard<'_, BTreeSet<DedicatedNetwork>> {
        self.closing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn does_not_reuse_unremoved_network() {
        let (flows, network) = (super::super::tests::flows(), DedicatedNetwork(Ipv4Addr::new(10, 64, 99, 130)));
        // There is no such switch.
        assert!(flows.close_network(network).await.is_err());
        assert!(flows.closing().contains(&network));
        assert!(flows.open_network(network, 0).await.is_err() && flows.closing().contains(&network));
    }

    #[test]
    fn parses_only_own_network_names() {
        let network = DedicatedNetwork(Ipv4Addr::new(10, 64, 99, 130));
        let SupervisorPort { name, mac, .. } = network.port();
        assert_eq!((name.as_str(), mac.as_str()), ("nova-0a406382", "02:6e:0a:40:63:82"));
        assert!(name.len() < 16, "no interface can have a longer name");
        assert_eq!(DedicatedNetwork::from_name(&name), Some(network));
        for other in ["node", "nova-node", "nova-a406382", "nova-0A406382", "nova-+a406382", "0a406382"] {
            assert_eq!(DedicatedNetwork::from_name(other), None, "{other}");
        }
    }
}
