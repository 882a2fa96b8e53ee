//! Keeps the workloads and target ports behind the Services of one namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use nova_kube_api::names;
use nova_kube_api::policy::ServiceBackend;
use nova_policy::service::{Backend, Pod, ServiceInfo, ServicePort, ServiceSpec, TargetPort};

use super::info::PodInfo;

/// Maximum size of the backends of one namespace as JSON. They are stored in its PolicyState.
const MAX_BYTES: usize = 256 << 10;

/// The backends of Services, by name.
pub(crate) type Backends = BTreeMap<String, Vec<ServiceBackend>>;

/// The Services of one namespace, by name.
#[derive(Default)]
pub(crate) struct Services(pub(crate) BTreeMap<String, ServiceInfo>);

impl Services {
    /// Matches `services` with `pods`, which include those outside nova.
    pub(super) fn new(pods: &[&Arc<PodInfo>], services: &[&core::Service], previous: &Self) -> Self {
        let pods: Vec<_> = pods.iter().map(|pod| convert_pod(pod)).collect();

        let mut left = MAX_BYTES;
        let mut by_name = BTreeMap::new();
        for service in services {
            let Some(spec) = &service.spec else { continue };
            let name = service.name_any();
            let mut info = ServiceInfo::new(convert_spec(spec), &pods);

            // Scaling to zero must not change the rules.
            if let Some(last) = previous.0.get(&name).filter(|_| info.is_idle) {
                info.backends.clone_from(&last.backends);
            }

            if !info.backends.is_empty() {
                let size = name.len() + serde_json::to_vec(&stored_backends(&info)).map_or(0, |json| json.len());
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
        Self(stored.iter().map(|(name, backends)| (name.clone(), restore_service(backends))).collect())
    }

    /// Returns the state that the next leader needs for the Services that then have no pods.
    pub(crate) fn to_stored(&self) -> Backends {
        let known = self.0.iter().filter(|(_, info)| !info.backends.is_empty());
        known.map(|(name, info)| (name.clone(), stored_backends(info))).collect()
    }
}

fn stored_backends(info: &ServiceInfo) -> Vec<ServiceBackend> {
    let convert = |Backend { workload, ports, ordinary }| ServiceBackend { workload, ports, ordinary };
    info.backends.iter().cloned().map(convert).collect()
}

fn restore_service(backends: &[ServiceBackend]) -> ServiceInfo {
    let convert = |ServiceBackend { workload, ports, ordinary }| Backend { workload, ports, ordinary };
    ServiceInfo { backends: backends.iter().cloned().map(convert).collect(), ..ServiceInfo::default() }
}

fn convert_pod(pod: &PodInfo) -> Pod<'_> {
    let ports = pod.containers.iter().flat_map(|container| &container.ports);
    Pod {
        labels: &pod.labels,
        workload: names::workload_id(&pod.service_account),
        is_ordinary: !pod.is_nova(),
        named_ports: ports.filter_map(|(number, name)| Some((name.as_deref()?, *number))).collect(),
    }
}

fn convert_spec(spec: &core::ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        kind: spec.type_.clone().unwrap_or_default(),
        external_name: spec.external_name.clone(),
        cluster_ips: spec.cluster_ips.clone().unwrap_or_default(),
        selector: spec.selector.clone().unwrap_or_default(),
        ports: spec.ports.iter().flatten().map(convert_port).collect(),
    }
}

fn convert_port(port: &core::ServicePort) -> ServicePort {
    let target_port = port.target_port.clone().map(|target| match target {
        IntOrString::Int(number) => TargetPort::Number(number),
        IntOrString::String(name) => TargetPort::Name(name),
    });
    ServicePort { name: port.name.clone(), port: port.port, protocol: port.protocol.clone(), target_port }
}
