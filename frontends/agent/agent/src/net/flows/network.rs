//! The network namespace and bridge port of a dedicated supervisor. All names derive from its management address, so
//! that a new agent can find the leftovers of a killed one.
//!
//! ```text
//! /run/netns/nova-0a406382: up0, 10.64.99.130 ---- nova-0a406382 | bridge
//! ```

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::route::run;
use super::{FlowError, FlowManager, SupervisorPort};
use crate::lock;

const OPEN_PORT_SCRIPT: &str = include_str!("../../../../../../deploy/ovs/open-port.sh");
const CLOSE_PORT_SCRIPT: &str = include_str!("../../../../../../deploy/ovs/close-port.sh");
const LIST_PORTS_COMMAND: &str = "ovs-vsctl --timeout=10 {database} list-ports {bridge}";
/// Directory in which `ip netns` keeps namespaces.
const NETNS_DIR: &str = "/run/netns";
/// Prefix of namespace and port names, followed by the address in hex as in flow cookies.
const PREFIX: &str = "nova-";

/// A dedicated supervisor's network, identified by its management address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DedicatedNetwork(pub Ipv4Addr);

impl DedicatedNetwork {
    /// Returns the network of supervisor `number`, where number 0 has the address `first`.
    pub(crate) fn from_index(first: Ipv4Addr, number: u32) -> Self {
        Self(u32::from(first).saturating_add(number).into())
    }

    /// Returns the path of the network namespace.
    pub fn namespace(self) -> PathBuf {
        Path::new(NETNS_DIR).join(self.name())
    }

    pub(super) fn port(self) -> SupervisorPort {
        let [a, b, c, d] = self.0.octets();
        // The IP address is unique in the VPC, so the derived MAC address is too.
        let mac = format!("02:6e:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
        SupervisorPort { name: self.name(), mac, management: self.0 }
    }

    fn name(self) -> String {
        format!("{PREFIX}{:08x}", u32::from(self.0))
    }

    fn from_name(name: &str) -> Option<Self> {
        let hex = name.strip_prefix(PREFIX)?;
        let address = u32::from_str_radix(hex, 16).ok()?;
        let network = Self(address.into());
        if network.name() == name { Some(network) } else { None }
    }
}

/// Lists the networks that have a namespace.
pub(super) fn namespaces() -> impl Iterator<Item = DedicatedNetwork> {
    let entries = std::fs::read_dir(NETNS_DIR).into_iter().flatten().flatten();
    entries.filter_map(|entry| DedicatedNetwork::from_name(entry.file_name().to_str()?))
}

impl FlowManager {
    /// Lists all networks, including partial ones: ports survive a reboot, but namespaces do not.
    pub(super) async fn networks(&self) -> BTreeSet<DedicatedNetwork> {
        let command = self.render(LIST_PORTS_COMMAND, &self.shared, self.shared.management);
        // Errors are ignored, because a node without dedicated supervisors does not need access to OVSDB.
        let ports = run("sh", &["-euc", &command], "").await.unwrap_or_default();
        ports.lines().filter_map(DedicatedNetwork::from_name).chain(namespaces()).collect()
    }

    /// Creates `network` for a supervisor with group `gid` if it does not exist, and installs its port's flows.
    ///
    /// On failure, a network that already existed is left in place so that its supervisor keeps serving.
    pub(crate) async fn open_network(&self, network: DedicatedNetwork, gid: u32) -> Result<(), FlowError> {
        if network.0 == self.shared.management {
            return Err(FlowError::ReservedAddress(network.0));
        }

        if lock(&self.closing).contains(&network) {
            // The leftover state belongs to another workload.
            self.close_network(network).await?;
        }

        let is_new = !network.namespace().exists();
        let script =
            self.render(OPEN_PORT_SCRIPT, &network.port(), network.0).replace("{supervisor_gid}", &gid.to_string());
        let result = match run("sh", &["-euc", &script], "").await {
            Ok(_) => self.apply_port(&network.port()).await,
            Err(error) => Err(error),
        };

        if result.is_err() && is_new {
            // Report the original error rather than a cleanup failure.
            let _ = self.close_network(network).await;
        }

        result
    }

    /// Removes the network of an exited supervisor, along with anything left in it.
    pub(crate) async fn close_network(&self, network: DedicatedNetwork) -> Result<(), FlowError> {
        lock(&self.closing).insert(network);
        let script = self.render(CLOSE_PORT_SCRIPT, &network.port(), network.0);
        run("sh", &["-euc", &script], "").await?;

        // Remove the flows last. Without them, the port would get the bridge's default forwarding.
        self.remove(network.0.into()).await?;
        lock(&self.closing).remove(&network);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn does_not_reuse_unremoved_network() {
        let flows = super::super::tests::flows();
        let network = DedicatedNetwork(Ipv4Addr::new(10, 64, 99, 130));
        // Fails because the bridge does not exist.
        assert!(flows.close_network(network).await.is_err());
        assert!(lock(&flows.closing).contains(&network));
        assert!(flows.open_network(network, 0).await.is_err() && lock(&flows.closing).contains(&network));
    }

    #[test]
    fn parses_only_own_network_names() {
        let network = DedicatedNetwork(Ipv4Addr::new(10, 64, 99, 130));
        let SupervisorPort { name, mac, .. } = network.port();
        assert_eq!((name.as_str(), mac.as_str()), ("nova-0a406382", "02:6e:0a:40:63:82"));
        assert!(name.len() < 16, "interface names are limited to 15 bytes");
        assert_eq!(DedicatedNetwork::from_name(&name), Some(network));

        for other in ["node", "nova-node", "nova-a406382", "nova-0A406382", "nova-+a406382", "0a406382"] {
            assert_eq!(DedicatedNetwork::from_name(other), None, "{other}");
        }
    }
}
