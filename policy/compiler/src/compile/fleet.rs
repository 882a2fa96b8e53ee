//! Indexes the workload table by workload, label and node.

use std::collections::{BTreeMap, HashMap};

use nova_model::{Port, Table, Workload};

/// The workloads of a table, identified by their index in the order of tenant and name.
#[derive(Default)]
pub(super) struct Fleet {
    pub(super) trust_domain: String,
    /// The rows of each workload. None of the lists is empty.
    replicas: Vec<Vec<Replica>>,
    /// Workloads by [`label_key`].
    by_label: HashMap<String, Vec<usize>>,
    /// The indices of the workload and the replica of each row, by node. A row without a node belongs to every node.
    by_node: BTreeMap<Option<String>, Vec<(usize, usize)>>,
}

struct Replica {
    workload: Workload,
    node: Option<String>,
}

impl Fleet {
    pub(super) fn new(table: &Table) -> Self {
        let mut rows: BTreeMap<(&str, &str), Vec<Replica>> = BTreeMap::new();
        for row in &table.endpoints {
            let workload = &row.endpoint.workload;
            let replicas = rows.entry(key(workload)).or_insert_with(|| Vec::with_capacity(1));
            replicas.push(Replica { workload: workload.clone(), node: row.node.clone() });
        }
        let replicas: Vec<_> = rows.into_values().collect();

        let mut by_label = HashMap::<_, Vec<_>>::new();
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (index, rows) in replicas.iter().enumerate() {
            for (row, Replica { workload, node }) in rows.iter().enumerate() {
                by_node.entry(node.clone()).or_default().push((index, row));
                for (name, value) in &workload.labels {
                    by_label.entry(label_key(workload.tenant.as_str(), name, value)).or_default().push(index);
                }
            }
        }

        for members in by_label.values_mut() {
            members.dedup();
        }
        Self { trust_domain: table.trust_domain.clone(), replicas, by_label, by_node }
    }

    /// Returns one replica, for the attributes that all of them share: tenant, name and SPIFFE ID.
    pub(super) fn workload(&self, index: usize) -> &Workload {
        &self.replicas[index][0].workload
    }

    pub(super) fn replicas(&self, index: usize) -> impl Iterator<Item = &Workload> {
        self.replicas[index].iter().map(|replica| &replica.workload)
    }

    /// Returns the node of each replica.
    pub(super) fn nodes_of(&self, index: usize) -> impl Iterator<Item = Option<&str>> {
        self.replicas[index].iter().map(|replica| replica.node.as_deref())
    }

    /// Returns the port called `name` of each replica that has one.
    pub(super) fn ports<'a>(&'a self, index: usize, name: &str) -> impl Iterator<Item = &'a Port> {
        self.replicas(index).filter_map(move |replica| replica.port(name))
    }

    pub(super) fn find(&self, tenant: &str, name: &str) -> Option<usize> {
        self.replicas.binary_search_by(|rows| key(&rows[0].workload).cmp(&(tenant, name))).ok()
    }

    /// Returns the workloads of `tenant` of which one replica has all of `labels`.
    pub(super) fn select(&self, tenant: &str, labels: &BTreeMap<String, String>) -> Vec<usize> {
        let has_labels =
            |replica: &Workload| labels.iter().all(|(name, value)| replica.labels.get(name) == Some(value));
        // Start from the rarest label and filter by the others.
        let keys = labels.iter().map(|(name, value)| label_key(tenant, name, value));
        let candidates = keys.map(|key| self.by_label.get(&key).map_or(&[][..], Vec::as_slice));
        let rarest = candidates.min_by_key(|workloads| workloads.len()).unwrap_or_default();
        rarest.iter().copied().filter(|index| self.replicas(*index).any(has_labels)).collect()
    }

    /// Returns the names of the workloads of `tenant`.
    pub(super) fn names<'a>(&'a self, tenant: &str) -> impl Iterator<Item = &'a str> {
        let first = self.replicas.partition_point(|rows| rows[0].workload.tenant.as_str() < tenant);
        let keys = self.replicas[first..].iter().map(|rows| key(&rows[0].workload));
        keys.take_while(move |(own, _)| *own == tenant).map(|(_, name)| name)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &str> {
        self.by_node.keys().filter_map(Option::as_deref)
    }

    /// Returns the replicas on `node`, by workload.
    pub(super) fn on_node(&self, node: &str) -> BTreeMap<usize, Vec<&Workload>> {
        let mut local: BTreeMap<usize, Vec<&Workload>> = BTreeMap::new();
        for (index, replica) in self.rows(None).chain(self.rows(Some(node))) {
            local.entry(index).or_default().push(replica);
        }
        local
    }

    /// Returns the nodes that have other rows in `next`.
    pub(super) fn changed_nodes<'a>(&'a self, next: &'a Self) -> impl Iterator<Item = Option<&'a str>> {
        let added = next.by_node.keys().filter(|node| !self.by_node.contains_key(node));
        let nodes = self.by_node.keys().chain(added).map(Option::as_deref);
        nodes.filter(|node| self.rows(*node).map(|(_, row)| row).ne(next.rows(*node).map(|(_, row)| row)))
    }

    /// Returns the index in `next` of each workload that differs only in the number and the nodes of its replicas.
    pub(super) fn unchanged_workloads(&self, next: &Self) -> Vec<Option<usize>> {
        let find = |index| {
            let (tenant, name) = key(self.workload(index));
            next.find(tenant, name).filter(|other| self.variants(index) == next.variants(*other))
        };
        (0..self.replicas.len()).map(find).collect()
    }

    fn variants(&self, index: usize) -> Vec<&Workload> {
        let mut variants: Vec<_> = self.replicas(index).collect();
        variants.dedup();
        variants
    }

    fn rows<'a>(&'a self, node: Option<&str>) -> impl Iterator<Item = (usize, &'a Workload)> {
        let rows = self.by_node.get(&node.map(str::to_owned)).into_iter().flatten();
        rows.map(|&(index, row)| (index, &self.replicas[index][row].workload))
    }
}

fn key(workload: &Workload) -> (&str, &str) {
    (workload.tenant.as_str(), workload.id.as_str())
}

fn label_key(tenant: &str, name: &str, value: &str) -> String {
    [tenant, name, value].join(" ")
}
