//! The pods of all nodes, from their PodInventories. Sans-io.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kube::ResourceExt;
use kube::runtime::watcher::Event;
use nova_kube_api::inventory::{ListedPod, PodInventory};
use nova_proto::control as proto;

/// Maximum size of the labels of one namespace's pods. Further pods match only selectors without labels.
const MAX_NAMESPACE_LABEL_BYTES: usize = 1 << 20;

/// The known pods, and those that have changed since they were last published.
#[derive(Default)]
pub(super) struct Pods {
    by_uid: HashMap<String, ListedPod>,
    by_node: HashMap<String, BTreeSet<String>>,
    /// The address and UID of each pod. Several pods can have one address.
    by_ip: BTreeSet<(String, String)>,
    namespaces: HashMap<String, NamespaceTotals>,
    /// The nodes that a relist in progress has not returned yet.
    unlisted: BTreeSet<String>,
    changed: BTreeSet<String>,
    pub(super) is_synced: bool,
}

#[derive(Default, PartialEq)]
struct NamespaceTotals {
    nova_pods: usize,
    label_bytes: usize,
}

impl Pods {
    /// Applies a watch event, and returns the namespaces whose Services may have changed.
    pub(super) fn apply(&mut self, event: Event<PodInventory>) -> BTreeSet<String> {
        let mut affected = BTreeSet::new();
        match event {
            Event::Init => self.unlisted = self.by_node.keys().cloned().collect(),
            Event::Apply(inventory) | Event::InitApply(inventory) => {
                self.replace(&inventory.name_any(), inventory.spec.pods, &mut affected);
            }
            Event::Delete(inventory) => self.replace(&inventory.name_any(), Vec::new(), &mut affected),
            Event::InitDone => {
                for node in std::mem::take(&mut self.unlisted) {
                    self.replace(&node, Vec::new(), &mut affected);
                }
                self.is_synced = true;
            }
        }

        affected
    }

    pub(super) fn get(&self, uid: &str) -> Option<&ListedPod> {
        self.by_uid.get(uid)
    }

    /// Returns the pod of `namespace` that has the address `ip`, and prefers one in nova.
    pub(super) fn at(&self, namespace: &str, ip: &str) -> Option<&ListedPod> {
        let claims = self.by_ip.range((ip.to_owned(), String::new())..).take_while(|(own, _)| own == ip);
        let pods = claims.filter_map(|(_, uid)| self.get(uid));
        pods.filter(|pod| pod.namespace == namespace).max_by_key(|pod| pod.is_nova())
    }

    pub(super) fn has_nova_pods(&self, namespace: &str) -> bool {
        self.namespaces.get(namespace).is_some_and(|totals| totals.nova_pods > 0)
    }

    /// Returns the pods that have changed, with `None` for a removed one.
    pub(super) fn take_changes(&mut self) -> BTreeMap<String, Option<proto::Pod>> {
        let mut changes = BTreeMap::new();
        for uid in std::mem::take(&mut self.changed) {
            let pod = self.get(&uid).filter(|pod| !pod.host_network).cloned();
            changes.insert(uid, pod.map(to_message));
        }
        changes
    }

    fn replace(&mut self, node: &str, pods: Vec<ListedPod>, affected: &mut BTreeSet<String>) {
        self.unlisted.remove(node);

        let uids: BTreeSet<_> = pods.iter().map(|pod| pod.uid.clone()).collect();
        for uid in self.by_node.remove(node).unwrap_or_default().difference(&uids) {
            self.remove(uid, affected);
        }
        if !uids.is_empty() {
            self.by_node.insert(node.to_owned(), uids);
        }

        for pod in pods {
            if self.get(&pod.uid) != Some(&pod) {
                self.remove(&pod.uid, affected);
                self.insert(pod, affected);
            }
        }
    }

    fn insert(&mut self, mut pod: ListedPod, affected: &mut BTreeSet<String>) {
        let totals = self.namespaces.entry(pod.namespace.clone()).or_default();
        if totals.label_bytes + label_bytes(&pod) > MAX_NAMESPACE_LABEL_BYTES {
            tracing::warn!("ignoring the labels of a pod in {}: its pods have too many; remove some", pod.namespace);
            pod.labels.clear();
        }

        totals.label_bytes += label_bytes(&pod);
        totals.nova_pods += usize::from(pod.is_nova());

        affected.insert(pod.namespace.clone());
        self.by_ip.extend(pod.ips.iter().map(|ip| (ip.clone(), pod.uid.clone())));
        self.changed.insert(pod.uid.clone());
        self.by_uid.insert(pod.uid.clone(), pod);
    }

    fn remove(&mut self, uid: &str, affected: &mut BTreeSet<String>) {
        let Some(pod) = self.by_uid.remove(uid) else { return };
        affected.insert(pod.namespace.clone());
        for ip in &pod.ips {
            self.by_ip.remove(&(ip.clone(), pod.uid.clone()));
        }

        let mut totals = self.namespaces.remove(&pod.namespace).unwrap_or_default();
        totals.label_bytes -= label_bytes(&pod);
        totals.nova_pods -= usize::from(pod.is_nova());
        if totals != NamespaceTotals::default() {
            self.namespaces.insert(pod.namespace, totals);
        }
        self.changed.insert(pod.uid);
    }
}

fn label_bytes(pod: &ListedPod) -> usize {
    pod.labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}

fn to_message(pod: ListedPod) -> proto::Pod {
    let ListedPod { uid, namespace, workload, ips, labels, dns_name, trusted_headers, host_network: _ } = pod;
    let labels = labels.into_iter().collect();
    proto::Pod { uid, tenant: namespace, workload_id: workload, ips, labels, dns_name, trusted_headers, ready: None }
}
