//! Finds the workloads and target ports behind the Services of one namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use kube::ResourceExt;
use nova_kube_api::names;
use nova_kube_api::policy::ServiceBackend;

use super::info::PodInfo;
use super::ports::target;

/// Maximum size of the backends of one namespace as JSON. They are stored in its PolicyState.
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
    /// While the Service selects no pod, these are the last known, so that rules do not change.
    pub(crate) backends: Vec<ServiceBackend>,
    /// Whether the Service has a selector that matches no pod.
    pub(crate) is_idle: bool,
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
        let known = self.0.iter().filter(|(_, info)| !info.backends.is_empty());
        known.map(|(name, info)| (name.clone(), info.backends.clone())).collect()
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
        let backends: BTreeSet<_> = pods.iter().filter(selects).map(|pod| info.backend_of(pod)).collect();
        if backends.is_empty() {
            return Self {
                backends: previous.map(|last| last.backends.clone()).unwrap_or_default(),
                is_idle: true,
                ..info
            };
        }

        Self { backends: backends.into_iter().collect(), ..info }
    }

    pub(crate) fn has_nova_pods(&self) -> bool {
        self.backends.iter().any(|backend| !backend.ordinary)
    }

    pub(crate) fn has_ordinary_pods(&self) -> bool {
        self.backends.iter().any(|backend| backend.ordinary)
    }

    fn backend_of(&self, pod: &PodInfo) -> ServiceBackend {
        let tcp = self.ports.iter().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
        let ports = tcp.filter_map(|port| Some((port.port.to_string(), i32::from(target(pod, port)?))));
        ServiceBackend {
            workload: names::workload_id(&pod.service_account),
            ports: ports.collect(),
            ordinary: !pod.is_nova(),
        }
    }
}
