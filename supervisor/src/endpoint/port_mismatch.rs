//! Compares the ports of an endpoint with those that the bundle lists for its workload.
//!
//! The node agent and the workload table each name the ports, and inbound calls are decided by the agent's name.

use std::fmt;

use nova_engine::data::NodeData;
use nova_model::{Port, Workload};

/// A port of an endpoint that the bundle does not list under its name, so that no rule can admit a call to it.
pub(crate) struct PortMismatch<'a> {
    workload: &'a Workload,
    pub(crate) port: &'a Port,
    /// The name that the bundle has for the port's number.
    pub(crate) name_in_bundle: Option<&'a str>,
}

impl<'a> PortMismatch<'a> {
    /// Returns the mismatches of an endpoint's workload. One that is not in the bundle has none.
    pub(crate) fn all(workload: &'a Workload, data: &'a NodeData) -> Vec<Self> {
        let Some(entry) = data.workloads.get(&workload.key().to_string()) else { return Vec::new() };

        let unlisted = workload.ports.iter().filter(|port| !entry.ports.contains_key(port.name.as_str()));
        let describe = |port: &'a Port| {
            let same_number = entry.ports.iter().find(|(_, listed)| listed.port == port.port);
            Self { workload, port, name_in_bundle: same_number.map(|(name, _)| name.as_str()) }
        };
        unlisted.map(describe).collect()
    }
}

impl fmt::Display for PortMismatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Port { name, port, .. } = self.port;
        write!(f, "the endpoint of {} calls its port {port} `{name}`, but the bundle ", self.workload.key())?;

        match self.name_in_bundle {
            Some(other) => write!(
                f,
                "calls it `{other}`, so no rule applies to it: use one name in the endpoint and in the workload table"
            ),
            None => f.write_str("has no such port, so no rule applies to it: add it to the workload table"),
        }
    }
}
