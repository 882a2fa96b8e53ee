//! Finds the workloads and target ports behind a Service.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// The fields of a `v1.ServiceSpec` that decide where calls go.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceSpec {
    /// Such as `ClusterIP` or `ExternalName`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The host of an `ExternalName` Service.
    pub external_name: Option<String>,
    /// The addresses, or `None` as a string for a headless Service.
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Vec<String>,
    /// The labels of the pods. If empty, the endpoints are listed by hand.
    pub selector: BTreeMap<String, String>,
    /// The declared ports.
    pub ports: Vec<ServicePort>,
}

/// The fields of a `v1.ServicePort` that decide where calls go.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServicePort {
    /// The name by which a rule can refer to the port.
    pub name: Option<String>,
    /// The number on the cluster IP.
    pub port: i32,
    /// Defaults to `TCP`.
    pub protocol: Option<String>,
    /// Defaults to `port`.
    pub target_port: Option<TargetPort>,
}

/// The port of a pod that a [`ServicePort`] leads to.
#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
pub enum TargetPort {
    /// The same number for all pods.
    Number(i32),
    /// The name of a container port.
    Name(String),
}

/// A pod that has not finished, inside or outside nova.
#[derive(Debug)]
pub struct Pod<'a> {
    /// All its labels.
    pub labels: &'a BTreeMap<String, String>,
    /// Its workload. For an ordinary pod, the one that it would have in nova.
    pub workload: String,
    /// Whether it is outside nova.
    pub is_ordinary: bool,
    /// The name and number of each named TCP port of its containers.
    pub named_ports: Vec<(&'a str, u16)>,
}

/// The pods of a Service that have the same workload and target ports, and are all inside or all outside nova.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// The workload, in the Service's namespace.
    pub workload: String,
    /// The target port of each TCP port of the Service.
    pub ports: BTreeMap<String, i32>,
    /// Whether the pods are outside nova.
    pub ordinary: bool,
}

/// A Service and the pods that it selects.
#[derive(Debug, Default)]
pub struct ServiceInfo {
    /// The declared ports.
    pub ports: Vec<ServicePort>,
    /// Empty for a headless or `ExternalName` Service.
    pub cluster_ips: Vec<String>,
    /// The host of an `ExternalName` Service.
    pub external_name: Option<String>,
    /// The selected pods. While there are none, the caller may put the last known ones here.
    pub backends: Vec<Backend>,
    /// Whether the Service has a selector that matches no pod.
    pub is_idle: bool,
    /// Whether `backends` is empty only because the namespace exceeds its limit.
    pub is_omitted: bool,
}

impl ServiceInfo {
    /// Matches a Service with the `pods` of its namespace.
    pub fn new(spec: ServiceSpec, pods: &[Pod<'_>]) -> Self {
        let ServiceSpec { kind, external_name, mut cluster_ips, selector, ports } = spec;
        let external_name = external_name.filter(|_| kind == "ExternalName");
        cluster_ips.retain(|ip| ip != "None");

        let info = Self { ports, cluster_ips, external_name, ..Self::default() };
        if selector.is_empty() || info.external_name.is_some() {
            return info;
        }

        let is_selected = |pod: &&Pod<'_>| selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value));
        let backends: BTreeSet<_> = pods.iter().filter(is_selected).map(|pod| info.backend_of(pod)).collect();
        Self { is_idle: backends.is_empty(), backends: backends.into_iter().collect(), ..info }
    }

    /// Returns the namespace and name of the Service that an `ExternalName` of the form `NAME.NAMESPACE.svc.DOMAIN`
    /// refers to.
    pub fn alias_target(&self) -> Option<(&str, &str)> {
        let mut labels = self.external_name.as_ref()?.split('.');
        let name = labels.next()?;
        let namespace = labels.next()?;
        if labels.next() == Some("svc") { Some((namespace, name)) } else { None }
    }

    pub(super) fn has_nova_pods(&self) -> bool {
        self.backends.iter().any(|backend| !backend.ordinary)
    }

    pub(super) fn has_ordinary_pods(&self) -> bool {
        self.backends.iter().any(|backend| backend.ordinary)
    }

    fn backend_of(&self, pod: &Pod<'_>) -> Backend {
        let tcp = self.ports.iter().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
        let ports = tcp.filter_map(|port| Some((port.port.to_string(), port.target_in(pod)?)));
        Backend { workload: pod.workload.clone(), ports: ports.collect(), ordinary: pod.is_ordinary }
    }
}

impl ServicePort {
    fn target_in(&self, pod: &Pod<'_>) -> Option<i32> {
        match &self.target_port {
            None => Some(self.port),
            Some(TargetPort::Number(number)) => Some(*number),
            Some(TargetPort::Name(name)) => {
                pod.named_ports.iter().find(|(own, _)| own == name).map(|(_, number)| i32::from(*number))
            }
        }
    }
}
