//! Indexes the workload table by workload, label and node.

use std::collections::BTreeMap;

use nova_model::{Placement, Port, Table, Workload};

/// The workloads of a table, identified by their index in the order of tenant and name.
pub(super) struct Fleet<'a> {
    /// The rows of each workload. None of the lists is empty.
    replicas: Vec<Vec<&'a Placement>>,
    by_name: BTreeMap<(&'a str, &'a str), usize>,
    /// Workloads by (tenant, label name, label value).
    by_label: BTreeMap<(&'a str, &'a str, &'a str), Vec<usize>>,
    /// Rows by node, each with its workload. A row without a node belongs to every node.
    by_node: BTreeMap<Option<&'a str>, Vec<(usize, &'a Workload)>>,
}

impl<'a> Fleet<'a> {
    pub(super) fn new(table: &'a Table) -> Self {
        let mut rows: BTreeMap<(&str, &str), Vec<&Placement>> = BTreeMap::new();
        for row in &table.endpoints {
            let workload = &row.endpoint.workload;
            rows.entry((workload.tenant.as_str(), workload.id.as_str())).or_default().push(row);
        }

        let by_name = rows.keys().copied().zip(0..).collect();
        let replicas: Vec<_> = rows.into_values().collect();

        let mut by_label = BTreeMap::<_, Vec<_>>::new();
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (index, rows) in replicas.iter().enumerate() {
            for &row in rows {
                let workload = &row.endpoint.workload;
                by_node.entry(row.node.as_deref()).or_default().push((index, workload));
                for (name, value) in &workload.labels {
                    by_label.entry((workload.tenant.as_str(), name.as_str(), value.as_str())).or_default().push(index);
                }
            }
        }

        for members in by_label.values_mut() {
            members.dedup();
        }
        Self { replicas, by_name, by_label, by_node }
    }

    /// Returns one replica, for the attributes that all of them share: tenant, name and SPIFFE ID.
    pub(super) fn workload(&self, index: usize) -> &'a Workload {
        &self.replicas[index][0].endpoint.workload
    }

    pub(super) fn replicas(&self, index: usize) -> impl Iterator<Item = &'a Workload> {
        self.replicas[index].iter().map(|row| &row.endpoint.workload)
    }

    /// Returns the port called `name` of each replica that has one.
    pub(super) fn ports(&self, index: usize, name: &str) -> impl Iterator<Item = &'a Port> {
        self.replicas(index).filter_map(move |replica| replica.port(name))
    }

    pub(super) fn find(&self, tenant: &'a str, name: &'a str) -> Option<usize> {
        self.by_name.get(&(tenant, name)).copied()
    }

    /// Returns the workloads of `tenant` of which one replica has all of `labels`.
    pub(super) fn select(&self, tenant: &'a str, labels: &'a BTreeMap<String, String>) -> Vec<usize> {
        let has_labels =
            |replica: &Workload| labels.iter().all(|(name, value)| replica.labels.get(name) == Some(value));
        // Start from the rarest label and filter by the others.
        let keys = labels.iter().map(|(name, value)| (tenant, name.as_str(), value.as_str()));
        let candidates = keys.map(|key| self.by_label.get(&key).map_or(&[][..], Vec::as_slice));
        let rarest = candidates.min_by_key(|workloads| workloads.len()).unwrap_or_default();
        rarest.iter().copied().filter(|index| self.replicas(*index).any(has_labels)).collect()
    }

    /// Returns the names of the workloads of `tenant`.
    pub(super) fn names(&self, tenant: &'a str) -> impl Iterator<Item = &'a str> {
        let keys = self.by_name.range((tenant, "")..).map(|(key, _)| *key);
        keys.take_while(move |(own, _)| *own == tenant).map(|(_, name)| name)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &'a str> {
        self.by_node.keys().flatten().copied()
    }

    /// Returns the replicas on `node`, by workload.
    pub(super) fn on_node(&self, node: &str) -> BTreeMap<usize, Vec<&'a Workload>> {
        let mut local: BTreeMap<usize, Vec<&Workload>> = BTreeMap::new();
        let own = self.by_node.iter().filter(|(name, _)| name.is_none_or(|name| name == node));
        for &(index, replica) in own.flat_map(|(_, rows)| rows) {
            local.entry(index).or_default().push(replica);
        }
        local
    }
}
