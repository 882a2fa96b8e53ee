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
use super::{FlowError, Flows, Port, SUPERVISOR};

const OPEN: &str = include_str!("../../../../../deploy/ovs/open-port.sh");
const CLOSE: &str = include_str!("../../../../../deploy/ovs/close-port.sh");
const PORTS: &str = "ovs-vsctl --timeout=10 {database} list-ports {bridge}";
/// Where `ip netns` has its namespaces.
const NAMESPACES: &str = "/run/netns";
/// What the names of ours begin with; the address follows, as in the cookies of its flows.
const PREFIX: &str = "nova-";

/// A network that one supervisor has to itself, by its management address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OwnNetwork(pub Ipv4Addr);

impl OwnNetwork {
    /// That of the supervisor with this number, where number 0 has the `first` address.
    #[must_use]
    pub fn of(first: Ipv4Addr, number: u32) -> Self {
        Self(u32::from(first).saturating_add(number).into())
    }

    /// The file of its namespace.
    #[must_use]
    pub fn namespace(self) -> PathBuf {
        Path::new(NAMESPACES).join(self.name())
    }

    pub(super) fn port(self) -> Port {
        let [a, b, c, d] = self.0.octets();
        // No other node of the VPC has the address, so none has this one either.
        let mac = format!("02:6e:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
        Port { name: self.name(), mac, management: self.0 }
    }

    fn name(self) -> String {
        format!("{PREFIX}{:08x}", u32::from(self.0))
    }

    fn named(name: &str) -> Option<Self> {
        let address = u32::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok()?;
        Some(Self(address.into())).filter(|network| network.name() == name)
    }
}

/// Those that have a namespace.
pub(super) fn namespaces() -> impl Iterator<Item = OwnNetwork> {
    let entries = std::fs::read_dir(NAMESPACES).into_iter().flatten().flatten();
    entries.filter_map(|entry| OwnNetwork::named(entry.file_name().to_str()?))
}

impl Flows {
    /// All that are there, or half there: ports outlive a restart of the machine, and namespaces do not.
    pub(super) async fn networks(&self) -> BTreeSet<OwnNetwork> {
        // Who has no dedicated supervisors needs no database within reach.
        let ports = run("sh", &["-euc", &self.fill(PORTS, &self.shared, self.shared.management)], "").await;
        ports.unwrap_or_default().lines().filter_map(OwnNetwork::named).chain(namespaces()).collect()
    }

    /// Makes the network of a supervisor whose group is `gid`, if it is not there, and adds the flows of its port.
    ///
    /// # Errors
    /// When the kernel or the switch refuses. A network that was there stays: its supervisor serves on.
    pub async fn open_network(&self, network: OwnNetwork, gid: u32) -> Result<(), FlowError> {
        if network.0 == self.shared.management {
            return Err(FlowError::Supervisors(network.0));
        }
        if self.closing().contains(&network) {
            // What is left there is another workload's.
            self.close_network(network).await?;
        }
        let is_new = !network.namespace().exists();
        let text = self.fill(OPEN, &network.port(), network.0).replace("{supervisor_gid}", &gid.to_string());
        let opened = match run("sh", &["-euc", &text], "").await {
            Ok(_) => self.apply(SUPERVISOR, &network.port(), network.0).await,
            Err(error) => Err(error),
        };
        if opened.is_err() && is_new {
            // What was wrong first says more.
            let _ = self.close_network(network).await;
        }
        opened
    }

    /// Removes the network of a supervisor that has ended, with all that is left in it.
    ///
    /// # Errors
    /// When the kernel or the switch refuses.
    pub async fn close_network(&self, network: OwnNetwork) -> Result<(), FlowError> {
        self.closing().insert(network);
        run("sh", &["-euc", &self.fill(CLOSE, &network.port(), network.0)], "").await?;
        // Only now: without its flows the port would be as open as the bridge lets others be.
        self.remove(network.0.into()).await?;
        self.closing().remove(&network);
        Ok(())
    }

    pub(super) fn closing(&self) -> MutexGuard<'_, BTreeSet<OwnNetwork>> {
        self.closing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_network_that_could_not_be_removed_is_not_given_to_the_next_workload() {
        let (flows, network) = (super::super::tests::flows(), OwnNetwork(Ipv4Addr::new(10, 64, 99, 130)));
        // There is no such switch.
        assert!(flows.close_network(network).await.is_err());
        assert!(flows.closing().contains(&network));
        assert!(flows.open_network(network, 0).await.is_err() && flows.closing().contains(&network));
    }

    #[test]
    fn the_next_agent_knows_a_network_by_its_name_and_touches_no_other() {
        let network = OwnNetwork(Ipv4Addr::new(10, 64, 99, 130));
        let Port { name, mac, .. } = network.port();
        assert_eq!((name.as_str(), mac.as_str()), ("nova-0a406382", "02:6e:0a:40:63:82"));
        assert!(name.len() < 16, "no interface can have a longer name");
        assert_eq!(OwnNetwork::named(&name), Some(network));
        for other in ["node", "nova-node", "nova-a406382", "nova-0A406382", "nova-+a406382", "0a406382"] {
            assert_eq!(OwnNetwork::named(other), None, "{other}");
        }
    }
}
