//! Derives the entries of a supervisor's address table from a fleet-wide table.

use std::collections::BTreeMap;
use std::net::IpAddr;

use nova_proto::ids::{PodUid, WorkloadKey};

use crate::{State, Table};

/// The addresses of a workload's pod on any node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAddresses {
    /// The workload that the pod belongs to.
    pub workload: WorkloadKey,
    /// At most one address of each IP family.
    pub ips: Vec<IpAddr>,
    /// Whether the pod receives calls to its workload's name, or `None` if it takes no part in resolving that name.
    pub is_ready: Option<bool>,
}

/// The pods of a table, in any state. A pod can make calls before it is ready, and while it drains.
pub type ListedPods = BTreeMap<PodUid, PodAddresses>;

impl Table {
    /// Makes `pods` list the rows of this table, for use on `own_node`.
    ///
    /// If the file `has_errors`, the pods that it no longer lists keep their addresses, since the pod of a row that has
    /// become invalid is still running.
    pub fn list_pods(&self, own_node: &str, has_errors: bool, pods: &mut ListedPods) {
        if !has_errors {
            pods.clear();
        }
        for pod in pods.values_mut() {
            pod.is_ready = None;
        }

        // The rows of a table that describes only this node would hide the replicas that DNS knows.
        let has_other_node = self.endpoints.iter().filter_map(|row| row.node.as_deref()).any(|node| node != own_node);

        for row in &self.endpoints {
            let endpoint = &row.endpoint;
            let resolves_name = has_other_node && row.node.is_some();
            let addresses = PodAddresses {
                workload: endpoint.workload.key(),
                ips: endpoint.ips().collect(),
                is_ready: resolves_name.then_some(endpoint.state == State::Ready),
            };
            pods.insert(endpoint.pod_uid.clone(), addresses);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(rows: &[&str]) -> Table {
        let row = |(n, row)| format!("\n  - {{pod_uid: p{n}, workload_ip: 10.0.0.{n}, {row}}}");
        let text = format!("endpoints:{}", (1..).zip(rows).map(row).collect::<Vec<_>>().concat());
        crate::parse("table.yaml", &text).unwrap()
    }

    fn readiness(table: &Table, has_errors: bool, pods: &mut ListedPods) -> Vec<Option<bool>> {
        table.list_pods("n1", has_errors, pods);
        pods.values().map(|pod| pod.is_ready).collect()
    }

    #[test]
    fn lists_rows_of_all_nodes() {
        let table = table(&[
            "tenant: t, workload_id: a, node: n1",
            "tenant: t, workload_id: a, node: n2, additional_ips: ['fd00::2']",
            "tenant: t, workload_id: a, node: n2, state: draining",
            "tenant: t, workload_id: b, node: n2, state: pending",
            "tenant: t, workload_id: on-every-node",
        ]);

        let mut pods = ListedPods::new();
        assert_eq!(readiness(&table, false, &mut pods), [Some(true), Some(true), Some(false), Some(false), None]);
        assert_eq!(format!("{:?}", pods[&PodUid::new("p2").unwrap()].ips), "[10.0.0.2, fd00::2]");
    }

    #[test]
    fn table_of_one_node_resolves_no_name() {
        let table = table(&["tenant: t, workload_id: a, node: n1", "tenant: t, workload_id: b"]);
        assert_eq!(readiness(&table, false, &mut ListedPods::new()), [None, None]);
    }

    #[test]
    fn keeps_address_of_invalid_row() {
        let row = "tenant: t, workload_id: a, node: n2";
        let mut pods = ListedPods::new();
        table(&[row, row]).list_pods("n1", false, &mut pods);

        assert_eq!(readiness(&table(&[row]), true, &mut pods), [Some(true), None]);
        assert_eq!(readiness(&table(&[row]), false, &mut pods), [Some(true)]);
    }
}
