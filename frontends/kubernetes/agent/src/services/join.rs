//! Joins Services, EndpointSlices and PodInventories into the supervisors' Services. Sans-io.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use nova_agent::control::table::ServiceChanges;
use nova_kube_api::inventory::{ListedPod, PodInventory};
use nova_proto::control as proto;
use prost::Message;

use super::pods::Pods;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Maximum addresses of one Service, which bounds its size on every node. Ready ones are preferred.
const MAX_ADDRESSES: usize = 5000;
/// Maximum encoded size of one namespace's Services, about 50,000 addresses, which every supervisor holds.
const MAX_NAMESPACE_BYTES: usize = 2 * 1024 * 1024;

/// The ports of the addresses in one EndpointSlice, by the name of the Service's port.
type TargetPorts = BTreeMap<String, u32>;

/// The trimmed objects, and the Services that have changed since they were last published.
#[derive(Default)]
pub(super) struct Join {
    services: Store<ServiceInfo>,
    slices: Store<Vec<Address>>,
    pods: Pods,
    /// The name of this node.
    node: String,
    /// The zone of this node, or empty.
    zone: String,
    changed: BTreeSet<String>,
    /// The encoded size of each published Service, and the total of each namespace.
    sizes: BTreeMap<String, usize>,
}

/// The objects of one kind, by the Service that they belong to and their own name.
#[derive(Default)]
struct Store<T> {
    objects: BTreeMap<(String, String), T>,
    /// The Service of each object, by namespace and name. A label decides it, so it can change.
    owners: BTreeMap<(String, String), String>,
    /// The objects that a relist in progress has not returned yet.
    unlisted: BTreeSet<(String, String)>,
    is_synced: bool,
}

#[derive(Default)]
struct ServiceInfo {
    cluster_ips: Vec<String>,
    external_name: String,
    has_selector: bool,
    ports: Vec<proto::ServicePort>,
    has_affinity: bool,
    /// Whether the cluster IP leads only to pods on the caller's node.
    is_node_local: bool,
}

struct Address {
    ip: String,
    hostname: Option<String>,
    pod_uid: Option<String>,
    ports: Arc<TargetPorts>,
    is_on_node: bool,
    /// The zones whose clients should use it, from the Service's `trafficDistribution`.
    zone_hints: Vec<String>,
    /// Whether this node's clients should use it. `None` if it has no hint for nodes.
    node_hint: Option<bool>,
    is_ready: bool,
    is_serving: bool,
}

/// The addresses of a Service that this node's clients may use.
#[derive(Clone, Copy)]
enum Topology<'a> {
    Cluster,
    /// `internalTrafficPolicy: Local`.
    Node,
    /// Those with a hint for this node.
    HintedNode,
    /// Those with a hint for this zone.
    HintedZone(&'a str),
}

/// An address of a Service, and its pod if the controller lists one in the Service's namespace.
struct Member<'a> {
    address: &'a Address,
    pod: Option<&'a ListedPod>,
}

impl Join {
    pub(super) fn new(node: &str) -> Self {
        Self { node: node.to_owned(), ..Self::default() }
    }

    pub(super) fn apply_service(&mut self, event: Event<Service>) {
        self.services.apply(event, &mut self.changed, |service| {
            let name = service.name_any();
            let spec = service.spec?;

            let cluster_ips: Vec<_> = spec.cluster_ips.into_iter().flatten().filter(|ip| ip != "None").collect();
            let external_name = match spec.type_.as_deref() {
                Some("ExternalName") => spec.external_name.unwrap_or_default(),
                _ => String::new(),
            };
            let info = ServiceInfo {
                has_selector: spec.selector.is_some_and(|selector| !selector.is_empty()),
                ports: spec.ports.into_iter().flatten().filter_map(to_port).collect(),
                has_affinity: spec.session_affinity.as_deref() == Some("ClientIP"),
                is_node_local: spec.internal_traffic_policy.as_deref() == Some("Local") && !cluster_ips.is_empty(),
                cluster_ips,
                external_name,
            };
            Some((name, info))
        });
    }

    pub(super) fn apply_slice(&mut self, event: Event<EndpointSlice>) {
        self.slices.apply(event, &mut self.changed, |slice| {
            if slice.address_type == "FQDN" {
                return None;
            }

            let service = slice.labels().get(SERVICE_LABEL)?.clone();
            let ports = slice.ports.into_iter().flatten();
            let ports = ports.filter_map(|port| Some((port.name.unwrap_or_default(), port.port?.try_into().ok()?)));
            let ports = Arc::new(ports.collect());

            let addresses = slice.endpoints.into_iter().filter_map(|it| Address::new(it, &ports, &self.node));
            Some((service, addresses.collect()))
        });
    }

    pub(super) fn apply_inventory(&mut self, event: Event<PodInventory>) {
        for namespace in self.pods.apply(event) {
            self.changed.extend(self.services.in_namespace(&namespace).cloned());
        }
    }

    pub(super) fn set_zone(&mut self, zone: &str) {
        if self.zone != zone {
            zone.clone_into(&mut self.zone);
            self.changed.extend(self.services.owners.values().cloned());
        }
    }

    /// Returns the Services and pods that have changed, or `None` before the first sync.
    pub(super) fn take_changes(&mut self) -> Option<ServiceChanges> {
        if !self.services.is_synced || !self.slices.is_synced || !self.pods.is_synced {
            return None;
        }

        let mut changes = ServiceChanges { pods: self.pods.take_changes(), ..ServiceChanges::default() };
        for name in std::mem::take(&mut self.changed) {
            let service = self.service(name.clone());
            let service = self.charge(&name, service);
            changes.services.insert(name, service);
        }
        Some(changes)
    }

    /// Counts the new version of a Service towards its namespace's limit. Returns `None` if it does not fit.
    fn charge(&mut self, name: &str, service: Option<proto::Service>) -> Option<proto::Service> {
        let namespace = name.split('/').next().unwrap_or_default();
        let old_total = self.sizes.remove(namespace).unwrap_or(0);
        let old_size = self.sizes.remove(name).unwrap_or(0);
        let others = old_total - old_size;

        let mut size = service.as_ref().map_or(0, Message::encoded_len);
        if others + size > MAX_NAMESPACE_BYTES {
            tracing::warn!("ignoring Service {name}: its namespace has too many Services and endpoints; delete some");
            size = 0;
        }

        if others + size > 0 {
            self.sizes.insert(namespace.to_owned(), others + size);
        }
        if size == 0 {
            return None;
        }

        self.sizes.insert(name.to_owned(), size);
        service
    }

    fn service(&self, name: String) -> Option<proto::Service> {
        let info = self.services.for_service(&name).next()?;
        let (namespace, _) = name.split_once('/')?;

        let addresses = self.slices.for_service(&name).flatten();
        let mut members: Vec<_> =
            addresses.map(|address| Member { address, pod: self.pod_of(address, namespace) }).collect();

        // The SSRF guard would refuse a direct call to the one on the caller's own node.
        let uses_host_network = |member: &Member<'_>| member.pod.is_some_and(|pod| pod.host_network);
        let is_on_hosts = !members.is_empty() && members.iter().all(uses_host_network);

        // A nova pod is listed seconds before it can be ready, so this is set before kube-proxy could forward to it.
        let may_have_nova_pods = info.has_selector && self.pods.has_nova_pods(namespace) && !is_on_hosts;
        if may_have_nova_pods {
            members.retain(|member| member.pod.is_some());
        }

        Some(proto::Service {
            name,
            cluster_ips: info.cluster_ips.clone(),
            external_name: info.external_name.clone(),
            backends: info.backends(members, &self.zone),
            ports: info.ports.clone(),
            bypass_cluster_ip: may_have_nova_pods,
            client_affinity: info.has_affinity,
        })
    }

    /// Returns the pod of an address. Its reference alone proves nothing, as anyone can write an EndpointSlice.
    fn pod_of(&self, address: &Address, namespace: &str) -> Option<&ListedPod> {
        let Some(uid) = &address.pod_uid else { return self.pods.at(namespace, &address.ip) };
        let pod = self.pods.get(uid).filter(|pod| pod.namespace == namespace)?;

        // Only nova pods are listed without an address, and mTLS verifies them.
        (pod.ips.is_empty() || pod.ips.contains(&address.ip)).then_some(pod)
    }
}

impl ServiceInfo {
    /// Groups the addresses by workload and target ports.
    fn backends(&self, mut members: Vec<Member<'_>>, zone: &str) -> Vec<proto::ServiceBackend> {
        let topology = self.topology(&members, zone);
        let is_eligible = |address: &Address| topology.includes(address);
        let is_ready = |member: &Member<'_>| member.address.is_ready && is_eligible(member.address);

        // An address can be in two slices while it moves between them.
        members.sort_by_key(|member| (&member.address.ip, !member.address.is_ready));
        members.dedup_by_key(|member| &member.address.ip);
        members.sort_by_key(|member| !is_ready(member));
        members.truncate(MAX_ADDRESSES);

        // As in kube-proxy, terminating pods that still serve are the last resort.
        let has_ready = members.first().is_some_and(is_ready);

        let mut backends = BTreeMap::new();
        for Member { address, pod } in members {
            let workload = pod.map_or("", |pod| &pod.workload);
            let Address { ip, hostname, ports, .. } = address;
            let backend = backends.entry((workload, ports)).or_insert_with(|| self.backend(workload, ports));
            backend.addresses.push(proto::ServiceAddress {
                ip: ip.clone(),
                hostname: hostname.clone().unwrap_or_else(|| ip.replace(['.', ':'], "-")),
                ready: is_eligible(address) && if has_ready { address.is_ready } else { address.is_serving },
                pod: pod.is_some_and(|pod| pod.ips.contains(ip)),
            });
        }

        backends.into_values().collect()
    }

    /// Follows kube-proxy (KEP-2433, KEP-3015): hints apply if every ready address has one, and one of them is for us.
    fn topology<'a>(&self, members: &[Member<'_>], zone: &'a str) -> Topology<'a> {
        if self.is_node_local {
            return Topology::Node;
        }

        // The name of a headless Service resolves to all its pods.
        if self.cluster_ips.is_empty() {
            return Topology::Cluster;
        }

        let ready = || members.iter().map(|member| member.address).filter(|address| address.is_ready);
        let has_address = |topology: Topology<'_>| ready().any(|address| topology.includes(address));

        if ready().all(|address| address.node_hint.is_some()) && has_address(Topology::HintedNode) {
            Topology::HintedNode
        } else if ready().all(|address| !address.zone_hints.is_empty()) && has_address(Topology::HintedZone(zone)) {
            Topology::HintedZone(zone)
        } else {
            Topology::Cluster
        }
    }

    fn backend(&self, workload: &str, targets: &TargetPorts) -> proto::ServiceBackend {
        let mut backend = proto::ServiceBackend { workload_id: workload.to_owned(), ..Default::default() };
        for port in &self.ports {
            let ports = if port.udp { &mut backend.udp_ports } else { &mut backend.ports };
            ports.extend(targets.get(&port.name).map(|target| (port.port, *target)));
        }
        backend
    }
}

impl Topology<'_> {
    fn includes(self, address: &Address) -> bool {
        match self {
            Self::Cluster => true,
            Self::Node => address.is_on_node,
            Self::HintedNode => address.node_hint == Some(true),
            Self::HintedZone(zone) => address.zone_hints.iter().any(|hint| hint == zone),
        }
    }
}

impl<T> Store<T> {
    /// Applies a watch event. `trim` returns the name of the object's Service, and the part of the object to keep.
    fn apply<K: ResourceExt>(
        &mut self,
        event: Event<K>,
        changed: &mut BTreeSet<String>,
        trim: impl FnOnce(K) -> Option<(String, T)>,
    ) {
        let key = |object: &K| (object.namespace().unwrap_or_default(), object.name_any());
        match event {
            Event::Init => self.unlisted = self.owners.keys().cloned().collect(),
            Event::Apply(object) | Event::InitApply(object) => {
                let key = key(&object);
                self.unlisted.remove(&key);
                self.remove(&key, changed);

                let Some((service, value)) = trim(object) else { return };
                let service = format!("{}/{service}", key.0);
                self.objects.insert((service.clone(), key.1.clone()), value);
                self.owners.insert(key, service.clone());
                changed.insert(service);
            }
            Event::Delete(object) => self.remove(&key(&object), changed),
            Event::InitDone => {
                for key in std::mem::take(&mut self.unlisted) {
                    self.remove(&key, changed);
                }
                self.is_synced = true;
            }
        }
    }

    /// Removes an object, and adds its Service to `changed`.
    fn remove(&mut self, key: &(String, String), changed: &mut BTreeSet<String>) {
        let Some(service) = self.owners.remove(key) else { return };
        self.objects.remove(&(service.clone(), key.1.clone()));
        changed.insert(service);
    }

    /// Returns the Service of each object in `namespace`.
    fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &String> {
        let owners = self.owners.range((namespace.to_owned(), String::new())..);
        owners.take_while(move |((own, _), _)| own == namespace).map(|(_, service)| service)
    }

    fn for_service(&self, service: &str) -> impl Iterator<Item = &T> {
        let objects = self.objects.range((service.to_owned(), String::new())..);
        objects.take_while(move |((own, _), _)| own == service).map(|(_, value)| value)
    }
}

impl Address {
    fn new(endpoint: Endpoint, ports: &Arc<TargetPorts>, node: &str) -> Option<Self> {
        let conditions = endpoint.conditions.unwrap_or_default();
        let is_ready = conditions.ready.unwrap_or(true);
        let pod = endpoint.target_ref.filter(|target| target.kind.as_deref() == Some("Pod"));

        let hints = endpoint.hints.unwrap_or_default();
        let for_nodes = hints.for_nodes.filter(|nodes| !nodes.is_empty());

        Some(Self {
            ip: endpoint.addresses.into_iter().next()?,
            hostname: endpoint.hostname,
            pod_uid: pod.and_then(|pod| pod.uid),
            ports: Arc::clone(ports),
            is_on_node: endpoint.node_name.as_deref() == Some(node),
            zone_hints: hints.for_zones.into_iter().flatten().map(|zone| zone.name).collect(),
            node_hint: for_nodes.map(|nodes| nodes.iter().any(|hint| hint.name == node)),
            is_ready,
            is_serving: conditions.serving.unwrap_or(is_ready),
        })
    }
}

fn to_port(port: ServicePort) -> Option<proto::ServicePort> {
    let udp = match port.protocol.as_deref() {
        None | Some("TCP") => false,
        Some("UDP") => true,
        Some(_) => return None,
    };
    Some(proto::ServicePort { name: port.name.unwrap_or_default(), port: port.port.try_into().ok()?, udp })
}
