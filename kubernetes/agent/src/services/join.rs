//! Joins Services, EndpointSlices and the controller's backends into the supervisors' Services. Sans-io.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use nova_kube_api::node_config::ServiceBackend;
use nova_proto::control as proto;
use prost::Message;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Maximum addresses of one Service, which bounds its size on every node. Ready ones are preferred.
const MAX_ADDRESSES: usize = 5000;
/// Maximum encoded size of one namespace's Services, about 50,000 addresses. A snapshot must fit in 32 MiB.
const MAX_NAMESPACE_BYTES: usize = 2 * 1024 * 1024;

/// The backends of each Service in nova, by `NAMESPACE/NAME`.
type Backends = BTreeMap<String, Vec<ServiceBackend>>;

/// The trimmed objects, and the Services that have changed since they were last published.
#[derive(Default)]
pub(super) struct Join {
    services: Store<ServiceInfo>,
    slices: Store<Vec<Address>>,
    backends: Backends,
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
}

struct Address {
    ip: String,
    hostname: Option<String>,
    pod: Option<String>,
    is_ready: bool,
    is_serving: bool,
}

impl Join {
    pub(super) fn apply_service(&mut self, event: Event<Service>) {
        self.services.apply(event, &mut self.changed, |service| {
            let name = service.name_any();
            let spec = service.spec?;

            let cluster_ips = spec.cluster_ips.into_iter().flatten().filter(|ip| ip != "None").collect();
            let external_name = match spec.type_.as_deref() {
                Some("ExternalName") => spec.external_name.unwrap_or_default(),
                _ => String::new(),
            };
            let has_selector = spec.selector.is_some_and(|selector| !selector.is_empty());
            Some((name, ServiceInfo { cluster_ips, external_name, has_selector }))
        });
    }

    pub(super) fn apply_slice(&mut self, event: Event<EndpointSlice>) {
        self.slices.apply(event, &mut self.changed, |slice| {
            if slice.address_type == "FQDN" {
                return None;
            }

            let service = slice.labels().get(SERVICE_LABEL)?.clone();
            Some((service, slice.endpoints.into_iter().filter_map(Address::new).collect()))
        });
    }

    pub(super) fn set_backends(&mut self, backends: &Backends) {
        let names = backends.keys().chain(self.backends.keys());
        self.changed.extend(names.filter(|name| backends.get(*name) != self.backends.get(*name)).cloned());
        self.backends.clone_from(backends);
    }

    /// Returns the Services that have changed, with `None` for a deleted one. Returns `None` before the first sync.
    pub(super) fn take_changes(&mut self) -> Option<Vec<(String, Option<proto::Service>)>> {
        if !self.services.is_synced || !self.slices.is_synced {
            return None;
        }

        let mut changes = Vec::with_capacity(self.changed.len());
        for name in std::mem::take(&mut self.changed) {
            let service = self.service(name.clone());
            let service = self.charge(&name, service);
            changes.push((name, service));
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
        let ServiceInfo { cluster_ips, external_name, has_selector } = self.services.for_service(&name).next()?;
        let known = self.backends.get(&name).map_or(&[][..], Vec::as_slice);

        let mut addresses: Vec<_> = self.slices.for_service(&name).flatten().collect();
        // An address can be in two slices while it moves between them.
        addresses.sort_by_key(|address| (&address.ip, !address.is_ready));
        addresses.dedup_by_key(|address| &address.ip);
        addresses.sort_by_key(|address| !address.is_ready);

        // As in kube-proxy, terminating pods that still serve are the last resort.
        let has_ready = addresses.first().is_some_and(|address| address.is_ready);

        let mut backends: Vec<_> = known.iter().map(to_backend).collect();
        // The other addresses matter only without a cluster IP, since kube-proxy balances otherwise.
        if cluster_ips.is_empty() && external_name.is_empty() {
            backends.push(proto::ServiceBackend::default());
        }

        for Address { ip, hostname, pod, is_ready, is_serving } in addresses.into_iter().take(MAX_ADDRESSES) {
            let index = known.iter().position(|backend| pod.as_ref().is_some_and(|pod| backend.includes(pod)));
            let Some(backend) = backends.get_mut(index.unwrap_or(known.len())) else { continue };
            backend.addresses.push(proto::ServiceAddress {
                ip: ip.clone(),
                hostname: hostname.clone().unwrap_or_else(|| ip.replace(['.', ':'], "-")),
                ready: if has_ready { *is_ready } else { *is_serving },
                pod: *has_selector && pod.is_some(),
            });
        }

        Some(proto::Service { name, cluster_ips: cluster_ips.clone(), external_name: external_name.clone(), backends })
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

    fn for_service(&self, service: &str) -> impl Iterator<Item = &T> {
        let objects = self.objects.range((service.to_owned(), String::new())..);
        objects.take_while(move |((own, _), _)| own == service).map(|(_, value)| value)
    }
}

impl Address {
    fn new(endpoint: Endpoint) -> Option<Self> {
        let conditions = endpoint.conditions.unwrap_or_default();
        let is_ready = conditions.ready.unwrap_or(true);
        let pod = endpoint.target_ref.filter(|target| target.kind.as_deref() == Some("Pod"));
        Some(Self {
            ip: endpoint.addresses.into_iter().next()?,
            hostname: endpoint.hostname,
            pod: pod.and_then(|pod| pod.name),
            is_ready,
            is_serving: conditions.serving.unwrap_or(is_ready),
        })
    }
}

fn to_backend(backend: &ServiceBackend) -> proto::ServiceBackend {
    let ports = backend.ports.iter().filter_map(|(from, to)| {
        let from = from.parse::<u32>().ok()?;
        let to = u32::try_from(*to).ok()?;
        Some((from, to))
    });
    proto::ServiceBackend { workload_id: backend.workload.clone(), ports: ports.collect(), addresses: Vec::new() }
}
