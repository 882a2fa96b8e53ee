//! Derives the ready addresses of each workload from a fleet-wide table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nova_proto::ids::WorkloadKey;

use crate::{State, Table};

/// The ready addresses of workloads. An empty set means that the workload exists, but no replica is ready.
pub type Replicas = BTreeMap<WorkloadKey, BTreeSet<IpAddr>>;

impl Table {
    /// Returns the ready addresses of the rows that name a node, for use on `own_node`.
    ///
    /// A table without a row for another node yields none. It describes only this node, so its addresses would hide the
    /// replicas that DNS knows.
    pub fn replicas(&self, own_node: &str) -> Replicas {
        let mut replicas = Replicas::new();
        if self.endpoints.iter().filter_map(|row| row.node.as_deref()).all(|node| node == own_node) {
            return replicas;
        }

        for endpoint in self.endpoints.iter().filter(|row| row.node.is_some()).map(|row| &row.endpoint) {
            let ready = replicas.entry(endpoint.workload.key()).or_default();
            if endpoint.state == State::Ready {
                ready.extend(endpoint.ips());
            }
        }

        replicas
    }

    /// Adds the addresses of all rows to `assigned`. A pod can make calls before it is ready, and while it drains.
    pub fn add_addresses_to(&self, assigned: &mut Replicas) {
        for row in &self.endpoints {
            assigned.entry(row.endpoint.workload.key()).or_default().extend(row.endpoint.ips());
        }
    }
}

#[cfg(test)]
mod tests {
    fn replicas(rows: &[&str]) -> Vec<String> {
        let row = |(n, row)| format!("\n  - {{pod_uid: p{n}, workload_ip: 10.0.0.{n}, {row}}}");
        let text = format!("endpoints:{}", (1..).zip(rows).map(row).collect::<Vec<_>>().concat());
        let replicas = crate::parse("table.yaml", &text).unwrap().replicas("n1");
        replicas.iter().map(|(workload, ips)| format!("{workload} {ips:?}")).collect()
    }

    #[test]
    fn lists_ready_rows_of_all_nodes() {
        let rows = [
            "tenant: t, workload_id: a, node: n1",
            "tenant: t, workload_id: a, node: n2, additional_ips: ['fd00::2']",
            "tenant: t, workload_id: a, node: n2, state: draining",
            "tenant: t, workload_id: b, node: n2, state: pending",
            "tenant: t, workload_id: on-every-node",
        ];
        assert_eq!(replicas(&rows), ["t/a {10.0.0.1, 10.0.0.2, fd00::2}", "t/b {}"]);
    }

    #[test]
    fn ignores_table_of_one_node() {
        assert_eq!(replicas(&["tenant: t, workload_id: a, node: n1", "tenant: t, workload_id: b"]), [""; 0]);
    }
}
