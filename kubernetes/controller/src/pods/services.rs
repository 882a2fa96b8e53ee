//! Finds the workloads and target ports behind the Services of one namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use kube::ResourceExt;
use nova_kube_api::names;
use nova_kube_api::node_config::ServiceBackend;

use super::info::PodInfo;
use super::ports::target;

/// Maximum size of the backends of one namespace as JSON. They are copied to the NodeConfigs of its callers.
const MAX_BYTES: usize = 256 << 10;

/// The backends of Services, by name.
pub(crate) type Backends = BTreeMap<String, Vec<ServiceBackend>>;

/// The Services of one namespace, by name.
#[derive(Default)]
pub(crate) struct Services(pub(crate) BTreeMap<String, ServiceInfo>);

/// A Service and the pods that it selects.
#[derive(Default)]
pub(crate) struct ServiceInfo {
    pub(crate) ports: Vec<ServicePort>,
    pub(crate) cluster_ips: Vec<String>,
    pub(crate) external_name: Option<String>,
    /// The nova pods. While the Service selects no pod at all, these are the last known, so that rules do not change.
    pub(crate) backends: Vec<ServiceBackend>,
    pub(crate) has_other_pods: bool,
    /// Whether `backends` is empty only because the namespace exceeds its limit.
    pub(crate) is_omitted: bool,
}

impl Services {
    /// Matches `services` with `pods`, which include those outside nova.
    pub(super) fn new(pods: &[&Arc<PodInfo>], services: &[&Service], previous: &Self) -> Self {
        let mut left = MAX_BYTES;
        let mut by_name = BTreeMap::new();
        for service in services {
            let Some(spec) = &service.spec else { continue };
            let name = service.name_any();
            let mut info = ServiceInfo::new(spec, pods, previous.0.get(&name));

            if !info.backends.is_empty() {
                let size = name.len() + serde_json::to_vec(&info.backends).map_or(0, |json| json.len());
                if size <= left {
                    left -= size;
                } else {
                    info.backends = Vec::new();
                    info.is_omitted = true;
                }
            }

            by_name.insert(name, info);
        }

        Self(by_name)
    }

    /// Restores the result of [`Services::to_stored`], for use as the previous state.
    pub(crate) fn restore(stored: &Backends) -> Self {
        let info = |backends: &Vec<_>| ServiceInfo { backends: backends.clone(), ..ServiceInfo::default() };
        Self(stored.iter().map(|(name, backends)| (name.clone(), info(backends))).collect())
    }

    /// Returns the state that the next leader needs for the Services that then have no pods.
    pub(crate) fn to_stored(&self) -> Backends {
        let in_nova = self.0.iter().filter(|(_, info)| !info.backends.is_empty());
        in_nova.map(|(name, info)| (name.clone(), without_pods(&info.backends))).collect()
    }
}

impl ServiceInfo {
    fn new(spec: &ServiceSpec, pods: &[&Arc<PodInfo>], previous: Option<&Self>) -> Self {
        let external_name = match spec.type_.as_deref() {
            Some("ExternalName") => spec.external_name.clone(),
            _ => None,
        };
        let cluster_ips = spec.cluster_ips.iter().flatten().filter(|ip| *ip != "None").cloned().collect();
        let info =
            Self { ports: spec.ports.clone().unwrap_or_default(), cluster_ips, external_name, ..Self::default() };

        let Some(selector) = &spec.selector else { return info };
        if selector.is_empty() || info.external_name.is_some() {
            return info;
        }

        let selects = |pod: &&&Arc<PodInfo>| selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value));
        let (nova, others): (Vec<&Arc<PodInfo>>, Vec<_>) = pods.iter().filter(selects).partition(|pod| pod.is_nova());
        if nova.is_empty() && others.is_empty() {
            return Self { backends: previous.map(|last| without_pods(&last.backends)).unwrap_or_default(), ..info };
        }

        let mut groups: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for pod in nova {
            let tcp = info.ports.iter().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
            let ports = tcp.filter_map(|port| Some((port.port.to_string(), i32::from(target(pod, port)?))));
            let key = (names::workload_id(&pod.service_account), ports.collect::<BTreeMap<_, _>>());
            groups.entry(key).or_default().insert(pod.name.clone());
        }

        let is_uniform = groups.len() == 1 && others.is_empty();
        let mut backends = Vec::with_capacity(groups.len());
        for ((workload, ports), pods) in groups {
            let pods = if is_uniform { None } else { Some(pods) };
            backends.push(ServiceBackend { workload, ports, pods });
        }

        Self { backends, has_other_pods: !others.is_empty(), ..info }
    }
}

fn without_pods(backends: &[ServiceBackend]) -> Vec<ServiceBackend> {
    let copy = |ServiceBackend { workload, ports, .. }: &ServiceBackend| ServiceBackend {
        workload: workload.clone(),
        ports: ports.clone(),
        pods: None,
    };
    backends.iter().map(copy).collect()
}
