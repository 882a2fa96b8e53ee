//! Indexes the workload table by workload, label and node.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use nova_engine::data::TenantEntry;
use nova_model::{Port, Protocol, Table, TenantSettings, Workload};
use nova_proto::ids::PodUid;

/// The workloads of a table, identified by their index in the order of tenant and name.
#[derive(Clone, Default)]
pub(super) struct Fleet {
    pub(super) trust_domain: String,
    pub(super) tenants: BTreeMap<String, TenantSettings>,
    /// See [`Table::lists_every_pod`].
    pub(super) lists_every_pod: bool,
    /// The rows of each workload. None of the lists is empty.
    replicas: Vec<Vec<Replica>>,
    /// Workloads by [`label_key`].
    by_label: HashMap<String, Vec<usize>>,
    /// The indices of the workload and the replica of each row, by node. A row without a node belongs to every node.
    by_node: BTreeMap<Option<String>, Vec<(usize, usize)>>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Replica {
    pub(super) workload: Arc<Workload>,
    pub(super) pod_uid: PodUid,
    pub(super) node: Option<String>,
}

impl Fleet {
    pub(super) fn new(table: &Table) -> Self {
        let mut rows = Vec::with_capacity(table.endpoints.len());
        for row in &table.endpoints {
            let workload = Arc::new(row.endpoint.workload.clone());
            rows.push(Replica { workload, pod_uid: row.endpoint.pod_uid.clone(), node: row.node.clone() });
        }

        let fleet = Self::with_replicas(table.trust_domain.clone(), table.tenants.clone(), rows);
        Self { lists_every_pod: table.lists_every_pod, ..fleet }
    }

    pub(super) fn with_replicas(
        trust_domain: String,
        tenants: BTreeMap<String, TenantSettings>,
        mut rows: Vec<Replica>,
    ) -> Self {
        rows.sort_by(|left, right| key(&left.workload).cmp(&key(&right.workload)));

        let mut replicas: Vec<Vec<Replica>> = Vec::new();
        for row in rows {
            match replicas.last_mut() {
                Some(last) if key(&last[0].workload) == key(&row.workload) => last.push(row),
                _ => replicas.push(vec![row]),
            }
        }

        let mut by_label = HashMap::<_, Vec<_>>::new();
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (index, rows) in replicas.iter().enumerate() {
            for (row, Replica { workload, node, .. }) in rows.iter().enumerate() {
                by_node.entry(node.clone()).or_default().push((index, row));
                for (name, value) in &workload.labels {
                    by_label.entry(label_key(workload.tenant.as_str(), name, value)).or_default().push(index);
                }
            }
        }

        for members in by_label.values_mut() {
            members.dedup();
        }
        Self { trust_domain, tenants, lists_every_pod: false, replicas, by_label, by_node }
    }

    /// Returns one replica, for the attributes that all of them share: tenant, name and SPIFFE ID.
    pub(super) fn workload(&self, index: usize) -> &Workload {
        &self.replicas[index][0].workload
    }

    pub(super) fn replicas(&self, index: usize) -> impl Iterator<Item = &Workload> {
        self.replicas[index].iter().map(|replica| &*replica.workload)
    }

    pub(super) fn pods(&self, index: usize) -> &[Replica] {
        &self.replicas[index]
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
        if labels.is_empty() {
            return self.in_tenant(tenant).collect();
        }

        // Start from the rarest label and filter by the others.
        let keys = labels.iter().map(|(name, value)| label_key(tenant, name, value));
        let candidates = keys.map(|key| self.by_label.get(&key).map_or(&[][..], Vec::as_slice));
        let rarest = candidates.min_by_key(|workloads| workloads.len()).unwrap_or_default();
        rarest
            .iter()
            .copied()
            .filter(|index| self.replicas(*index).any(|replica| has_labels(replica, labels)))
            .collect()
    }

    /// Returns the names of the workloads of `tenant`.
    pub(super) fn names<'a>(&'a self, tenant: &str) -> impl Iterator<Item = &'a str> {
        self.in_tenant(tenant).map(|index| self.workload(index).id.as_str())
    }

    pub(super) fn in_tenant(&self, tenant: &str) -> Range<usize> {
        let start = self.replicas.partition_point(|rows| rows[0].workload.tenant.as_str() < tenant);
        let end = self.replicas.partition_point(|rows| rows[0].workload.tenant.as_str() <= tenant);
        start..end
    }

    /// Returns what the tenant's nodes need to know about its settings, if it has any.
    pub(super) fn tenant_entry(&self, tenant: &str) -> Option<TenantEntry> {
        let settings = self.tenants.get(tenant).filter(|settings| **settings != TenantSettings::default())?;
        let mut entry =
            TenantEntry { audit: settings.audit, ceilings: settings.ceilings.as_slice().into(), ..Default::default() };
        if !settings.audit {
            return Some(entry);
        }

        for replica in self.in_tenant(tenant).flat_map(|index| self.replicas(index)) {
            for port in &replica.ports {
                let ports = entry.ports.entry(replica.id.to_string()).or_default();
                let protocol = ports.entry(port.port).or_insert(port.protocol);
                // Only an opaque stream suits replicas that disagree.
                if *protocol != port.protocol {
                    *protocol = Protocol::Tcp;
                }
            }
        }

        Some(entry)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &str> {
        self.by_node.keys().filter_map(Option::as_deref)
    }

    /// Returns the replicas on `node`, by workload.
    pub(super) fn on_node(&self, node: &str) -> BTreeMap<usize, Vec<&Replica>> {
        let mut local: BTreeMap<usize, Vec<&Replica>> = BTreeMap::new();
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

    fn rows<'a>(&'a self, node: Option<&str>) -> impl Iterator<Item = (usize, &'a Replica)> {
        let rows = self.by_node.get(&node.map(str::to_owned)).into_iter().flatten();
        rows.map(|&(index, row)| (index, &self.replicas[index][row]))
    }
}

pub(super) fn has_labels(replica: &Workload, labels: &BTreeMap<String, String>) -> bool {
    labels.iter().all(|(name, value)| replica.labels.get(name) == Some(value))
}

fn key(workload: &Workload) -> (&str, &str) {
    (workload.tenant.as_str(), workload.id.as_str())
}

fn label_key(tenant: &str, name: &str, value: &str) -> String {
    [tenant, name, value].join(" ")
}
