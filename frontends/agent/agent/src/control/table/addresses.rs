//! Publishes the address table: the pods of all nodes, and a cluster's Services. Also the node's own addresses.
//!
//! A session has one address update in flight, and gets the next when its supervisor has applied that. Changes wait as
//! a set of keys. A table of any size therefore neither fills the session's queue nor delays its endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;

use nova_model::{ListedPods, PodAddresses};
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{AddressUpdate, ClusterDomains, Endpoint, NodeAddresses, Pod, Service};
use nova_proto::ids::SpiffeId;
use prost::Message;

use super::{EndpointTable, Inner, SessionId};
use crate::lock;

/// An update is full once it has this many entries or bytes. A supervisor applies it in a few milliseconds.
const MAX_PART_ENTRIES: usize = 1000;
const MAX_PART_BYTES: usize = 256 * 1024;

/// Changed Services by name, and changed pods by UID. `None` removes one.
#[derive(Debug, Default, PartialEq)]
pub struct ServiceChanges {
    /// The Services.
    pub services: BTreeMap<String, Option<Service>>,
    /// The pods of all nodes.
    pub pods: BTreeMap<String, Option<Pod>>,
}

/// The entries that come from the workload table or the cluster. This node's endpoints are added when they are sent.
#[derive(Debug, Default)]
pub(super) struct AddressTable {
    entries: BTreeMap<Key, Entry>,
    pub(super) cluster: Option<ClusterDomains>,
    /// No table is sent before all sources are read, since it would replace that of the running supervisors.
    is_loaded: bool,
    has_services: bool,
}

/// What one session has yet to receive.
#[derive(Debug, Default)]
pub(super) struct AddressFeed {
    progress: Progress,
    /// The changes that are being sent. Later ones wait in `changed`, so that no key can starve another.
    batch: BTreeSet<Key>,
    changed: BTreeSet<Key>,
    /// The revision of the update that the supervisor has not applied yet.
    in_flight: Option<u64>,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    NotStarted,
    /// The entries from this bound on have not been sent.
    Sending(Bound<Key>),
    Complete,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Pod(String),
    Service(String),
}

#[derive(Debug, Clone, PartialEq)]
enum Entry {
    Pod(Pod),
    Service(Service),
}

/// An update that is being filled.
#[derive(Default)]
struct Part {
    update: AddressUpdate,
    entries: usize,
    bytes: usize,
}

impl EndpointTable {
    /// Starts to send the address table, unless [`Self::expect_services`] holds it back.
    pub fn publish_addresses(&self) {
        let mut inner = lock(&self.inner);
        inner.addresses.is_loaded = true;
        inner.send_addresses();
    }

    /// Announces the cluster's domains, and holds the address table back until [`Self::update_services`] is called.
    pub fn expect_services(&self, domains: ClusterDomains) {
        let mut inner = lock(&self.inner);
        inner.addresses.cluster = Some(domains);

        // An adopted supervisor may have connected already.
        let connected: BTreeSet<_> = inner.sessions.values().map(|session| session.key.clone()).collect();
        for key in &connected {
            inner.publish_slot_count(key);
        }
    }

    /// Sets the pods of the workload table, and publishes the difference.
    pub(crate) fn set_listed_pods(&self, pods: &ListedPods) {
        let mut changes = BTreeMap::new();
        for (uid, pod) in pods {
            changes.insert(Key::Pod(uid.to_string()), Some(Entry::Pod(listed_pod(uid.as_str(), pod))));
        }

        let mut inner = lock(&self.inner);
        for key in inner.addresses.entries.keys() {
            changes.entry(key.clone()).or_default();
        }
        inner.change_addresses(changes);
    }

    /// Applies `changes`, and publishes the difference.
    ///
    /// The first call must list all Services, because it replaces those that supervisors have from a previous agent.
    pub fn update_services(&self, changes: ServiceChanges) {
        let pods = changes.pods.into_iter().map(|(uid, pod)| (Key::Pod(uid), pod.map(Entry::Pod)));
        let services = changes.services.into_iter();
        let services = services.map(|(name, service)| (Key::Service(name), service.map(Entry::Service)));

        let mut inner = lock(&self.inner);
        inner.addresses.has_services = true;
        inner.change_addresses(pods.chain(services));
    }

    /// Returns whether a supervisor that connects now receives the Services.
    pub fn has_services(&self) -> bool {
        lock(&self.inner).addresses.has_services
    }

    /// Sets the addresses that the supervisors' SSRF guard treats as local.
    pub fn set_node_addresses(&self, addresses: &BTreeSet<IpAddr>) {
        let addresses = NodeAddresses { addresses: addresses.iter().map(ToString::to_string).collect() };
        let mut inner = lock(&self.inner);
        if inner.node_addresses.as_ref() == Some(&addresses) {
            return;
        }

        inner.node_addresses = Some(addresses.clone());
        inner.revision += 1;
        inner.publish(|_| Some(Op::NodeAddresses(addresses.clone())));
        drop(inner);
        self.notify();
    }
}

impl Inner {
    /// Publishes the addresses of one of this node's pods, if they differ from those of its `previous` endpoint.
    pub(super) fn announce(&mut self, pod_uid: &str, previous: Option<&Endpoint>) {
        if previous.and_then(local_pod) != self.endpoints.get(pod_uid).and_then(local_pod) {
            self.mark_changed(&Key::Pod(pod_uid.to_owned()));
            self.send_addresses();
        }
    }

    /// Sends a session its next update, if it has applied the previous one with `revision`.
    pub(super) fn continue_addresses(&mut self, id: SessionId, revision: u64) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.addresses.in_flight.take_if(|sent| *sent <= revision);
        }
        self.send_addresses();
    }

    /// Sends the next update to each session that has none in flight.
    pub(super) fn send_addresses(&mut self) {
        if !self.addresses.is_complete() {
            return;
        }

        let revision = self.revision + 1;
        let mut updates = BTreeMap::new();
        for session in self.sessions.values_mut().filter(|session| session.addresses.is_due()) {
            updates.insert(session.key.clone(), session.addresses.next_part(&self.addresses, &self.endpoints));
            session.addresses.in_flight = Some(revision);
        }

        if !updates.is_empty() {
            self.revision = revision;
            self.publish(|session| updates.get(&session.key).cloned().map(Op::Addresses));
        }
    }

    fn change_addresses(&mut self, changes: impl IntoIterator<Item = (Key, Option<Entry>)>) {
        for (key, entry) in changes {
            if self.addresses.entries.get(&key) == entry.as_ref() {
                continue;
            }

            self.mark_changed(&key);
            match entry {
                Some(entry) => self.addresses.entries.insert(key, entry),
                None => self.addresses.entries.remove(&key),
            };
        }

        self.send_addresses();
    }

    fn mark_changed(&mut self, key: &Key) {
        let max_changes = self.addresses.entries.len() + self.endpoints.len() + MAX_PART_ENTRIES;
        for session in self.sessions.values_mut() {
            session.addresses.mark_changed(key, max_changes);
        }
    }
}

impl AddressTable {
    fn is_complete(&self) -> bool {
        self.is_loaded && (self.cluster.is_none() || self.has_services)
    }

    /// Returns the entry to send. An endpoint of this node is certain, so no listed entry can hide its addresses.
    fn get(&self, key: &Key, endpoints: &BTreeMap<String, Endpoint>) -> Option<Entry> {
        let listed = self.entries.get(key).cloned();
        let Key::Pod(uid) = key else { return listed };
        let Some(local) = endpoints.get(uid).and_then(local_pod) else { return listed };

        match listed {
            Some(Entry::Pod(mut pod)) if pod.tenant == local.tenant && pod.workload_id == local.workload_id => {
                pod.ips.retain(|ip| !local.ips.contains(ip));
                pod.ips.extend(local.ips);
                Some(Entry::Pod(pod))
            }
            _ => Some(Entry::Pod(local)),
        }
    }
}

impl AddressFeed {
    fn is_due(&self) -> bool {
        let has_changes = !self.batch.is_empty() || !self.changed.is_empty();
        self.in_flight.is_none() && (self.progress != Progress::Complete || has_changes)
    }

    fn mark_changed(&mut self, key: &Key, max_changes: usize) {
        if self.progress == Progress::NotStarted {
            return;
        }

        self.changed.insert(key.clone());
        if self.changed.len() > max_changes {
            // The supervisor has stalled, and the whole table is smaller than what it has missed.
            *self = Self { in_flight: self.in_flight, ..Self::default() };
        }
    }

    fn next_part(&mut self, table: &AddressTable, endpoints: &BTreeMap<String, Endpoint>) -> AddressUpdate {
        let mut part = Part::default();
        if self.progress == Progress::NotStarted {
            part.update.begins_table = true;
            let unlisted = endpoints.keys().cloned().map(Key::Pod).filter(|key| !table.entries.contains_key(key));
            self.batch = unlisted.collect();
            self.progress = Progress::Sending(Bound::Unbounded);
        }

        // Changes follow the whole table, so that no rate of them can keep it from ending.
        if self.progress == Progress::Complete && self.batch.is_empty() {
            self.batch = std::mem::take(&mut self.changed);
        }
        while !part.is_full()
            && let Some(key) = self.batch.pop_first()
        {
            part.push(&key, table.get(&key, endpoints));
        }

        let Progress::Sending(from) = &mut self.progress else { return part.update };
        for (key, _) in table.entries.range((from.clone(), Bound::Unbounded)) {
            if part.is_full() {
                *from = Bound::Included(key.clone());
                return part.update;
            }
            part.push(key, table.get(key, endpoints));
        }

        if self.batch.is_empty() {
            part.update.ends_table = true;
            self.progress = Progress::Complete;
        }
        part.update
    }
}

impl Part {
    fn is_full(&self) -> bool {
        self.entries >= MAX_PART_ENTRIES || self.bytes >= MAX_PART_BYTES
    }

    fn push(&mut self, key: &Key, entry: Option<Entry>) {
        self.entries += 1;
        match (entry, key) {
            (Some(Entry::Pod(pod)), _) => {
                self.bytes += pod.encoded_len();
                self.update.upsert_pods.push(pod);
            }
            (Some(Entry::Service(service)), _) => {
                self.bytes += service.encoded_len();
                self.update.upsert_services.push(service);
            }
            (None, Key::Pod(uid)) => self.update.remove_pods.push(uid.clone()),
            (None, Key::Service(name)) => self.update.remove_services.push(name.clone()),
        }
    }
}

fn listed_pod(uid: &str, PodAddresses { workload, ips, is_ready }: &PodAddresses) -> Pod {
    Pod {
        uid: uid.to_owned(),
        tenant: workload.tenant.to_string(),
        workload_id: workload.name.to_string(),
        ips: ips.iter().map(ToString::to_string).collect(),
        ready: *is_ready,
        ..Pod::default()
    }
}

/// Returns the entry by which the node's other supervisors know an endpoint.
fn local_pod(endpoint: &Endpoint) -> Option<Pod> {
    let spiffe_id = SpiffeId::new(endpoint.spiffe_id.as_str()).ok()?;
    let tenant = nova_model::tenant_of(&spiffe_id, &endpoint.workload_id.parse().ok()?)?;

    Some(Pod {
        uid: endpoint.pod_uid.clone(),
        tenant: tenant.to_string(),
        workload_id: endpoint.workload_id.clone(),
        ips: std::iter::once(&endpoint.workload_ip).chain(&endpoint.additional_ips).cloned().collect(),
        ..Pod::default()
    })
}

#[cfg(test)]
mod tests {
    use nova_proto::control::{EndpointUpdate, Hello};
    use tokio::sync::mpsc;

    use super::*;

    /// A supervisor's side of a session.
    struct Supervisor {
        id: SessionId,
        updates: mpsc::Receiver<EndpointUpdate>,
        /// The addresses of each pod, in the table that serves.
        pods: BTreeMap<String, Vec<String>>,
        incomplete: Option<BTreeMap<String, Vec<String>>>,
    }

    impl Supervisor {
        fn join(table: &EndpointTable, dedicated: &str) -> Self {
            let (id, updates) = table.join(Hello { dedicated_workload: dedicated.into(), ..Hello::default() });
            Self { id, updates, pods: BTreeMap::new(), incomplete: None }
        }

        /// Applies and acknowledges the next update.
        fn step(&mut self, table: &EndpointTable) -> Option<Op> {
            let EndpointUpdate { op, revision, .. } = self.updates.try_recv().ok()?;
            if let Some(Op::Addresses(update)) = &op {
                self.apply(update);
            }

            table.record_applied(self.id, revision);
            op
        }

        fn apply(&mut self, update: &AddressUpdate) {
            if update.begins_table {
                self.incomplete = Some(BTreeMap::new());
            }

            let pods = self.incomplete.as_mut().unwrap_or(&mut self.pods);
            pods.retain(|uid, _| !update.remove_pods.contains(uid));
            pods.extend(update.upsert_pods.iter().map(|pod| (pod.uid.clone(), pod.ips.clone())));

            if update.ends_table {
                self.pods = self.incomplete.take().unwrap();
            }
        }

        fn catch_up(&mut self, table: &EndpointTable) -> Vec<Op> {
            std::iter::from_fn(|| self.step(table)).collect()
        }
    }

    fn set_pods(table: &EndpointTable, numbers: impl IntoIterator<Item = u32>, ip: Option<&str>) {
        let entry = |number| {
            let uid = format!("p{number:05}");
            let pod = ip.map(|ip| Pod { uid: uid.clone(), ips: vec![ip.to_owned()], ..Pod::default() });
            (uid, pod)
        };
        let changes = ServiceChanges { pods: numbers.into_iter().map(entry).collect(), services: BTreeMap::new() };
        table.update_services(changes);
    }

    fn table_of(pods: u32) -> EndpointTable {
        let table = EndpointTable::new(1);
        set_pods(&table, 0..pods, Some("10.0.0.1"));
        table.publish_addresses();
        table
    }

    fn endpoint(uid: &str, ip: &str) -> Endpoint {
        Endpoint {
            pod_uid: uid.into(),
            workload_id: "w".into(),
            spiffe_id: "spiffe://dev.invalid/t/t/w/w".into(),
            workload_ip: ip.into(),
            ..Endpoint::default()
        }
    }

    #[test]
    fn endpoint_overtakes_table() {
        let table = table_of(5000);
        let mut supervisor = Supervisor::join(&table, "");
        table.upsert(endpoint("new", "10.0.0.2"));

        let ops = supervisor.catch_up(&table);
        assert!(matches!(ops[..3], [Op::Snapshot(_), Op::Addresses(_), Op::Upsert(_)]));
        assert_eq!((ops.len(), supervisor.pods.len()), (8, 5001));
    }

    #[test]
    fn bounds_bytes_of_part() {
        let table = EndpointTable::new(1);
        let service = Service { cluster_ips: vec!["10.0.0.1".into(); 10_000], ..Service::default() };
        let services = (0..20).map(|number| (format!("t/s{number}"), Some(service.clone()))).collect();
        table.update_services(ServiceChanges { services, pods: BTreeMap::new() });
        table.publish_addresses();

        let ops = Supervisor::join(&table, "").catch_up(&table);
        let largest = ops.iter().map(Op::encoded_len).max().unwrap();
        assert!((MAX_PART_BYTES..2 * MAX_PART_BYTES).contains(&largest), "{largest}");
    }

    #[test]
    fn includes_changes_between_parts() {
        let table = table_of(3000);
        let mut supervisor = Supervisor::join(&table, "");
        supervisor.step(&table);
        supervisor.step(&table);

        set_pods(&table, [1, 2998], None);
        set_pods(&table, [2, 2999, 3000], Some("10.0.0.2"));
        supervisor.catch_up(&table);

        let mut late = Supervisor::join(&table, "t/late");
        late.catch_up(&table);
        assert_eq!(supervisor.pods.len(), 2999);
        assert_eq!(supervisor.pods, late.pods);
    }

    #[test]
    fn churn_starves_nothing() {
        let table = table_of(3000);
        let mut supervisor = Supervisor::join(&table, "");

        for round in 0..20 {
            if round == 10 {
                assert_eq!(supervisor.pods.len(), 3000, "the table has ended");
                set_pods(&table, [2999], None);
            }

            set_pods(&table, 0..1500, Some(&format!("10.0.1.{round}")));
            supervisor.step(&table);
        }
        assert!(!supervisor.pods.contains_key("p02999"));
    }

    #[test]
    fn sends_only_changes_after_table() {
        let table = table_of(3000);
        let mut supervisor = Supervisor::join(&table, "");
        supervisor.catch_up(&table);

        set_pods(&table, 0..3000, Some("10.0.0.1"));
        set_pods(&table, [7], None);
        let _peer = table.join(Hello { slot: 1, ..Hello::default() });

        let removal = AddressUpdate { remove_pods: vec!["p00007".into()], ..AddressUpdate::default() };
        let ops = supervisor.catch_up(&table);
        assert!(matches!(&ops[..], [Op::Addresses(update), Op::Snapshot(_)] if *update == removal), "{ops:?}");
    }

    #[test]
    fn resends_table_to_stalled_supervisor() {
        let table = table_of(10);
        let mut supervisor = Supervisor::join(&table, "");
        for number in 10..5000 {
            set_pods(&table, [number], Some("10.0.0.2"));
            set_pods(&table, [number - 10], None);
        }

        assert_eq!(supervisor.catch_up(&table).len(), 3);
        assert_eq!(supervisor.pods.len(), 10);
        assert!(supervisor.pods.contains_key("p04999"));
    }

    #[test]
    fn withholds_table_until_services_are_known() {
        let table = EndpointTable::new(1);
        let mut supervisor = Supervisor::join(&table, "");
        table.expect_services(ClusterDomains::default());
        table.publish_addresses();

        let ops = supervisor.catch_up(&table);
        assert!(matches!(&ops[..], [Op::Snapshot(_), Op::Snapshot(snapshot)] if snapshot.cluster.is_some()), "{ops:?}");

        set_pods(&table, [0], Some("10.0.0.1"));
        supervisor.catch_up(&table);
        assert_eq!(supervisor.pods.len(), 1);
    }

    #[test]
    fn announces_pods_of_other_supervisors() {
        let table = table_of(1);
        let mut dedicated = Supervisor::join(&table, "t/other");
        dedicated.catch_up(&table);

        // The listed entry with this UID is not that of a workload.
        table.upsert(endpoint("p00000", "10.0.0.2"));
        dedicated.catch_up(&table);
        assert_eq!(dedicated.pods["p00000"], ["10.0.0.2"]);

        table.remove("p00000", 0);
        dedicated.catch_up(&table);
        assert_eq!(dedicated.pods["p00000"], ["10.0.0.1"]);
    }
}
